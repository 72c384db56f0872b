//! Checks the tenant's streams, as each server reports its own replicas.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};

use crate::client::Client;
use crate::finding::{Checked, Finding};
use crate::servers::{Servers, TENANT_BYTES, eventually};
use crate::step::Message;

/// The replicas of each stream, by its name.
type Replicas = BTreeMap<String, Vec<Value>>;
/// A replica of each stream, by its name.
pub(crate) type Streams = BTreeMap<String, Value>;

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// The part of a replica's state on which all replicas agree.
fn contents(replica: &Value) -> Value {
    let state = &replica["state"];
    json!({"messages": state["messages"], "bytes": state["bytes"], "first_seq": state["first_seq"], "last_seq": state["last_seq"]})
}

/// Whether some of a stream's bytes may be only in a bucket, where the account's storage limit does not count them.
fn may_offload(replica: &Value) -> bool {
    let metadata = &replica["config"]["metadata"];
    ["natterjack.local_age", "natterjack.local_bytes"]
        .iter()
        .any(|key| metadata.get(key).is_some())
}

/// Reads the replicas, and checks the tenant's storage on each server.
fn replicas(servers: &Servers) -> Checked<Replicas> {
    let mut replicas = Replicas::new();
    for index in 0..servers.count() {
        let page = servers.page(index, "/jsz?acc=A&streams=true&config=true")?;
        let streams = list(&page["account_details"][0]["stream_detail"]);
        for storage in ["file", "memory"] {
            let stored = streams
                .iter()
                .filter(|stream| stream["config"]["storage"] == storage && !may_offload(stream));
            let bytes = stored
                .filter_map(|stream| stream["state"]["bytes"].as_u64())
                .fold(0, u64::saturating_add);
            // Writes that are under way may exceed the limit.
            if bytes > TENANT_BYTES * 3 / 2 {
                let detail = format!("{bytes} bytes in {storage} streams, with a limit of {TENANT_BYTES}");
                return Err(Finding::new("the account exceeds its storage limit", detail));
            }
        }
        for stream in streams {
            let name = stream["name"].as_str().unwrap_or_default();
            replicas.entry(name.to_owned()).or_default().push(stream.clone());
        }
    }
    Ok(replicas)
}

pub(crate) fn check_storage(servers: &Servers) -> Checked {
    replicas(servers).map(drop)
}

/// Waits until a request about stream `S<stream>` gets any answer.
pub(crate) fn wait_for_answer(servers: &Servers, stream: usize) -> Checked {
    let mut client = Client::connect(servers.address(0)?, "a", None)?;
    let request = Message::api(&format!("STREAM.INFO.S{stream}"), &Value::Null);
    eventually(|| {
        servers.check_processes()?;
        let answer = client.request(&request, Duration::from_secs(1))?;
        Ok(answer
            .map(drop)
            .ok_or_else(|| Finding::new("a stream does not answer", &request.subject)))
    })
}

/// Waits until each stream answers and its replicas agree, and returns the streams.
pub(crate) fn settle(servers: &Servers) -> Checked<Streams> {
    /// A stream that changes in this many polls is being fed by a schedule or a loop, and cannot be compared.
    const CHANGES_MAX: usize = 20;
    let mut client = Client::connect(servers.address(0)?, "a", None)?;
    let mut streams = Streams::new();
    for name in replicas(servers)?.into_keys() {
        let (mut previous, mut changes) = (Vec::new(), 0);
        let replica = eventually(|| {
            servers.check_processes()?;
            let request = Message::api(&format!("STREAM.INFO.{name}"), &Value::Null);
            let answer = client.request(&request, Duration::from_secs(1))?;
            let answer = answer.map(|answer| answer.json()).unwrap_or_default();
            let Some(mut replicas) = replicas(servers)?.remove(&name) else {
                return Ok(Ok(None));
            };
            if answer.get("state").is_none() {
                let text = format!(
                    "'{name}' {}",
                    answer["error"]["description"].as_str().unwrap_or("no answer")
                );
                return Ok(Err(Finding::about("a stream is unavailable", &text)));
            }
            let states: Vec<Value> = replicas.iter().map(contents).collect();
            changes += usize::from(states != previous);
            previous = states;
            if changes > CHANGES_MAX || previous.iter().all(|state| *state == previous[0]) {
                return Ok(Ok(replicas.pop()));
            }
            Ok(Err(Finding::new(
                "replicas differ",
                format!("{name}: {}", json!(previous)),
            )))
        })?;
        streams.extend(replica.map(|replica| (name, replica)));
    }
    Ok(streams)
}

/// Checks that a restart has kept the file streams and their messages, and has brought back no deleted stream.
pub(crate) fn check_kept(before: &Streams, after: &Streams) -> Checked {
    // The names of a template's streams do not start with `S`. A delivery may create one at any time.
    if let Some(name) = after
        .keys()
        .find(|name| name.starts_with('S') && !before.contains_key(*name))
    {
        return Err(Finding::new("a restart brings back a stream", name));
    }
    for (name, old) in before
        .iter()
        .filter(|(_, old)| old["config"]["storage"] == "file")
    {
        let Some(new) = after.get(name) else {
            return Err(Finding::new("a restart loses a stream", name));
        };
        let config = &old["config"];
        let last = |replica: &Value| replica["state"]["last_seq"].as_u64();
        // Time and acks remove messages. A new message may replace older ones.
        let may_shrink = config["max_age"] != 0 || config["retention"] != "limits" || last(new) > last(old);
        let has_ttl = config["allow_msg_ttl"] == true || config["allow_msg_schedules"] == true;
        let count = |replica: &Value| replica["state"]["messages"].as_u64();
        let is_kept = if has_ttl {
            count(new) <= count(old)
        } else {
            contents(new) == contents(old)
        };
        if config["persist_mode"] != "async" && (last(new) < last(old) || !may_shrink && !is_kept) {
            let detail = format!("{name}: {} before, {} after", contents(old), contents(new));
            return Err(Finding::new("a restart changes a stream", detail));
        }
    }
    Ok(())
}
