//! Server statistics, published periodically and on request.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

pub(super) use natterjack_broker::account::stats::has_connections;
use natterjack_broker::broker::Broker;
use natterjack_broker::conn::Conn;
use natterjack_broker::link::gateway::link::Gateway;
use natterjack_broker::link::route::link::Route;
use natterjack_broker::system::{active_servers, publish_account_connections, publish_event, server_info};
use natterjack_net::format::extend;
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use crate::monitor::{accountz, varz};
use crate::server::Server;

/// Initial interval of STATSZ reports, which doubles up to `STATS_INTERVAL`.
const INITIAL_INTERVAL: Duration = Duration::from_millis(250);
const STATS_INTERVAL: Duration = Duration::from_secs(10);
/// Interval of connection counts per account.
const CONNECTIONS_INTERVAL: Duration = Duration::from_secs(30);

fn traffic(msgs: u64, bytes: u64) -> Value {
    json!({"msgs": msgs, "bytes": bytes})
}

/// Traffic with other clusters.
fn gateway_stats(broker: &Broker) -> Vec<Value> {
    let Some(gateways) = broker.gateways.get() else {
        return Vec::new();
    };
    let inbound = gateways.inbound();
    let line = |gateway: &Arc<Gateway>| {
        let cluster_links = || inbound.iter().filter(|link| link.cluster == gateway.cluster);
        let sum = |count: fn(&Conn) -> &AtomicU64| -> u64 {
            cluster_links().map(|link| count(&link.conn).load(Relaxed)).sum()
        };
        let (msgs, bytes) = gateway.conn.outbound.counts();
        json!({
            "gwid": gateway.conn.id,
            "name": gateway.cluster,
            "sent": {"msgs": msgs, "bytes": bytes},
            "received": {"msgs": sum(|conn| &conn.received_messages), "bytes": sum(|conn| &conn.received_bytes)},
            "inbound_connections": cluster_links().count(),
        })
    };
    gateways.outbound().iter().map(line).collect()
}

fn route_stats(route: &Route) -> Value {
    let conn = &route.conn;
    let (sent, sent_bytes) = conn.outbound.counts();
    json!({
        "rid": conn.id,
        "name": route.remote_name,
        "sent": {"msgs": sent, "bytes": sent_bytes},
        "received": {
            "msgs": conn.received_messages.load(Relaxed),
            "bytes": conn.received_bytes.load(Relaxed),
        },
        "pending": conn.outbound.pending(),
    })
}

fn jetstream_stats(server: &Server) -> Option<Value> {
    let broker = &server.broker;
    let (mut config, stats) = varz::jetstream(server)?;
    if let Some(config) = config.as_object_mut() {
        config.shift_remove("store_dir");
    }
    let limits = varz::jetstream_limits(broker);
    let mut all = json!({"config": config, "stats": stats});
    if let Some(mut meta) = varz::meta(server) {
        meta["name"] = "_meta_".into();
        // Only the leader lists the replicas, so that aggregating all responses counts each once.
        let is_leader = meta["leader"] == *broker.name;
        if let Some(meta) = meta.as_object_mut().filter(|_| !is_leader) {
            meta.shift_remove("replicas");
        }
        all["meta"] = meta;
    }
    all["limits"] = limits;
    Some(all)
}

/// Statistics of the server.
pub(super) fn statsz(server: &Server) -> Value {
    let broker = &server.broker;
    let counters = &broker.counters;
    let accounts = broker.accounts.all();
    let active = accounts.iter().filter(|a| has_connections(a)).count();
    let (slow, slow_by_kind) = counters.links.slow.report(counters.slow_consumers.load(Relaxed));
    let (stale, stale_by_kind) = counters
        .links
        .stale
        .report(counters.stale_connections.load(Relaxed));
    let cores = varz::cores();
    let [sent, received] = accountz::server_traffic(broker);
    let all = [sent, received, counters.sent.get(), counters.received.get()];
    let [sent, received, to_clients, from_clients] = all.map(|(msgs, bytes)| traffic(msgs, bytes));
    let mut fields = Map::new();
    let head = json!({
        "start": broker.started.to_string(),
        "mem": varz::memory(),
        "cores": cores,
        "cpu": varz::cpu(server),
        "connections": broker.connection_count(),
        "total_connections": counters.connections.load(Relaxed),
        "active_accounts": active,
        "subscriptions": broker.accounts.subscriptions(),
        "sent": sent,
        "sent_to_clients": to_clients,
        "received": received,
        "received_from_clients": from_clients,
        "slow_consumers": slow,
    });
    extend(&mut fields, head);
    if slow > 0 {
        fields.insert("slow_consumer_stats".into(), slow_by_kind);
    }
    if stale > 0 {
        fields.insert("stale_connections".into(), stale.into());
        fields.insert("stale_connection_stats".into(), stale_by_kind);
    }
    let stalled = counters.stalled_clients.load(Relaxed);
    if stalled > 0 {
        fields.insert("stalled_clients".into(), stalled.into());
    }
    let cluster = broker.cluster.get();
    let mut routes = cluster.map_or_else(Vec::new, |cluster| cluster.routes());
    if !routes.is_empty() {
        routes.sort_unstable_by_key(|route| route.conn.id);
        let routes: Vec<Value> = routes.iter().map(|route| route_stats(route)).collect();
        fields.insert("routes".into(), routes.into());
    }
    let gateways = gateway_stats(broker);
    if !gateways.is_empty() {
        fields.insert("gateways".into(), gateways.into());
    }
    fields.insert("active_servers".into(), active_servers::count(broker).into());
    if let Some(jetstream) = jetstream_stats(server) {
        fields.insert("jetstream".into(), jetstream);
    }
    fields.insert("gomaxprocs".into(), cores.into());
    json!({"server": server_info(broker), "statsz": fields})
}

/// Publishes statistics periodically.
pub(crate) async fn publish_periodically(server: Arc<Server>) {
    let broker = &server.broker;
    let mut wait = INITIAL_INTERVAL;
    let mut connections_at = Instant::now() + CONNECTIONS_INTERVAL;
    loop {
        tokio::select! {
            () = tokio::time::sleep(wait) => wait = (wait * 2).min(STATS_INTERVAL),
            // The pause lets one report serve all servers that appear together.
            () = broker.active_servers.new_server.notified() => tokio::time::sleep(INITIAL_INTERVAL).await,
        }
        publish_event(broker, &format!("$SYS.SERVER.{}.STATSZ", broker.id), || {
            statsz(&server)
        });
        if Instant::now() >= connections_at {
            connections_at = Instant::now() + CONNECTIONS_INTERVAL;
            for account in broker.accounts.all() {
                if has_connections(&account) {
                    publish_account_connections(broker, &account);
                }
            }
        }
    }
}
