//! Compares the acknowledgements that clients got with each replica, by making each of them the stream's leader in turn.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use async_nats::jetstream::Context;
use async_nats::jetstream::consumer::pull::OrderedConfig;
use futures_util::StreamExt as _;
use natterjack_tests::patient::retry;
use natterjack_tests::{Outcome, eventually};
use serde_json::{Value, json};

use crate::load::{Replies, STREAM};
use crate::servers::Cluster;

/// Time allowed for replicas to converge after a fault.
pub(crate) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Calls the JetStream API and returns the reply, which may be an error reply.
pub(crate) async fn api(js: &Context, call: &str, body: &Value) -> Outcome<Value> {
    Ok(js.request(call.to_owned(), body).await?)
}

/// The stream's `cluster` section.
pub(crate) async fn placement(js: &Context) -> Outcome<Value> {
    let info = api(js, &format!("STREAM.INFO.{STREAM}"), &json!({})).await?;
    Ok(info["cluster"].clone())
}

/// The server that leads the stream, once one does.
pub(crate) async fn leader(cluster: &Cluster) -> Outcome<usize> {
    let js = cluster.jetstream().await?;
    let name = eventually("the stream has a leader", RECOVERY_TIMEOUT, || async {
        let section = placement(&js).await.unwrap_or_default();
        Ok(section["leader"]
            .as_str()
            .filter(|name| !name.is_empty())
            .map(str::to_owned))
    })
    .await?;
    cluster.find(&name)
}

/// Waits until the stream has `replicas` current replicas, and returns their names.
pub(crate) async fn settled(cluster: &Cluster, replicas: usize) -> Outcome<Vec<String>> {
    let js = cluster.jetstream().await?;
    let found = eventually("all replicas are up to date", RECOVERY_TIMEOUT, || async {
        let section = placement(&js).await.unwrap_or_default();
        let Some(leader) = section["leader"].as_str().filter(|name| !name.is_empty()) else {
            return Ok(None);
        };
        let mut names = vec![leader.to_owned()];
        for peer in section["replicas"].as_array().into_iter().flatten() {
            if peer["current"] != true || peer["offline"] == true {
                return Ok(None);
            }
            names.push(peer["name"].as_str().unwrap_or_default().to_owned());
        }
        Ok((names.len() == replicas).then_some(names))
    });
    let found = found.await;
    if found.is_err() {
        // Show which replica lags, and by how much.
        crate::say(&format!("{}", placement(&js).await.unwrap_or_default()));
        for node in &cluster.nodes {
            let page = node.page("/raftz?acc=$G").await.unwrap_or_default();
            crate::say(&format!("{}: {page}", node.name));
        }
    }
    found
}

/// Makes the server `name` the leader of `stream`.
pub(crate) async fn lead(js: &Context, stream: &str, name: &str) -> Outcome {
    eventually(&format!("{name} leads {stream}"), RECOVERY_TIMEOUT, || async {
        let info = api(js, &format!("STREAM.INFO.{stream}"), &json!({})).await;
        if info.unwrap_or_default()["cluster"]["leader"] == name {
            return Ok(Some(()));
        }
        let body = json!({ "placement": { "preferred": name } });
        let _asked_again = api(js, &format!("STREAM.LEADER.STEPDOWN.{stream}"), &body).await;
        Ok(None)
    })
    .await
}

/// Reads all messages from the current leader.
async fn messages(js: &Context) -> Outcome<BTreeMap<u64, String>> {
    let stream = js.get_stream(STREAM).await?;
    let state = stream.cached_info().state.clone();
    let mut found = BTreeMap::new();
    if state.messages == 0 {
        return Ok(found);
    }
    let consumer = stream.create_consumer(OrderedConfig::default()).await?;
    let mut messages = consumer.messages().await?;
    while let Some(message) = messages.next().await {
        let message = message?;
        let seq = message.info().map_err(|e| e.to_string())?.stream_sequence;
        found.insert(seq, String::from_utf8_lossy(&message.payload).into_owned());
        if seq >= state.last_sequence {
            break;
        }
    }
    Ok(found)
}

/// The first message that was overtaken by another of its publisher. Payloads end with the publisher's count.
fn out_of_order(messages: &BTreeMap<u64, String>) -> Option<u64> {
    let mut last = BTreeMap::new();
    messages.iter().find_map(|(seq, payload)| {
        let (publisher, count) = payload.rsplit_once('-')?;
        let count: u64 = count.parse().ok()?;
        (last.insert(publisher, count)? > count).then_some(*seq)
    })
}

/// Reads every replica.
///
/// # Errors
/// The first check that fails.
pub(crate) async fn check(cluster: &Cluster, told: &Replies, replicas: usize) -> Outcome<String> {
    if let Some(clash) = told.clashes.first() {
        let count = told.clashes.len();
        return Err(
            format!("{count} acknowledged messages share their sequence with another: {clash}").into(),
        );
    }
    let names = settled(cluster, replicas).await?;
    let js = cluster.jetstream().await?;
    let mut first: Option<BTreeMap<u64, String>> = None;
    for name in &names {
        // Requests time out after a second, and an election may change the stream's leader.
        let read = || async {
            if replicas > 1 {
                lead(&js, STREAM, name).await?;
            }
            messages(&js).await
        };
        let here = retry(&format!("all messages of {name}"), read).await?;
        let mut lost = told
            .acknowledged
            .iter()
            .filter(|(seq, payload)| here.get(seq) != Some(payload));
        if let Some((seq, payload)) = lost.next() {
            let (count, all, found) = (lost.count() + 1, told.acknowledged.len(), here.get(seq));
            let first = format!("message {seq} is {found:?}, not {payload:?}");
            return Err(format!("{name} lacks {count} of {all} acknowledged messages: {first}").into());
        }
        if let Some(seq) = out_of_order(&here) {
            return Err(format!("{name}: message {seq} comes after a later one of its publisher").into());
        }
        let distinct: HashSet<&String> = here.values().collect();
        if distinct.len() != here.len() {
            let twice = here.len() - distinct.len();
            return Err(format!("{name}: {twice} messages are stored twice, despite their ids").into());
        }
        if first.as_ref().is_some_and(|first| *first != here) {
            return Err(format!("{name} differs from {}", names[0]).into());
        }
        first.get_or_insert(here);
    }
    if let Some(undelivered) = &told.undelivered {
        return Err(undelivered.clone().into());
    }
    if let Some(seq) = told.redelivered.first() {
        let count = told.redelivered.len();
        return Err(format!(
            "{count} messages came again after their acknowledgement was confirmed, first {seq}: {}",
            told.history(*seq)
        )
        .into());
    }
    Ok(format!(
        "{} acknowledged messages on {} replicas, {} published again",
        told.acknowledged.len(),
        names.len(),
        told.retries
    ))
}
