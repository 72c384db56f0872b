//! Reads all that the API shows of a stream, and compares it.

use std::collections::BTreeMap;

use futures_util::future::try_join_all;
use natterjack_tests::Outcome;
use serde_json::{Value, json};

use crate::site::Api;

/// Most characters shown of a value that differs.
const SHOWN_MAX: usize = 500;

/// The parts of streams, by name.
pub(crate) type State = BTreeMap<String, Value>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Detail {
    /// What twins have in common.
    Content,
    /// Also sequences, times and the headers that servers add.
    Exact,
}

pub(crate) async fn messages(side: &Api, stream: &str) -> Outcome<Vec<Value>> {
    let (mut all, mut seq, call) = (Vec::new(), 1, format!("STREAM.MSG.GET.{stream}"));
    loop {
        let mut answer = side
            .call(&call, &json!({"seq": seq, "next_by_subj": ">"}))
            .await?;
        if answer["error"]["err_code"] == 10037 {
            return Ok(all);
        }
        seq = answer["message"]["seq"]
            .as_u64()
            .ok_or_else(|| format!("{call}: {answer}"))?
            + 1;
        all.push(answer["message"].take());
    }
}

/// The payload of a stored message.
pub(crate) fn data(message: &Value) -> String {
    let bytes = data_encoding::BASE64.decode(message["data"].as_str().unwrap_or_default().as_bytes());
    String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned()
}

/// Without what depends on the servers.
fn settings(mut config: Value) -> Value {
    if let Some(metadata) = config["metadata"].as_object_mut() {
        metadata.retain(|key, _| !key.starts_with("_nats.") && key != "natterjack.local_age");
    }
    // The way back to nats-server gives a source its position in this form.
    for source in config["sources"].as_array_mut().into_iter().flatten() {
        source
            .as_object_mut()
            .and_then(|source| source.remove("opt_start_seq"));
    }
    config["num_replicas"].take();
    // nats-server turns this on by itself.
    config["mirror_direct"].take();
    config
}

async fn read_stream(side: &Api, name: &str, detail: Detail) -> Outcome<State> {
    let (mut info, mut state) = (side.info(name).await?, State::new());
    state.insert(format!("{name}: configuration"), settings(info["config"].take()));
    let mut messages = messages(side, name).await?;
    state.insert(format!("{name}: count"), info["state"]["messages"].take());
    for message in &mut messages {
        let data = data(message);
        let content = format!(
            "{} {} {}",
            message["subject"],
            data.trim_end_matches('.'),
            data.len()
        );
        *message = match detail {
            Detail::Content => content.into(),
            Detail::Exact => json!([content, message["seq"], message["time"], message["hdrs"]]),
        };
    }
    if detail == Detail::Exact {
        state.insert(format!("{name}: last sequence"), info["state"]["last_seq"].take());
    }
    state.insert(format!("{name}: messages"), messages.into());
    let mut listed = side
        .insist(&format!("CONSUMER.LIST.{name}"), &Value::Null)
        .await?;
    for consumer in listed["consumers"].as_array_mut().into_iter().flatten() {
        // Mirrors and sources create their own again.
        if let Some(durable) = consumer["name"].as_str().filter(|name| name.starts_with('c')) {
            state.insert(
                format!("{name}: consumer {durable}"),
                settings(consumer["config"].clone()),
            );
        }
    }
    Ok(state)
}

pub(crate) async fn read(side: &Api, streams: impl Iterator<Item = &str>, detail: Detail) -> Outcome<State> {
    let all = try_join_all(streams.map(|name| read_stream(side, name, detail))).await?;
    Ok(all.into_iter().flatten().collect())
}

/// The first part that differs.
pub(crate) fn difference(expected: &State, found: &State) -> Option<String> {
    let key = expected
        .keys()
        .chain(found.keys())
        .find(|key| expected.get(*key) != found.get(*key))?;
    // Counts sort first, and say the least.
    let listed = key.replace(": count", ": messages");
    let key = if expected.get(&listed) == found.get(&listed) {
        key
    } else {
        &listed
    };
    let texts =
        [expected, found].map(|state| state.get(key).map_or_else(|| "nothing".into(), Value::to_string));
    let common = texts[0]
        .chars()
        .zip(texts[1].chars())
        .take_while(|(a, b)| a == b)
        .count();
    let shown = |text: String| {
        String::from_iter(
            text.chars()
                .skip(common.saturating_sub(SHOWN_MAX / 4))
                .take(SHOWN_MAX),
        )
    };
    let [expected, found] = texts.map(shown);
    Some(format!("{key}\n  expected {expected}\n  found    {found}"))
}
