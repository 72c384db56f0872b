//! Keys of the `mqtt` block.

use natterjack_conf::{Kind, Value};

use super::{Key, Reload, Section, positive, set};
use crate::loader::walk::{Diagnostics, listen};
pub(crate) use crate::mqtt::Mqtt;
use crate::sections::tls;

/// Reads the block, like nats-server's `parseMQTT`.
pub(crate) fn read(value: &Value, f: &mut Diagnostics) -> Mqtt {
    let mut mqtt = Mqtt::default();
    let Some(map) = value.as_map() else {
        let kind = value.go_type();
        f.error(value, format!("Expected mqtt to be a map, got {kind}"));
        return mqtt;
    };
    for (name, inner) in map {
        if !BLOCK.read(name, inner, &mut mqtt, f) {
            f.unknown(name, inner);
        }
    }
    mqtt
}

/// Reads the `authorization` block for MQTT clients.
fn login(value: &Value, mqtt: &mut Mqtt, f: &mut Diagnostics) {
    for (name, inner) in f.entries("authorization", value) {
        match name.to_lowercase().as_str() {
            "user" | "username" => mqtt.user = f.name(inner),
            "pass" | "password" => mqtt.password = f.name(inner),
            "token" => mqtt.token = f.name(inner),
            "timeout" => mqtt.auth_timeout_ns = f.timeout(inner).unwrap_or(0),
            _ => f.unknown(name, inner),
        }
    }
}

/// Reads a duration. Negative ones are kept, and rejected at start-up.
fn duration(key: &str, value: &Value, f: &mut Diagnostics) -> Option<i64> {
    if let Kind::Text(_) = &value.kind {
        return f.go_duration(key, value).map(|ns| ns.0).filter(|ns| *ns != 0);
    }
    let ns = f.duration(key, value)?;
    i64::try_from(ns).ok().filter(|ns| *ns != 0)
}

