//! `server report downgrade`: lists streams and consumers that a server with a lower API level would not support.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::jsz;
use super::system::{Paged, gather_pages};
use crate::session::Session;
use crate::view::{Cell, Table, outln};

fn level(metadata: &BTreeMap<String, String>) -> u64 {
    let required = metadata.get("_nats.req.level");
    required.and_then(|level| level.parse().ok()).unwrap_or(0)
}

/// Runs the command.
pub(super) async fn run(session: &Session) -> anyhow::Result<()> {
    let args = &session.args;
    let wanted = args.count("api")?.unwrap_or(0);
    let (mut streams, mut consumers) = (Vec::new(), Vec::new());
    for stream in jsz::streams(&fetch_pages(session).await?) {
        let (account, required) = (stream.account, level(&stream.info.config.metadata));
        let too_new = required > wanted;
        if too_new {
            streams.push(json!({"account": account, "name": stream.name, "api_level": required}));
        }
        for consumer in &stream.consumers {
            let required = level(&consumer.config.metadata);
            if required > wanted || (args.is_on("all") && too_new) {
                consumers.push(json!({
                    "account": account, "stream": stream.name, "name": consumer.name, "api_level": required,
                }));
            }
        }
    }
    // Every replica reports the same asset; list it once.
    for list in [&mut streams, &mut consumers] {
        list.sort_by_key(Value::to_string);
        list.dedup();
    }
    if session.out.json {
        return session
            .out
            .json(&json!({"streams": streams, "consumers": consumers}));
    }
    if streams.is_empty() && consumers.is_empty() {
        return Ok(outln!(
            session,
            "All assets are compatible with the specified API level."
        )?);
    }
    let text = |value: &Value| Cell::from(value.as_str().unwrap_or_default());
    let level = |asset: &Value| Cell::from(asset["api_level"].as_u64().unwrap_or(0));
    if !streams.is_empty() {
        let mut table = Table::new("Assets: Streams", &["Account", "Stream", "Required API level"]);
        for stream in &streams {
            table.row([text(&stream["account"]), text(&stream["name"]), level(stream)]);
        }
        session.out.table(&table)?;
    }
    if !consumers.is_empty() {
        let headers = ["Account", "Stream", "Consumer", "Required API level"];
        let mut table = Table::new("Assets: Consumers", &headers);
        for consumer in &consumers {
            table.row([
                text(&consumer["account"]),
                text(&consumer["stream"]),
                text(&consumer["name"]),
                level(consumer),
            ]);
        }
        session.out.table(&table)?;
    }
    Ok(())
}

/// Fetches all pages of account details, with streams and consumers, from all servers.
async fn fetch_pages(session: &Session) -> anyhow::Result<Vec<Value>> {
    let request = json!({"accounts": true, "streams": true, "consumer": true, "config": true});
    let pages = gather_pages(session, "$SYS.REQ.SERVER.PING.JSZ", request, Paged::ACCOUNTS).await?;
    super::meta::warn_of_offline(&pages);
    Ok(pages)
}
