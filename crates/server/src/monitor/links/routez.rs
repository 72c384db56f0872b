//! `/routez`: connections to the other servers of the cluster.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use natterjack_broker::account::uncounted::is_counted;
use natterjack_broker::broker::Broker;
use natterjack_broker::link::encode_permissions;
use natterjack_broker::link::route::link::Route;
use natterjack_broker::link::route::members::Slot;
use natterjack_broker::router::sub::{Sub, Target};
use natterjack_jsapi::GoTime;
use natterjack_net::clock;
use natterjack_net::format::{extend, seconds};
use natterjack_proto::route::SubjectPermission;
use serde_json::{Map, Value, json};

use crate::monitor::query::Query;
use crate::monitor::varz::{expiry, format_duration, put_writes};
use crate::monitor::{HttpError, subsz};

/// Builds `/routez`.
pub(crate) fn page(broker: &Broker, query: &Query) -> Result<Value, HttpError> {
    let now = clock::wall();
    let cluster = broker.cluster.get();
    let mut routes = cluster.map_or_else(Vec::new, |cluster| cluster.routes());
    routes.sort_unstable_by_key(|route| route.conn.id);
    let detail = query.text("subs") == Some("detail");
    let with_subs = detail || query.flag("subs")?;
    let key = if detail {
        "subscriptions_list_detail"
    } else {
        "subscriptions_list"
    };
    let entries: Vec<Value> = routes
        .iter()
        .map(|route| {
            let mut route_entry = entry(
                route,
                now,
                key,
                with_subs.then(|| interest(broker, route, detail)),
            );
            if let Some(info) = cluster.and_then(|cluster| cluster.info_of(&route.remote_id)) {
                add_permissions(&mut route_entry, info.import, info.export);
            }
            route_entry
        })
        .collect();
    let mut page = Map::new();
    page.insert("server_id".into(), broker.id.clone().into());
    page.insert("server_name".into(), broker.name.clone().into());
    page.insert("now".into(), now.to_string().into());
    extend(&mut page, json!({"num_routes": entries.len(), "routes": entries}));
    let mut page = Value::from(page);
    if let Some(options) = cluster.map(|cluster| cluster.current()) {
        add_permissions(
            &mut page,
            encode_permissions(&options.import),
            encode_permissions(&options.export),
        );
    }
    Ok(page)
}

fn add_permissions(to: &mut Value, import: Option<SubjectPermission>, export: Option<SubjectPermission>) {
    for (key, rules) in [("import", import), ("export", export)] {
        if let Some(rules) = rules {
            to[key] = json!(rules);
        }
    }
}

/// The details of a remote subscription. Its `sid` is the key that nats-server uses for it.
fn detailed(account: &str, sub: &Sub, route: &Route) -> Value {
    let mut entry = subsz::entry(None, sub, route.conn.id);
    let mut sid = format!("R {account} {}", String::from_utf8_lossy(&sub.subject));
    if let Some(queue) = &sub.queue {
        sid = format!("{sid} {}", String::from_utf8_lossy(queue));
    }
    entry["sid"] = sid.into();
    entry
}

/// The remote server's interest over `route`: subjects, or full subscriptions with `detail`.
fn interest(broker: &Broker, route: &Arc<Route>, detail: bool) -> Vec<Value> {
    let mut subjects = Vec::new();
    for account in broker.accounts.all() {
        account.sublist.read().all(&mut |sub| {
            if let Target::Route(remote) = &sub.0.target
                && Arc::ptr_eq(&remote.route, route)
                && is_counted(&sub.0)
            {
                subjects.push(match detail {
                    true => detailed(&account.name, &sub.0, route),
                    false => Value::from(String::from_utf8_lossy(&sub.0.subject).into_owned()),
                });
            }
        });
    }
    subjects
}

fn entry(route: &Route, now: GoTime, key: &str, subjects: Option<Vec<Value>>) -> Value {
    let conn = &route.conn;
    let last = conn.last_activity_ns.load(Relaxed);
    let (out_msgs, out_bytes) = conn.outbound.counts();
    let mut entry = json!({
        "rid": conn.id,
        "remote_id": route.remote_id,
        "remote_name": route.remote_name,
        "did_solicit": route.is_solicited,
        "is_configured": route.is_configured,
        "ip": conn.address.ip().to_string(),
        "port": conn.address.port(),
        "start": conn.started.to_string(),
        "last_activity": GoTime(last).to_string(),
        "rtt": natterjack_jsapi::Nanos(conn.round_trip_ns.load(Relaxed)).to_string(),
        "uptime": format_duration(now.0 - conn.started.0),
        "idle": format_duration(now.0 - last),
        "pending_size": conn.outbound.pending(),
        "in_msgs": conn.received_messages.load(Relaxed),
        "out_msgs": out_msgs,
        "in_bytes": conn.received_bytes.load(Relaxed),
        "out_bytes": out_bytes,
        "subscriptions": route.subscriptions.load(Relaxed),
    });
    if let Some(subjects) = subjects.filter(|subjects| !subjects.is_empty()) {
        entry[key] = subjects.into();
    }
    if let Slot::Account(name) = &route.slot {
        entry["account"] = name.to_string().into();
    }
    entry["compression"] = conn.io.s2().map_or("off", |s2| s2.level().name()).into();
    entry
}

/// The `cluster` section of `/varz`.
pub(crate) fn settings(broker: &Broker) -> Value {
    let Some(cluster) = broker.cluster.get() else {
        return json!({});
    };
    let address = cluster.listening.get();
    let mut page = json!({
        "name": cluster.name(),
        "addr": address.map_or_else(String::new, |address| address.ip().to_string()),
        "cluster_port": address.map_or(0, std::net::SocketAddr::port),
        "auth_timeout": seconds(cluster.current().auth_timeout_ns),
    });
    let urls: Vec<_> = cluster
        .configured_routes()
        .iter()
        .map(|url| url.address())
        .collect();
    if !urls.is_empty() {
        page["urls"] = urls.into();
    }
    let tls = cluster.tls.load();
    page["tls_timeout"] = tls
        .as_ref()
        .map_or_else(|| 2.into(), |tls| seconds(tls.options.timeout_ns()));
    if tls.is_some() {
        (page["tls_required"], page["tls_verify"]) = (true.into(), true.into());
    }
    page["pool_size"] = match cluster.pool_size() {
        0 => (-1).into(),
        size => size.into(),
    };
    put_writes(&mut page, cluster.current().write_policy());
    if let Some(expiry) = tls.as_ref().and_then(|tls| expiry(tls)) {
        page["tls_cert_not_after"] = expiry;
    }
    page
}
