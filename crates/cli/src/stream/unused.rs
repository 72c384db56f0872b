//! Deletes a stream that has never had a message, so that a restore can take its place. Applications declare their streams as
//! soon as they connect.

use natterjack_jsapi::extensions::incoming::CLOSED_PREFIX;
use natterjack_jsapi::stream::StreamInfo;
use serde_json::{Value, json};

use super::info;
use crate::session::Session;
use crate::typed::lenient;
use crate::view::output::log;

pub(super) fn is_unused(info: &Value) -> bool {
    let StreamInfo { config, state, .. } = lenient(info);
    state.messages == 0 && state.last_seq == config.first_seq.saturating_sub(1)
}

/// Deletes the unused stream with this `info`, unless it gets a message first. Returns whether it has.
pub(super) async fn give_way(session: &Session, name: &str, unused: &Value) -> anyhow::Result<bool> {
    let (update, config) = (format!("STREAM.UPDATE.{name}"), &unused["config"]);
    // Otherwise a publish could be acknowledged between the last look and the deletion.
    let has_subjects = config["subjects"].as_array().is_some_and(|all| !all.is_empty());
    if has_subjects {
        let mut closed = config.clone();
        closed["subjects"] = json!([format!("{CLOSED_PREFIX}{name}")]);
        session.api(&update, &closed).await?;
    }
    let is_still_unused = info(session, name).await.map(|info| is_unused(&info));
    if matches!(is_still_unused, Ok(true)) {
        session
            .api(&format!("STREAM.DELETE.{name}"), &Value::Null)
            .await?;
        log(format_args!(
            "Stream {name} has never had a message, and gives way to its backup"
        ));
    } else if has_subjects {
        session.api(&update, config).await?;
    }
    is_still_unused
}
