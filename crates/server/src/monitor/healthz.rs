//! `/healthz`: whether the server is healthy, and if not, which component fails.

use std::sync::atomic::Ordering;

use hyper::StatusCode;
use natterjack_store::Health;
use serde_json::{Map, Value, json};

use super::Refusal;
use super::query::Query;
use crate::jetstream::JetStream;
use crate::server::Server;

struct Ill {
    status: StatusCode,
    /// The type of the failing component, as nats-server names it.
    kind: &'static str,
    text: String,
}

fn ill(status: StatusCode, kind: &'static str, text: impl Into<String>) -> Result<(), Ill> {
    Err(Ill {
        status,
        kind,
        text: text.into(),
    })
}

/// Checks that the store accepts writes and has lost no messages.
fn store(health: &Health, is_liveness: bool) -> Result<(), Ill> {
    let text = match health {
        // Kubernetes restarts a server that fails its probes, endlessly if it fails at startup. That frees no disk
        // space and repairs no damage.
        Health::Full | Health::Damaged(_) if is_liveness => return Ok(()),
        Health::Ok => return Ok(()),
        Health::Poisoned(why) => format!("JetStream accepts no more writes: {why}"),
        Health::Full => "JetStream storage is full".to_owned(),
        Health::Damaged(reports) => format!("JetStream found damage: {}", reports.join("; ")),
    };
    ill(StatusCode::SERVICE_UNAVAILABLE, "JETSTREAM", text)
}

/// Checks that the server is current with the meta leader, and that its replicas have their data (monitor.go
/// `healthz`).
fn cluster(jetstream: &JetStream, only_list: bool) -> Result<(), Ill> {
    if !jetstream.is_clustered() {
        return Ok(());
    }
    let unavailable = |text: &str| ill(StatusCode::SERVICE_UNAVAILABLE, "JETSTREAM", text);
    let Some(group) = jetstream.group() else {
        return unavailable("JetStream is still recovering meta layer");
    };
    let status = group.status();
    if let Some(why) = &status.failure {
        return unavailable(&format!("JetStream meta layer write error: {why}"));
    }
    if let Some(conflict) = group.foreign_store() {
        return unavailable(&conflict);
    }
    if status.leader.is_none() {
        return unavailable("JetStream has not established contact with a meta leader");
    }
    if !group.is_current() || !group.has_caught_up() {
        return unavailable("JetStream is not current with the meta leader");
    }
    match group.lacking() {
        Some((account, stream, why)) if !only_list => ill(
            StatusCode::SERVICE_UNAVAILABLE,
            "STREAM",
            format!("JetStream stream '{account} > {stream}' is not current: {why}"),
        ),
        _ => Ok(()),
    }
}

/// Checks that streams without a replica on another server have lost no messages.
fn only_replicas(jetstream: &JetStream) -> Result<(), Ill> {
    let Some((account, stream)) = jetstream.group().and_then(|group| group.stream_with_gap()) else {
        return Ok(());
    };
    let text = format!("JetStream stream '{account} > {stream}' is incomplete: messages may be lost");
    ill(StatusCode::SERVICE_UNAVAILABLE, "STREAM", text)
}

/// Whether this server is a follower of the stream in the query, and its replica has the consumer in the query.
async fn replica_has_consumer(server: &Server, query: &Query) -> bool {
    let followed = || {
        let account = server.jetstream()?.account(query.text("account")?)?;
        account
            .stream(query.text("stream")?)
            .filter(|stream| !stream.serves())
    };
    let (Some(name), Some(stream)) = (query.text("consumer"), followed()) else {
        return false;
    };
    let seen = stream.seen_consumers().await;
    seen.iter().any(|seen| seen.info.name == name)
}

