//! Per-account statistics for `/accstatz` and system events.

use std::sync::atomic::Ordering::Relaxed;

use natterjack_net::format::extend;
use serde_json::{Map, Value, json};

use super::{Account, Traffic};

/// Whether clients or leaf nodes of `account` are connected to this server.
pub fn has_connections(account: &Account) -> bool {
    account.clients.load(Relaxed) > 0 || !account.leafs.all().is_empty()
}

fn traffic(traffic: &Traffic, routes: &Traffic, leafs: &Traffic, gateways: Option<&Traffic>) -> Value {
    let (clients, routes) = (traffic.get(), routes.get());
    let (leafs, gateways) = (leafs.get(), gateways.map(Traffic::get).unwrap_or_default());
    let to_json = |(msgs, bytes): (u64, u64)| json!({"msgs": msgs, "bytes": bytes});
    json!({
        "msgs": clients.0 + routes.0 + leafs.0 + gateways.0,
        "bytes": clients.1 + routes.1 + leafs.1 + gateways.1,
        "gateways": to_json(gateways),
        "routes": to_json(routes),
        "leafs": to_json(leafs),
    })
}

/// The statistics of one account, for `/accstatz` and system events.
pub fn stat(account: &Account) -> Map<String, Value> {
    let mut stat = Map::new();
    let clients = account.clients.load(Relaxed);
    let leafs = i64::try_from(account.leafs.all().len()).unwrap_or(i64::MAX);
    let gateways = account.gateways.get();
    let fields = json!({
        "acc": &*account.name,
        "name": account.tag(),
        "conns": clients,
        "leafnodes": leafs,
        "total_conns": clients.saturating_add(leafs),
        "num_subscriptions": account.subscriptions(),
        "sent": traffic(&account.sent, &account.to_routes, &account.leafs.sent, gateways.map(|g| &g.sent)),
        "received": traffic(&account.received, &account.from_routes, &account.leafs.received, gateways.map(|g| &g.received)),
        "slow_consumers": account.slow_consumers.load(Relaxed),
    });
    extend(&mut stat, fields);
    stat
}
