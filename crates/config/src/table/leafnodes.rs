//! Keys of `leafnodes`, down to the hubs that a server is a leaf node of.

use natterjack_conf::{Kind, Value};

use super::{Key, Reload, Section, positive, set};
use crate::loader::walk::Diagnostics;
use crate::sections::{leafnodes as read, tls};
use crate::topology::leafnodes::{LeafNodes, Remote};
use crate::topology::link::{RttThresholds, ping_max, write_timeout};

/// A change takes a restart; the rule is in the server's `reload.rs`.
const RESTART: Reload<LeafNodes> = Reload::Custom("restart");
const REMOTE_RESTART: Reload<Remote> = Reload::Custom("restart");

/// The mode and thresholds in a `compression` value.
pub(crate) fn compression(value: &Value, yes: &str, f: &mut Diagnostics) -> (String, RttThresholds) {
    let mut thresholds = RttThresholds::default();
    let mode = match &value.kind {
        Kind::Bool(on) => if *on { yes } else { "off" }.to_owned(),
        Kind::Map(map) => {
            let mut mode = None;
            for (key, value) in map.iter() {
                match key.to_lowercase().as_str() {
                    "mode" => mode = f.text(value),
                    "rtt_thresholds" | "thresholds" | "rtts" | "rtt" => {
                        thresholds = RttThresholds::read(value, f)
                    }
                    _ => f.unknown(key, value),
                }
            }
            mode.unwrap_or_else(|| "s2_auto".to_owned())
        }
        Kind::Text(mode) => mode.clone(),
        _ => {
            let kind = value.go_type();
            let text = format!("field \"compression\" should be a boolean or a structure, got {kind}");
            f.error(value, text);
            String::new()
        }
    };
    (mode.to_lowercase(), thresholds)
}

/// Keys of the block.
pub(crate) static BLOCK: Section<LeafNodes> = Section {
    title: "leafnodes",
    place: "leafnodes { … }",
    about: "Connections between leaf nodes and hubs: see [Leaf nodes](leafnodes.md).",
    keys: &[
        Key {
            names: &["listen"],
            default: "",
            example: "\"127.0.0.1:7422\"",
            reload: RESTART,
            about: "Address and port on which the server accepts leaf nodes; none by default.",
            read: |_, value, leafnodes, f| f.address(value, &mut leafnodes.host, &mut leafnodes.port),
        },
        Key {
            names: &["host", "net"],
            default: "\"0.0.0.0\"",
            example: "\"127.0.0.1\"",
            reload: RESTART,
            about: "The address alone.",
            read: |_, value, leafnodes, f| set(&mut leafnodes.host, f.text(value)),
        },
        Key {
            names: &["port"],
            default: "0",
            example: "7422",
            reload: RESTART,
            about: "The port alone; -1 takes a free one.",
            read: |_, value, leafnodes, f| set(&mut leafnodes.port, f.port(value)),
        },
        Key {
            names: &["advertise", "leafnode_advertise"],
            default: "\"\"",
            example: "\"hub.example.com:7422\"",
            reload: RESTART,
            about: "Host and port that this server advertises to leaf nodes.",
            read: |_, value, leafnodes, f| set(&mut leafnodes.advertise, f.text(value)),
        },
        Key {
            names: &["no_advertise"],
            default: "false",
            example: "true",
            reload: RESTART,
            about: "Keeps this server's address from leaf nodes.",
            read: |_, value, leafnodes, f| set(&mut leafnodes.no_advertise, f.flag(value)),
        },
        Key {
            names: &["authorization"],
            default: "",
            example: "{ user: shop, password: s3cret, account: \"$G\" }",
            reload: RESTART,
            about: "Who may connect: `user` and `password`, or `nkey`, with `account`; or a list of such `users`. Also \
                    `proxy_required` and `timeout`. By default leaf nodes log in like clients.",
            read: |_, value, leafnodes, f| read::login(value, leafnodes, f),
        },
        Key {
            names: &["tls"],
            default: "",
            example: "{ verify: true }",
            reload: Reload::Custom("certificates"),
            about: "TLS for inbound leaf nodes: see [tls](#tls).",
            read: |_, value, leafnodes, f| leafnodes.tls = tls::read(value, true, f),
        },
        Key {
            names: &["reconnect", "reconnect_delay", "reconnect_interval"],
            default: "\"1s\"",
            example: "\"5s\"",
            reload: RESTART,
            about: "Delay before reconnecting to a hub, plus a random delay of up to the same.",
            read: |key, value, leafnodes, f| {
                set(&mut leafnodes.reconnect_ns, positive(f.duration(key, value)))
            },
        },
        Key {
            names: &["dial_timeout"],
            default: "\"5s\"",
            example: "\"10s\"",
            reload: RESTART,
            about: "How long it may take to reach a hub.",
            read: |key, value, leafnodes, f| {
                set(&mut leafnodes.dial_timeout_ns, positive(f.duration(key, value)))
            },
        },
        Key {
            names: &["min_version"],
            default: "\"\"",
            example: "\"2.10.0\"",
            reload: RESTART,
            about: "Refuses leaf nodes of older versions.",
            read: |_, value, leafnodes, f| set(&mut leafnodes.min_version, read::min_version(value, f)),
        },
        Key {
            names: &["compression"],
            default: "s2_auto",
            example: "off",
            reload: Reload::Live,
            about: "Compression of accepted connections: `off`, `accept`, `s2_fast`, `s2_better`, `s2_best`, or `s2_auto`.",
            read: |_, value, leafnodes, f| {
                (leafnodes.compression, leafnodes.rtt_thresholds) = compression(value, "s2_auto", f)
            },
        },
        Key {
            names: &["isolate_leafnode_interest", "isolate"],
            default: "false",
            example: "true",
            reload: RESTART,
            about: "Does not pass one leaf node's interest on to other leaf nodes.",
            read: |_, value, leafnodes, f| set(&mut leafnodes.isolate, f.flag(value)),
        },
        Key {
            names: &["ping_interval"],
            default: "",
            example: "\"10s\"",
            reload: RESTART,
            about: "Time between pings on a leaf node connection, in both directions; the top-level `ping_interval` without it.",
            read: |key, value, leafnodes, f| {
                leafnodes.pings.interval_ns = f.duration(key, value).filter(|ns| *ns > 0)
            },
        },
        Key {
            names: &["ping_max"],
            default: "",
            example: "5",
            reload: RESTART,
            about: "Unanswered pings before the connection is closed; the top-level `ping_max` without it.",
            read: |_, value, leafnodes, f| leafnodes.pings.max = ping_max(value, f),
        },
        Key {
            names: &["write_deadline"],
            default: "",
            example: "\"5s\"",
            reload: Reload::Live,
            about: "Closes a new leaf node connection that stalls for so long: see [stalled links](limits.md#stalled-links).",
            read: |key, value, leafnodes, f| {
                leafnodes.write_policy.deadline_ns = positive(f.duration(key, value))
            },
        },
        Key {
            names: &["write_timeout"],
            default: "",
            example: "retry",
            reload: Reload::Live,
            about: "`retry` restarts the deadline whenever the other server takes something; `close` does not.",
            read: |_, value, leafnodes, f| leafnodes.write_policy.retry = write_timeout(value, f),
        },
        Key {
            names: &["remotes"],
            default: "",
            example: "[ { url: \"nats://hub:7422\" } ]",
            reload: Reload::Custom("only to add or remove hubs"),
            about: "Hubs that this server is a leaf node of: see below.",
            read: |_, value, leafnodes, f| leafnodes.remotes = read::remotes(value, f),
        },
    ],
};

