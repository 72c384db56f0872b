//! `/slowz`: slow clients and stalled consumers, with the duration, the backlog and advice for each. nats-server has no
//! such endpoint.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use natterjack_broker::broker::Broker;
use natterjack_broker::conn::{CloseReason, Conn, Kind};
use natterjack_jetstream_server::stream::BackloggedConsumer;
use natterjack_jsapi::{GoTime, Nanos};
use natterjack_net::clock;
use natterjack_net::format::extend;
use serde_json::{Map, Value, json};

use super::query::Query;
use super::{HttpError, with_server_id};
use crate::server::Server;

/// Default number of entries per list.
const DEFAULT_LIMIT: i64 = 1024;
/// Time that a client's backlog must have waited for the client to count as slow.
const SLOW_CLIENT_THRESHOLD: Duration = Duration::from_secs(1);
/// Time that a consumer's next message must have waited for the consumer to count as stalled, nanoseconds.
const STALLED_NS: i64 = 1_000_000_000;
/// Like [`STALLED_NS`], for a consumer that is still delivering.
const BEHIND_NS: i64 = 10_000_000_000;

/// Formats a duration, truncated to whole seconds.
fn seconds(ns: i64) -> String {
    Nanos(ns.max(0) / 1_000_000_000 * 1_000_000_000).to_string()
}

/// Identifies a connection with the fields of `/connz`.
fn connection(conn: &Conn) -> Map<String, Value> {
    let kind = match conn.kind() {
        Kind::Client | Kind::Mqtt => "Client",
        Kind::Route => "Router",
        Kind::Leaf => "Leafnode",
        Kind::Gateway => "Gateway",
    };
    let state = conn.state.lock();
    let mut entry = Map::new();
    extend(
        &mut entry,
        json!({
            "cid": conn.id,
            "kind": kind,
            "name": state.connect.name,
            "account": &*state.account.name,
            "ip": conn.client_address().ip().to_string(),
            "port": conn.client_address().port(),
        }),
    );
    entry
}

/// Describes a client that does not read its backlog.
fn client(conn: &Conn, since: Instant, broker: &Broker) -> Value {
    let behind = since.elapsed();
    let pending = conn.outbound.pending();
    let blocked = conn.outbound.blocked_since().map(|since| since.elapsed());
    let config = broker.config.load();
    let limits = &config.options.limits;
    let deadline = Duration::from_nanos(limits.write_deadline_ns);
    let behind_ns = i64::try_from(behind.as_nanos()).unwrap_or(i64::MAX);
    let mut entry = connection(conn);
    let left = blocked.map(|blocked| deadline.saturating_sub(blocked));
    let end = left.map_or_else(String::new, |left| {
        let left = i64::try_from(left.as_nanos()).unwrap_or(i64::MAX);
        format!(", and is closed in {} unless it reads", seconds(left))
    });
    let text = format!("it has been behind for {}{end}", seconds(behind_ns));
    let rest = json!({
        "since": GoTime(clock::wall().0 - behind_ns).to_string(),
        "pending_bytes": pending,
        "max_pending": limits.max_pending_bytes,
        "stalls": conn.stalls.load(Relaxed),
        "text": text,
        "advice": "check that the client is still reading: slow callbacks, a busy machine or a slow network can delay it",
    });
    extend(&mut entry, rest);
    entry.into()
}

/// Describes a client that was closed as a slow consumer.
fn closed(conn: &Conn, reason: CloseReason, stopped: GoTime) -> Value {
    let advice = if reason == CloseReason::SlowConsumerPendingBytes {
        "process messages faster, spread them over a queue group, or raise max_pending"
    } else {
        "make the client read continuously, or raise write_deadline"
    };
    let mut entry = connection(conn);
    let rest = json!({"stop": stopped.to_string(), "reason": reason.text(), "advice": advice});
    extend(&mut entry, rest);
    entry.into()
}

