//! `server report downgrade`: lists streams and consumers that a server with a lower API level would not support.

use serde_json::{Value, json};

use super::system::gather;
use crate::session::Session;
use crate::view::{Cell, Table, outln};

/// Accounts requested per page.
const PAGE_SIZE: usize = 256;

fn level(config: &Value) -> u64 {
    let required = config["metadata"]["_nats.req.level"].as_str();
    required.and_then(|level| level.parse().ok()).unwrap_or(0)
}

/// Runs the command.
pub(super) async fn run(session: &Session) -> anyhow::Result<()> {
    let args = &session.args;
    let wanted = args.count("api")?.unwrap_or(0);
    let (mut streams, mut consumers) = (Vec::new(), Vec::new());
    for account in accounts(session).await? {
        let name = account["name"].as_str().unwrap_or_default();
        for stream in account["stream_detail"].as_array().into_iter().flatten() {
            let too_new = level(&stream["config"]) > wanted;
            let stream_name = stream["name"].as_str().unwrap_or_default();
            if too_new {
                streams.push(
                    json!({"account": name, "name": stream_name, "api_level": level(&stream["config"])}),
                );
            }
            for consumer in stream["consumer_detail"].as_array().into_iter().flatten() {
                let required = level(&consumer["config"]);
                if required > wanted || (args.is_on("all") && too_new) {
                    consumers.push(json!({
                        "account": name, "stream": stream_name, "name": consumer["name"], "api_level": required,
                    }));
                }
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
async fn accounts(session: &Session) -> anyhow::Result<Vec<Value>> {
    let mut all = Vec::new();
    loop {
        let request = json!({
            "accounts": true, "streams": true, "consumer": true, "config": true, "limit": PAGE_SIZE, "offset": next_offset(&all),
        });
        let responses = gather(session, "$SYS.REQ.SERVER.PING.JSZ", &request).await?;
        if all.is_empty() {
            super::meta::warn_of_offline(&responses);
        }
        let page = |response: &Value| {
            response["data"]["account_details"]
                .as_array()
                .cloned()
                .unwrap_or_default()
        };
        let pages: Vec<Vec<Value>> = responses.iter().map(page).collect();
        let is_last = pages.iter().all(|page| page.len() < PAGE_SIZE);
        all.push(pages.into_iter().flatten().collect::<Vec<_>>());
        if is_last {
            return Ok(all.into_iter().flatten().collect());
        }
    }
}

/// The offset of the next page.
fn next_offset(pages: &[Vec<Value>]) -> usize {
    pages.len() * PAGE_SIZE
}
