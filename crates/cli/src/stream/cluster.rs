//! `stream cluster`: manages stream replicas. A standalone server rejects these requests with its own error.

use anyhow::bail;
use natterjack_changes::Count;
use serde_json::{Value, json};

use super::{print, select_stream, validate_name};
use crate::jetstream::balance::{self, Group};
use crate::jetstream::{listing, step_down};
use crate::monitoring::graph;
use crate::preview;
use crate::session::Session;

pub(super) async fn run(session: &Session, path: &str) -> anyhow::Result<()> {
    if path == "stream cluster balance" {
        let streams = super::report::matching(session).await?;
        listing::warn("stream", &streams.unavailable);
        let groups = streams
            .found
            .iter()
            .filter_map(|stream| Group::new(stream.config.name.clone(), stream.cluster.as_ref()));
        return balance::leaders(session, "STREAM", groups.collect()).await;
    }
    let stream = select_stream(session).await?;
    match path {
        "stream cluster step-down" => {
            let info = step_down::run(session, "STREAM", validate_name(&stream)?).await?;
            print(session, info, false)
        }
        "stream cluster peer-remove" => {
            let peer = session.require_or_prompt("peer", "Replica to remove")?;
            let lookup = async {
                let messages = super::state(session, &stream).await?.messages;
                Ok(format!("deletes one copy of {}", Count::Exactly(messages)))
            };
            preview::confirm_lookup(
                session,
                &format!("remove replica {peer} of stream {stream}"),
                lookup,
            )
            .await?;
            let response = session
                .api(&format!("STREAM.PEER.REMOVE.{stream}"), &json!({"peer": peer}))
                .await?;
            session.out.done(
                &response,
                format_args!("Replica {peer} of stream {stream} was removed"),
            )
        }
        "stream cluster evacuate" => {
            let peer = session.require_or_prompt("peer", "Server to evacuate")?;
            session.confirm(&format!("move stream {stream} off server {peer}"))?;
            let response = session
                .api(&format!("STREAM.PEER.EVACUATE.{stream}"), &json!({"peer": peer}))
                .await?;
            session.out.done(
                &response,
                format_args!("Stream {stream} is being moved off server {peer}"),
            )
        }
        "stream cluster cancel-move" => {
            session.confirm(&format!("cancel the move of stream {stream}"))?;
            let response = session
                .api(&format!("STREAM.CANCEL_MOVE.{stream}"), &Value::Null)
                .await?;
            session.out.done(
                &response,
                format_args!("The move of stream {stream} was canceled"),
            )
        }
        "stream graph" => {
            let title = format!("Statistics of stream {stream}");
            let poll = async || Ok(graph::stream_samples(&super::state(session, &stream).await?));
            graph::run(session, &title, poll).await
        }
        _ => bail!("{path} is not implemented"),
    }
}
