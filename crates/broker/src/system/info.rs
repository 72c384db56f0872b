//! The server and client descriptions in system responses and events.

use std::sync::atomic::{AtomicU64, Ordering};

use natterjack_jsapi::advisory::ClientInfo;
use natterjack_net::clock;
use serde_json::{Map, Value, json};

use crate::broker::Broker;
use crate::conn::{Conn, ConnState, Kind};
use crate::login::user_name;

/// Capabilities that nats-server reports with JetStream on: JetStream, binary snapshots, replication per account.
const JETSTREAM_FLAGS: u64 = 7;
/// Flags that nats-server lists, with their defaults.
const FEATURES: [(&str, bool); 4] = [
    ("js_ack_fc_v2", false),
    ("js_api_reply_v2", false),
    ("js_raft_delete_range", true),
    ("js_snapshot_sources", false),
];

static SEQUENCE: AtomicU64 = AtomicU64::new(1);

/// Describes the server.
pub fn server_info(broker: &Broker) -> Value {
    let config = broker.config.load();
    let options = &config.options;
    let jetstream = broker.has_jetstream();
    let mut info = Map::new();
    info.insert("name".into(), broker.name.clone().into());
    info.insert("host".into(), broker.advertised().0.into());
    info.insert("id".into(), broker.id.clone().into());
    let cluster = broker.cluster_name();
    if !cluster.is_empty() {
        info.insert("cluster".into(), cluster.into());
    }
    if !options.jetstream.domain.is_empty() {
        info.insert("domain".into(), options.jetstream.domain.clone().into());
    }
    info.insert(
        "ver".into(),
        natterjack_jsapi::versioning::NATS_SERVER_VERSION.into(),
    );
    if !options.tags.is_empty() {
        info.insert("tags".into(), json!(options.tags));
    }
    if !options.metadata.is_empty() {
        info.insert("metadata".into(), json!(options.metadata));
    }
    info.insert("feature_flags".into(), feature_flags(options));
    info.insert("jetstream".into(), jetstream.into());
    let flags = if jetstream { JETSTREAM_FLAGS } else { 0 };
    info.insert("flags".into(), flags.into());
    let sequence = SEQUENCE.fetch_add(1, Ordering::Relaxed);
    info.insert("seq".into(), sequence.into());
    info.insert("time".into(), clock::wall().to_string().into());
    info.into()
}

/// Enabled features.
pub fn feature_flags(options: &natterjack_config::Options) -> Value {
    let feature = |(name, on): (&str, bool)| {
        let on = options.feature_flags.get(name).copied().unwrap_or(on);
        (name.to_owned(), Value::Bool(on))
    };
    let features: Map<String, Value> = FEATURES.into_iter().map(feature).collect();
    features.into()
}

/// The user name for monitoring and events: the authenticated user, or else the one in CONNECT.
pub fn reported_user(state: &ConnState) -> Option<String> {
    state.user.clone().or_else(|| user_name(&state.connect, None))
}

/// Describes a client.
pub fn client_info(conn: &Conn) -> ClientInfo {
    let is_leaf = conn.kind() == Kind::Leaf;
    let kind = if is_leaf { "Leafnode" } else { "Client" };
    let state = conn.state.lock();
    ClientInfo {
        start: Some(conn.started),
        host: conn.client_address().ip().to_string(),
        id: conn.id,
        acc: state.account.name.to_string(),
        user: reported_user(&state).unwrap_or_default(),
        name: state.connect.name.clone(),
        lang: state.connect.lang.clone(),
        ver: state.connect.version.clone(),
        kind: kind.into(),
        client_type: if is_leaf {
            String::new()
        } else {
            conn.client_type().into()
        },
        ..ClientInfo::default()
    }
}