/// Returns the first failing check. `has_consumer` says that the consumer in the query is known to exist on this
/// server.
fn look(server: &Server, query: &Query, is_probe: bool, has_consumer: bool) -> Result<(), Ill> {
    let on = |name: &str| query.switch(name).unwrap_or(false);
    let (account, stream, consumer) = (
        query.text("account"),
        query.text("stream"),
        query.text("consumer"),
    );
    if stream.is_some() && account.is_none() {
        return ill(
            StatusCode::BAD_REQUEST,
            "BAD_REQUEST",
            "\"account\" must not be empty when checking stream health",
        );
    }
    if consumer.is_some() && stream.is_none() {
        return ill(
            StatusCode::BAD_REQUEST,
            "BAD_REQUEST",
            "\"stream\" must not be empty when checking consumer health",
        );
    }
    if !server.ready.load(Ordering::Acquire) {
        return ill(
            StatusCode::INTERNAL_SERVER_ERROR,
            "CONNECTION",
            "failed to be ready for connections after 1ms: server",
        );
    }
    if on("js-server-only") || !server.live.load().options.jetstream.enabled {
        return Ok(());
    }
    let Some(jetstream) = server.jetstream() else {
        return ill(
            StatusCode::SERVICE_UNAVAILABLE,
            "JETSTREAM",
            "JetStream not enabled (10076)",
        );
    };
    let is_liveness = on("js-enabled-only");
    store(&jetstream.health(), is_liveness || is_probe)?;
    if is_liveness {
        return Ok(());
    }
    cluster(&jetstream, on("js-meta-only"))?;
    // As with damage in the store, a restart by Kubernetes would not bring lost messages back.
    if !is_probe && !on("js-meta-only") {
        only_replicas(&jetstream)?;
    }
    let Some(name) = account else { return Ok(()) };
    let Some(account) = jetstream.account(name).filter(|a| a.is_enabled()) else {
        return ill(
            StatusCode::NOT_FOUND,
            "ACCOUNT",
            format!("JetStream account {name:?} not found"),
        );
    };
    let Some(wanted) = stream else { return Ok(()) };
    let Some(stream) = account.stream(wanted) else {
        let text = format!("JetStream stream {wanted:?} not found on account {name:?}");
        return ill(StatusCode::NOT_FOUND, "STREAM", text);
    };
    match consumer.filter(|_| !has_consumer) {
        Some(c) if !stream.consumers.read().contains_key(c.as_bytes()) => ill(
            StatusCode::NOT_FOUND,
            "CONSUMER",
            format!("JetStream consumer {c:?} not found for stream {wanted:?} on account {name:?}"),
        ),
        _ => Ok(()),
    }
}

/// An entry of `errors`, with the account, stream and consumer of the query down to the one that failed.
fn details(query: &Query, ill: &Ill) -> Value {
    let mut entry = Map::new();
    entry.insert("type".into(), ill.kind.into());
    let depth = match ill.kind {
        "ACCOUNT" => 1,
        "STREAM" => 2,
        "CONSUMER" => 3,
        _ => 0,
    };
    for name in ["account", "stream", "consumer"].into_iter().take(depth) {
        entry.insert(name.into(), query.text(name).unwrap_or_default().into());
    }
    entry.insert("error".into(), ill.text.clone().into());
    entry.into()
}

/// Validates the boolean query parameters.
///
/// # Errors
/// The first invalid value.
pub(super) fn check_query(query: &Query) -> Result<(), Refusal> {
    for name in [
        "js-enabled",
        "js-enabled-only",
        "js-server-only",
        "js-meta-only",
        "details",
    ] {
        query.switch(name)?;
    }
    Ok(())
}

/// Returns the HTTP status and body of a health check. `is_probe` is set for a Kubernetes probe.
pub(crate) fn check(server: &Server, query: &Query, is_probe: bool) -> (StatusCode, Value) {
    report(query, look(server, query, is_probe, false))
}

/// Like [`check`], for a query that may name a consumer, which a follower must look up in its stream's task.
pub(crate) async fn check_named(server: &Server, query: &Query, is_probe: bool) -> (StatusCode, Value) {
    let has_consumer = replica_has_consumer(server, query).await;
    report(query, look(server, query, is_probe, has_consumer))
}

fn report(query: &Query, health: Result<(), Ill>) -> (StatusCode, Value) {
    match health {
        Ok(()) => (StatusCode::OK, json!({"status": "ok"})),
        Err(ill) => {
            tracing::warn!("Healthcheck failed: {:?}", ill.text);
            if query.switch("details").unwrap_or(false) {
                return (
                    ill.status,
                    json!({"status": "error", "errors": [details(query, &ill)]}),
                );
            }
            let status = match ill.status {
                StatusCode::SERVICE_UNAVAILABLE | StatusCode::NOT_FOUND => "unavailable",
                _ => "error",
            };
            (ill.status, json!({"status": status, "error": ill.text}))
        }
    }
}