fn switch(value: &Value, into: &mut bool, f: &mut Diagnostics) {
    set(into, f.flag(value));
}

/// Keys of a hub.
pub(crate) static REMOTE: Section<Remote> = Section {
    title: "leafnodes.remotes",
    place: "leafnodes { remotes: [ { … } ] }",
    about: "",
    keys: &[
        Key {
            names: &["url", "urls"],
            default: "",
            example: "[ \"nats://hub:7422\" ]",
            reload: REMOTE_RESTART,
            about: "URLs of the hub, one or a list, optionally with user and password. `tls://` requires TLS; `ws://` \
                    and `wss://` use WebSocket.",
            read: |_, value, remote, f| remote.urls = read::urls(value, f),
        },
        Key {
            names: &["account", "local"],
            default: "\"\"",
            example: "\"$G\"",
            reload: REMOTE_RESTART,
            about: "The local account to connect; `$G` by default.",
            read: |_, value, remote, f| set(&mut remote.account, f.text(value)),
        },
        Key {
            names: &["credentials", "creds"],
            default: "\"\"",
            example: "leaf.creds",
            reload: REMOTE_RESTART,
            about: "File with the JWT and seed to log in by.",
            read: |_, value, remote, f| set(&mut remote.credentials, f.text(value)),
        },
        Key {
            names: &["nkey", "seed"],
            default: "",
            example: "SUACH75SWCM5D2JMJM6EKLR2WDARVGZT4QC6LX3AGHSWOMVAKERABBBRWM",
            reload: REMOTE_RESTART,
            about: "Seed of the nkey to log in by.",
            read: |_, value, remote, f| remote.nkey = read::seed(value, f),
        },
        Key {
            names: &["tls"],
            default: "",
            example: "{ insecure: true }",
            reload: Reload::Custom("certificates"),
            about: "Certificate to show and authorities to trust: see [tls](#tls).",
            read: |_, value, remote, f| remote.tls = tls::read(value, true, f),
        },
        Key {
            names: &["hub"],
            default: "false",
            example: "true",
            reload: REMOTE_RESTART,
            about: "Makes the other server the leaf node and this one its hub.",
            read: |_, value, remote, f| switch(value, &mut remote.hub, f),
        },
        Key {
            names: &["deny_imports", "deny_import"],
            default: "",
            example: "[ \"secret.>\" ]",
            reload: REMOTE_RESTART,
            about: "Subjects that do not come from the hub.",
            read: |_, value, remote, f| remote.deny_imports = read::denied("deny_imports", value, f),
        },
        Key {
            names: &["deny_exports", "deny_export"],
            default: "",
            example: "[ \"secret.>\" ]",
            reload: REMOTE_RESTART,
            about: "Subjects that do not go to the hub.",
            read: |_, value, remote, f| remote.deny_exports = read::denied("deny_exports", value, f),
        },
        Key {
            names: &["no_randomize", "dont_randomize"],
            default: "false",
            example: "true",
            reload: REMOTE_RESTART,
            about: "Tries the URLs in the order listed.",
            read: |_, value, remote, f| switch(value, &mut remote.no_randomize, f),
        },
        Key {
            names: &["ignore_discovered_servers"],
            default: "false",
            example: "true",
            reload: REMOTE_RESTART,
            about: "Connects only to the listed URLs, not to discovered servers.",
            read: |_, value, remote, f| switch(value, &mut remote.ignore_discovered, f),
        },
        Key {
            names: &["compression"],
            default: "\"\"",
            example: "off",
            reload: Reload::Live,
            about: "Compression of this connection; `s2_auto` without it.",
            read: |_, value, remote, f| {
                (remote.compression, remote.rtt_thresholds) = compression(value, "s2_auto", f)
            },
        },
        Key {
            names: &["first_info_timeout"],
            default: "\"3s\"",
            example: "\"5s\"",
            reload: REMOTE_RESTART,
            about: "Time allowed for the hub's first INFO.",
            read: |key, value, remote, f| {
                set(
                    &mut remote.first_info_timeout_ns,
                    positive(f.duration(key, value)),
                )
            },
        },
        Key {
            names: &["dial_timeout"],
            default: "",
            example: "\"5s\"",
            reload: REMOTE_RESTART,
            about: "How long it may take to reach it; that of `leafnodes` without it.",
            read: |key, value, remote, f| set(&mut remote.dial_timeout_ns, f.duration(key, value)),
        },
        Key {
            names: &["isolate_leafnode_interest", "isolate"],
            default: "false",
            example: "true",
            reload: REMOTE_RESTART,
            about: "Does not pass the interest of this server's own leaf nodes on to the hub.",
            read: |_, value, remote, f| switch(value, &mut remote.isolate, f),
        },
        Key {
            names: &["request_isolation"],
            default: "false",
            example: "true",
            reload: REMOTE_RESTART,
            about: "Asks the hub not to send the interest of its other leaf nodes.",
            read: |_, value, remote, f| switch(value, &mut remote.request_isolation, f),
        },
        Key {
            names: &["disabled"],
            default: "false",
            example: "true",
            reload: Reload::Live,
            about: "Disables this remote.",
            read: |_, value, remote, f| switch(value, &mut remote.disabled, f),
        },
        Key {
            names: &["jetstream_cluster_migrate", "js_cluster_migrate"],
            default: "",
            example: "{ leader_migrate_delay: \"30s\" }",
            reload: REMOTE_RESTART,
            about: "While this server cannot reach the hub, moves the leadership of the account's replicated streams \
                    to servers that can; optionally after `leader_migrate_delay`.",
            read: |_, value, remote, f| remote.migrate_after_ns = read::migration(value, f),
        },
        Key {
            names: &[
                "ws_compression",
                "ws_compress",
                "websocket_compression",
                "websocket_compress",
            ],
            default: "",
            example: "true",
            reload: REMOTE_RESTART,
            about: "Compresses messages over WebSocket, if the hub supports it.",
            read: |_, value, remote, f| switch(value, &mut remote.ws_compression, f),
        },
        Key {
            names: &["ws_no_masking", "websocket_no_masking"],
            default: "",
            example: "true",
            reload: REMOTE_RESTART,
            about: "Sends WebSocket frames unmasked, if the hub agrees. Some HTTP proxies reject them.",
            read: |_, value, remote, f| switch(value, &mut remote.ws_no_masking, f),
        },
        Key {
            names: &["proxy"],
            default: "",
            example: "{ url: \"http://proxy:3128\" }",
            reload: REMOTE_RESTART,
            about: "HTTP proxy for a WebSocket remote: `url`, and optionally `username`, `password` and a connection \
                    `timeout`. An `https://` URL uses the `tls` in this block.",
            read: |_, value, remote, f| remote.proxy = read::proxy(value, f),
        },
    ],
};
