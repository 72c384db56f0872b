//! `/leafz`: connections to leaf nodes and hubs, and the leaf node section of `/varz`.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use natterjack_broker::account::uncounted::is_counted;
use natterjack_broker::broker::Broker;
use natterjack_broker::link::leaf::LeafNodes;
use natterjack_broker::link::leaf::link::Leaf;
use natterjack_broker::router::sub::Target;
use natterjack_config::leafnodes::Remote;
use natterjack_jsapi::Nanos;
use natterjack_net::format::{extend, seconds};
use serde_json::{Map, Value, json};

use crate::monitor::query::Query;
use crate::monitor::varz::{expiry, put_writes};
use crate::monitor::{HttpError, with_server_id};

/// Builds `/leafz`.
pub(crate) fn page(broker: &Broker, query: &Query) -> Result<Value, HttpError> {
    let with_subs = query.flag("subs")?;
    let wanted = query.text("acc");
    let mut leafs = broker
        .leafnodes
        .get()
        .map_or_else(Vec::new, |leafs| leafs.links());
    leafs.retain(|leaf| wanted.is_none_or(|name| *leaf.account.name == *name));
    let entries: Vec<Value> = leafs.iter().map(|leaf| entry(leaf, with_subs)).collect();
    Ok(with_server_id(
        broker,
        json!({"leafnodes": entries.len(), "leafs": entries}),
    ))
}

/// Subjects that the remote server subscribes to over `leaf`.
fn interest(leaf: &Arc<Leaf>) -> Vec<String> {
    let mut subjects = Vec::new();
    leaf.account.sublist.read().all(&mut |sub| {
        if let Target::Leaf(remote) = &sub.0.target
            && Arc::ptr_eq(&remote.leaf, leaf)
            && is_counted(&sub.0)
        {
            subjects.push(String::from_utf8_lossy(&sub.0.subject).into_owned());
        }
    });
    subjects
}

fn entry(leaf: &Arc<Leaf>, with_subs: bool) -> Value {
    let conn = &leaf.conn;
    let (out_msgs, out_bytes) = conn.outbound.counts();
    let mut entry = Map::new();
    entry.insert("id".into(), conn.id.into());
    entry.insert("name".into(), leaf.remote_name.clone().into());
    entry.insert("is_spoke".into(), leaf.is_spoke.into());
    if leaf.is_isolated {
        entry.insert("is_isolated".into(), true.into());
    }
    let fields = json!({
        "account": &*leaf.account.name,
        "ip": conn.address.ip().to_string(),
        "port": conn.address.port(),
    });
    extend(&mut entry, fields);
    let rtt = conn.round_trip_ns.load(Relaxed);
    if rtt > 0 {
        entry.insert("rtt".into(), Nanos(rtt).to_string().into());
    }
    let fields = json!({
        "in_msgs": conn.received_messages.load(Relaxed),
        "out_msgs": out_msgs,
        "in_bytes": conn.received_bytes.load(Relaxed),
        "out_bytes": out_bytes,
        "subscriptions": leaf.subscriptions.load(Relaxed),
    });
    extend(&mut entry, fields);
    if with_subs {
        entry.insert("subscriptions_list".into(), interest(leaf).into());
    }
    let compression = conn.io.s2().map_or("off", |s2| s2.level().name());
    entry.insert("compression".into(), compression.into());
    if let Some(key) = &conn.state.lock().proxy {
        entry.insert("proxy".into(), json!({"key": key}));
    }
    entry.into()
}

fn remote(remote: &Remote) -> Value {
    let mut out = Map::new();
    out.insert("local_account".into(), remote.local_account().into());
    if let Some(tls) = &remote.tls {
        out.insert("tls_timeout".into(), seconds(tls.timeout_ns()));
        if tls.ocsp_peer.verify {
            out.insert("tls_ocsp_peer_verify".into(), true.into());
        }
    }
    let urls: Vec<String> = remote.urls.iter().map(|url| url.address()).collect();
    out.insert("urls".into(), urls.into());
    let mut deny = Map::new();
    for (name, subjects) in [
        ("exports", &remote.deny_exports),
        ("imports", &remote.deny_imports),
    ] {
        if !subjects.is_empty() {
            deny.insert(name.into(), subjects.clone().into());
        }
    }
    if !deny.is_empty() {
        out.insert("deny".into(), deny.into());
    }
    out.into()
}

/// The `leaf` section of `/varz`.
pub(crate) fn settings(broker: &Broker) -> Value {
    let mut out = Map::new();
    let Some(leafs) = broker.leafnodes.get() else {
        return out.into();
    };
    if leafs.listening.get().is_some() {
        extend(&mut out, listening(leafs));
    }
    let remotes = leafs.remotes();
    if !remotes.is_empty() {
        let remotes: Vec<Value> = remotes.iter().map(remote).collect();
        out.insert("remotes".into(), remotes.into());
    }
    let mut out = out.into();
    put_writes(&mut out, broker.config.load().leafnodes.write_policy);
    out
}

fn listening(leafs: &LeafNodes) -> Value {
    let options = &leafs.options;
    let tls = leafs.tls.load_full();
    let tls_ns = tls.as_ref().map_or(2_000_000_000, |tls| tls.options.timeout_ns());
    let mut out = json!({
        "host": options.host,
        "port": leafs.listening.get().map_or(0, std::net::SocketAddr::port),
        "auth_timeout": seconds(options.auth_timeout_ns),
        "tls_timeout": seconds(tls_ns),
    });
    if let Some(tls) = &tls {
        out["tls_required"] = true.into();
        if tls.options.verify {
            out["tls_verify"] = true.into();
        }
        if tls.options.ocsp_peer.verify {
            out["tls_ocsp_peer_verify"] = true.into();
        }
        if let Some(expiry) = expiry(tls) {
            out["tls_cert_not_after"] = expiry;
        }
    }
    out
}