pub(crate) static BLOCK: Section<Mqtt> = Section {
    title: "mqtt",
    place: "mqtt { … }",
    about: "Serves clients that speak MQTT 3.1.1. Needs JetStream. [MQTT](mqtt.md) has a set-up to copy.",
    keys: &[
        Key {
            names: &["listen"],
            default: "",
            example: "\"0.0.0.0:1883\"",
            reload: Reload::Custom("restart"),
            about: "Address and port.",
            read: |_, value, mqtt, f| match listen(value) {
                Ok((host, port)) => {
                    if !host.is_empty() {
                        mqtt.host = host;
                    }
                    mqtt.port = port;
                }
                Err(text) => f.error(value, text),
            },
        },
        Key {
            names: &["host", "net"],
            default: "0.0.0.0",
            example: "127.0.0.1",
            reload: Reload::Custom("restart"),
            about: "Address alone.",
            read: |_, value, mqtt, f| set(&mut mqtt.host, f.text(value)),
        },
        Key {
            names: &["port"],
            default: "0",
            example: "1883",
            reload: Reload::Custom("restart"),
            about: "Port alone; 0 disables it, -1 picks a free one.",
            read: |_, value, mqtt, f| mqtt.port = f.port(value).unwrap_or(0),
        },
        Key {
            names: &["tls"],
            default: "",
            example: "{ cert_file: server.pem, key_file: server.key }",
            reload: Reload::Live,
            about: "TLS of these clients: see [tls](#tls).",
            read: |_, value, mqtt, f| mqtt.tls = tls::read(value, false, f),
        },
        Key {
            names: &["authorization", "authentication"],
            default: "",
            example: "{ user: shop, password: s3cret }",
            reload: Reload::Live,
            about: "`user` and `password`, or `token`, for these clients alone, where there are no other users; `timeout` as in \
                    [authorization](#authorization).",
            read: |_, value, mqtt, f| login(value, mqtt, f),
        },
        Key {
            names: &["no_auth_user"],
            default: "\"\"",
            example: "guest",
            reload: Reload::Live,
            about: "User for MQTT clients that send no credentials; the top-level one by default.",
            read: |_, value, mqtt, f| mqtt.no_auth_user = f.name(value),
        },
        Key {
            names: &["ack_wait"],
            default: "30s",
            example: "\"10s\"",
            reload: Reload::Live,
            about: "Time after which a message with QoS 1 or 2 is sent again to a client that has not acknowledged it.",
            read: |key, value, mqtt, f| set(&mut mqtt.ack_wait_ns, duration(key, value, f)),
        },
        Key {
            names: &["max_ack_pending", "max_pending", "max_inflight"],
            default: "1024",
            example: "100",
            reload: Reload::Live,
            about: "Maximum unacknowledged QoS 1 and 2 messages per client. This value times the client's QoS 1 and 2 \
                    subscriptions may not exceed 65,535.",
            read: |_, value, mqtt, f| {
                let Some(n) = f.integer(value) else { return };
                match u16::try_from(n) {
                    Ok(n) => set(&mut mqtt.max_ack_pending, positive(Some(n))),
                    Err(_) => f.error(value, format!("invalid value {n}, should in [0..65535] range")),
                }
            },
        },
        Key {
            names: &["js_api_timeout", "api_timeout"],
            default: "5s",
            example: "\"10s\"",
            reload: Reload::Live,
            about: "Timeout of the server's JetStream API requests for MQTT.",
            read: |key, value, mqtt, f| set(&mut mqtt.api_timeout_ns, duration(key, value, f)),
        },
        Key {
            names: &["js_domain"],
            default: "\"\"",
            example: "hub",
            reload: Reload::Custom("restart"),
            about: "Domain whose JetStream keeps sessions and messages.",
            read: |_, value, mqtt, f| mqtt.domain = f.text(value).unwrap_or_default(),
        },
        Key {
            names: &["stream_replicas"],
            default: "0",
            example: "3",
            reload: Reload::Live,
            about: "Replicas of the MQTT streams when they are created; 0 is one per server, up to 3.",
            read: |_, value, mqtt, f| mqtt.stream_replicas = f.integer(value).unwrap_or(0),
        },
        Key {
            names: &["consumer_replicas"],
            default: "0",
            example: "1",
            reload: Reload::Live,
            about: "No effect: subscriptions have the replicas of their stream.",
            read: |key, value, _, f| {
                let _number = f.integer(value);
                let text = "consumer replicas setting ignored in this server version";
                let text = format!("invalid use of field {key:?}: {text}");
                f.warnings
                    .push(format!("{}: {text}", crate::loader::walk::position(value)));
            },
        },
        Key {
            names: &["consumer_memory_storage"],
            default: "false",
            example: "true",
            reload: Reload::Live,
            about: "Uses memory storage for the consumers of QoS 1 and 2 subscriptions.",
            read: |_, value, mqtt, f| mqtt.consumer_memory_storage = f.flag(value).unwrap_or(false),
        },
        Key {
            names: &["consumer_inactive_threshold", "consumer_auto_cleanup"],
            default: "0s",
            example: "\"24h\"",
            reload: Reload::Live,
            about: "Time after which an offline client's QoS 1 and 2 subscriptions are removed; 0 is never.",
            read: |key, value, mqtt, f| {
                mqtt.consumer_inactive_threshold_ns = f.duration(key, value).unwrap_or(0)
            },
        },
        Key {
            names: &["reject_qos2_publish"],
            default: "false",
            example: "true",
            reload: Reload::Live,
            about: "Closes connections that publish with QoS 2.",
            read: |_, value, mqtt, f| mqtt.reject_qos2_publish = f.flag(value).unwrap_or(false),
        },
        Key {
            names: &["downgrade_qos2_subscribe"],
            default: "false",
            example: "true",
            reload: Reload::Live,
            about: "Downgrades QoS 2 subscriptions to QoS 1.",
            read: |_, value, mqtt, f| mqtt.downgrade_qos2_subscribe = f.flag(value).unwrap_or(false),
        },
    ],
};
