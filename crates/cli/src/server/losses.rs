//! What purging an account or removing a server deletes, as the servers report it to the system account.

use std::collections::BTreeMap;

use natterjack_changes::Count;
use serde_json::{Value, json};

use super::jsz;
use super::meta::{JSZ, has_offline_servers, warn_of_offline};
use super::system::gather;
use crate::session::Session;
use crate::view::human::plural;

pub(super) async fn of_account(session: &Session, account: &str) -> anyhow::Result<String> {
    let responses = gather(session, JSZ, &json!({"account": account, "streams": true})).await?;
    warn_of_offline(&responses);
    // Every replica reports its stream.
    let mut streams: BTreeMap<&str, u64> = BTreeMap::new();
    for stream in jsz::streams(&responses) {
        let messages = streams.entry(stream.name).or_default();
        *messages = stream.info.state.messages.max(*messages);
    }
    let messages = Count::Exactly(streams.values().sum());
    let unseen = if has_offline_servers(&responses) {
        ", and also the streams that only offline servers have"
    } else {
        ""
    };
    Ok(format!(
        "deletes {} with {messages}{unseen}",
        plural(streams.len(), "stream")
    ))
}

pub(super) async fn of_server(session: &Session, name: &str) -> anyhow::Result<String> {
    let responses = gather(session, JSZ, &json!({})).await?;
    let is_named = |response: &&Value| response["server"]["name"] == name || response["server"]["id"] == name;
    Ok(match responses.iter().find(is_named).map(|response| &response["data"]) {
        Some(data) => format!(
            "takes {} with {} off the server",
            plural(data["streams"].as_u64().unwrap_or(0), "replica"),
            Count::Exactly(data["messages"].as_u64().unwrap_or(0))
        ),
        None => "gives up the messages that no other server has; their number is unknown, since the server does not respond".to_owned(),
    })
}