/// Describes a consumer whose next message is waiting; `None` if it has not waited long enough to be reported.
fn consumer(account: &str, waiting: &BackloggedConsumer, now: GoTime) -> Option<Value> {
    let info = &waiting.info;
    let age = now.0.saturating_sub(waiting.next_ns);
    let is_stalled = !waiting.reasons.is_empty();
    let active = info.delivered.last_active.unwrap_or(info.created);
    // For a stalled consumer, older messages count from its last delivery, or from its creation.
    let since = if is_stalled {
        waiting.next_ns.max(active.0)
    } else {
        waiting.next_ns
    };
    let threshold = if is_stalled { STALLED_NS } else { BEHIND_NS };
    if now.0.saturating_sub(since) < threshold && !waiting.has_failing_dead_letters {
        return None;
    }
    // A consumer that is listed for its dead letters may have delivered everything, which is no fault.
    let mut reasons: Vec<Value> = waiting
        .reasons
        .iter()
        .filter(|reason| reason.name != "nothing_pending")
        .map(|reason| json!({"reason": reason.name, "text": reason.text, "advice": reason.advice}))
        .collect();
    if !is_stalled {
        reasons.push(json!({
            "reason": "behind",
            "text": format!("it delivers, but its next message is {} old", seconds(age)),
            "advice": "let it catch up, or add clients to share the work",
        }));
    }
    Some(json!({
        "account": account,
        "stream": info.stream_name,
        "consumer": info.name,
        "since": GoTime(since).to_string(),
        "pending_messages": info.num_pending,
        "ack_pending_messages": info.num_ack_pending,
        "reasons": reasons,
    }))
}

/// Open connections of all kinds.
fn connections(broker: &Broker) -> Vec<Arc<Conn>> {
    let mut all = broker.connections();
    let routes = broker.cluster.get().map(|cluster| cluster.routes());
    all.extend(routes.into_iter().flatten().map(|route| Arc::clone(&route.conn)));
    let leafs = broker.leafnodes.get().map(|leafnodes| leafnodes.links());
    all.extend(leafs.into_iter().flatten().map(|leaf| Arc::clone(&leaf.conn)));
    let gateways = broker.gateways.get().map(|gateways| gateways.outbound());
    all.extend(
        gateways
            .into_iter()
            .flatten()
            .map(|gateway| Arc::clone(&gateway.conn)),
    );
    all
}

/// The lists `clients` and `closed_clients`, with at most `limit` entries each.
pub(super) fn clients(broker: &Broker, limit: usize) -> Value {
    let mut clients: Vec<(Instant, Arc<Conn>)> = connections(broker)
        .into_iter()
        .filter_map(|conn| Some((conn.outbound.backlog_since()?, conn)))
        .filter(|(since, _)| since.elapsed() >= SLOW_CLIENT_THRESHOLD)
        .collect();
    clients.sort_unstable_by_key(|(since, conn)| (*since, conn.id));
    let slow = clients.iter().take(limit);
    let slow: Vec<Value> = slow.map(|(since, conn)| client(conn, *since, broker)).collect();

    let mut closed_clients = Vec::new();
    broker.for_each_closed(|e| {
        let state = e.conn.state.lock();
        if let (Some(reason), Some(stopped)) = (state.reason.filter(|r| r.is_slow()), state.stopped) {
            closed_clients.push((stopped, reason, Arc::clone(&e.conn)));
        }
    });
    let closed_clients = closed_clients.iter().rev().take(limit);
    let closed_clients: Vec<Value> = closed_clients
        .map(|(stopped, reason, conn)| closed(conn, *reason, *stopped))
        .collect();

    json!({"clients": slow, "closed_clients": closed_clients})
}

/// Builds `/slowz`.
pub(crate) async fn page(server: &Server, query: &Query) -> Result<Value, HttpError> {
    let limit = query.number("limit", DEFAULT_LIMIT)?;
    let limit = usize::try_from(limit).ok().filter(|limit| *limit > 0);
    let limit = limit.unwrap_or(1024);
    let mut page = clients(&server.broker, limit);
    let mut consumers = Vec::new();
    let accounts = server.jetstream().map(|jetstream| jetstream.accounts());
    for account in accounts.unwrap_or_default() {
        for stream in account.streams() {
            if stream.consumers.read().is_empty() || consumers.len() >= limit {
                continue;
            }
            let waiting = stream.backlogged_consumers(STALLED_NS).await;
            let now = clock::wall();
            let name = &account.account.name;
            consumers.extend(waiting.iter().filter_map(|waiting| consumer(name, waiting, now)));
        }
    }
    consumers.truncate(limit);
    page["consumers"] = consumers.into();
    Ok(with_server_id(&server.broker, page))
}
