//! The `websocket` section of `/varz`.

use natterjack_broker::broker::Broker;
use natterjack_net::format::seconds;
use serde_json::{Map, Value};

use super::{expiry, verifies_ocsp};

/// The WebSocket settings, without those that are empty, zero or `false`.
pub(super) fn settings(broker: &Broker) -> Value {
    let config = broker.config.load();
    let (Some(port), Some(address)) = (&config.tls.websocket, broker.websockets.get()) else {
        return Value::Object(Map::new());
    };
    let (options, tls) = (&port.options, port.endpoint());
    let text = |text: &Option<String>| text.clone().unwrap_or_default();
    let pinned: Vec<_> = tls.map_or_else(Vec::new, |tls| tls.options.pinned.iter().cloned().collect());
    let all: [(&str, Value); 15] = [
        ("host", options.host.clone().into()),
        ("port", address.port().into()),
        ("advertise", options.advertise.clone().into()),
        ("no_auth_user", text(&options.no_auth_user).into()),
        ("jwt_cookie", text(&options.jwt_cookie).into()),
        ("handshake_timeout", options.handshake_timeout_ns.into()),
        ("auth_timeout", seconds(options.auth_timeout_ns)),
        ("no_tls", options.no_tls.into()),
        ("tls_map", tls.is_some_and(|tls| tls.options.map).into()),
        ("tls_pinned_certs", pinned.into()),
        ("same_origin", options.same_origin.into()),
        ("allowed_origins", options.allowed_origins.clone().into()),
        ("compression", options.compression.into()),
        ("tls_ocsp_peer_verify", verifies_ocsp(tls).into()),
        ("tls_cert_not_after", tls.and_then(expiry).unwrap_or_default()),
    ];
    let is_set = |value: &Value| match value {
        Value::Null | Value::Bool(false) => false,
        Value::String(text) => !text.is_empty(),
        Value::Array(list) => !list.is_empty(),
        other => *other != 0,
    };
    let set = all.into_iter().filter(|(_, value)| is_set(value));
    set.map(|(key, value)| (key.to_owned(), value)).collect()
}
