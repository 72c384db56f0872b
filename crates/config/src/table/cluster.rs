//! Keys of `cluster`. The server's `reload.rs` enforces their reload classes.

use super::leafnodes::compression;
use super::{Key, Reload, Section};
use crate::loader::walk::listen;
use crate::sections::authorization::permissions;
use crate::sections::{cluster as read, tls};
use crate::topology::cluster::Cluster;
use crate::topology::link::write_timeout;

const RESTART: Reload<Cluster> = Reload::Custom("restart");
/// Open routes keep the former value.
const NEW_ROUTES: Reload<Cluster> = Reload::Custom("for new routes");
/// The server closes its routes, so that both sides agree on the new value.
const RECONNECTS: Reload<Cluster> = Reload::Custom("yes, routes reconnect");

/// Keys of the block.
pub(crate) static BLOCK: Section<Cluster> = Section {
    title: "cluster",
    place: "cluster { … }",
    about: "Connects servers, so that clients of each reach those of all: see [Clusters](cluster.md).",
    keys: &[
        Key {
            names: &["name"],
            default: "",
            example: "EAST",
            reload: RESTART,
            about: "Name of the cluster, the same on all its servers. JetStream needs one; otherwise the servers agree on a random name.",
            read: |_, value, c, f| match f.text(value) {
                Some(name) if name.contains(' ') => f.error(value, "cluster name cannot contain spaces"),
                name => c.name = name.unwrap_or_default(),
            },
        },
        Key {
            names: &["listen"],
            default: "",
            example: "\"127.0.0.1:6222\"",
            reload: RESTART,
            about: "Address and port on which the server accepts routes.",
            read: |_, value, c, f| f.address(value, &mut c.host, &mut c.port),
        },
        Key {
            names: &["host", "net"],
            default: "\"0.0.0.0\"",
            example: "\"127.0.0.1\"",
            reload: RESTART,
            about: "The address alone.",
            read: |_, value, c, f| c.host = f.text(value).unwrap_or_default(),
        },
        Key {
            names: &["port"],
            default: "",
            example: "6222",
            reload: RESTART,
            about: "The port alone; -1 takes a free one.",
            read: |_, value, c, f| {
                let port = f.integer(value).and_then(|n| i32::try_from(n).ok());
                c.port = port.unwrap_or(i32::MAX);
            },
        },
        Key {
            names: &["raft"],
            default: "",
            example: "7222",
            reload: RESTART,
            about: "Port, or host and port, for the traffic between JetStream replicas; the route port without it.",
            read: |_, value, c, f| match listen(value) {
                Ok((host, port)) => (c.raft_host, c.raft_port) = (host, port),
                Err(text) => f.error(value, text),
            },
        },
        Key {
            names: &["election_timeout"],
            default: "\"1s\"",
            example: "\"5s\"",
            reload: RESTART,
            about: "Silence of a leader's server after which JetStream elects another leader, from 1 s to 60 s.",
            read: |key, value, c, f| match f.own_duration_or_seconds(key, value) {
                Some(ns @ 1_000_000_000..=60_000_000_000) => c.election_timeout_ns = ns,
                Some(_) => f.error(value, "election_timeout must be between 1s and 60s"),
                None => {}
            },
        },
        Key {
            names: &["authorization"],
            default: "",
            example: "{ user: shop, password: s3cret }",
            reload: Reload::Custom("yes, servers log in again"),
            about: "The `user` and `password` that the servers present to each other, and the `timeout` of that login.",
            read: |_, value, c, f| read::login(value, c, f),
        },
        Key {
            names: &["routes"],
            default: "",
            example: "[ \"nats://n2:6222\" ]",
            reload: Reload::Live,
            about: "Servers to connect to. One reachable entry is enough, and a server ignores its own address.",
            read: |_, value, c, f| c.routes = read::routes(value, f),
        },
        Key {
            names: &["tls"],
            default: "",
            example: "{ verify: true }",
            reload: Reload::Custom("certificates"),
            about: "TLS of all connections between the servers: see [tls](#tls) and [Security](security.md#between-servers).",
            read: |_, value, c, f| c.tls = tls::read(value, true, f),
        },
        Key {
            names: &["cluster_advertise", "advertise"],
            default: "\"\"",
            example: "\"n1.example.com:6222\"",
            reload: NEW_ROUTES,
            about: "Host and port that this server advertises to other servers.",
            read: |_, value, c, f| c.advertise = f.text(value).unwrap_or_default(),
        },
        Key {
            names: &["no_advertise"],
            default: "false",
            example: "true",
            reload: Reload::Custom("for new routes and clients"),
            about: "Keeps the addresses of the cluster's servers from clients.",
            read: |_, value, c, f| c.no_advertise = f.flag(value).unwrap_or(false),
        },
        Key {
            names: &["connect_retries"],
            default: "0",
            example: "5",
            reload: NEW_ROUTES,
            about: "Attempts after the first to reach a server that another one announced. Servers in `routes` are tried for ever.",
            read: |_, value, c, f| {
                let retries = f.count(value).and_then(|n| u32::try_from(n).ok());
                c.connect_retries = retries.unwrap_or(0);
            },
        },
        Key {
            names: &["connect_backoff"],
            default: "false",
            example: "true",
            reload: Reload::Live,
            about: "Doubles the pause between attempts each time, from 1 s up to 30 s.",
            read: |_, value, c, f| c.connect_backoff = f.flag(value).unwrap_or(false),
        },
        Key {
            names: &["permissions"],
            default: "",
            example: "{ import: \"a.>\", export: \"b.>\" }",
            reload: RECONNECTS,
            about: "Limits interest by subject: `import` for this server's subscriptions that others learn of, `export` for theirs that it serves.",
            read: |_, value, c, f| {
                if let Some(permissions) = permissions(value, f) {
                    read::set_permissions(permissions, value, c, f);
                }
            },
        },
        Key {
            names: &["pool_size"],
            default: "3",
            example: "5",
            reload: RECONNECTS,
            about: "Routes to each other server, shared by the accounts; -1 uses a single route for everything.",
            read: |_, value, c, f| match f.integer(value) {
                Some(0) | None => {}
                // A negative size disables pooling.
                Some(n) => c.pool_size = usize::try_from(n).unwrap_or(0),
            },
        },
        Key {
            names: &["accounts"],
            default: "",
            example: "[ SHOP ]",
            reload: RECONNECTS,
            about: "Accounts with a route of their own to each other server, as the system account has.",
            read: |_, value, c, f| c.accounts = f.texts("accounts", value),
        },
        Key {
            names: &["compression"],
            default: "accept",
            example: "s2_fast",
            reload: RECONNECTS,
            about: "Compression of routes: `off`, `accept` (as the other server wants), `s2_fast`, `s2_better`, `s2_best`, `s2_uncompressed`, or `s2_auto`, which compresses harder as the round trip time grows.",
            read: |_, value, c, f| (c.compression, c.rtt_thresholds) = compression(value, "s2_fast", f),
        },
        Key {
            names: &["ping_interval"],
            default: "\"30s\"",
            example: "\"10s\"",
            reload: NEW_ROUTES,
            about: "Time between pings on a route; at most 30 s. Without it, a shorter top-level `ping_interval` applies.",
            read: |key, value, c, f| c.ping_interval_ns = read::ping_interval(key, value, f),
        },
        Key {
            names: &["ping_max"],
            default: "",
            example: "5",
            reload: NEW_ROUTES,
            about: "Unanswered pings before a route is closed; the top-level `ping_max` without it.",
            read: |_, value, c, f| c.ping_max = crate::topology::link::ping_max(value, f),
        },
        Key {
            names: &["write_deadline"],
            default: "",
            example: "\"5s\"",
            reload: Reload::Live,
            about: "Closes a new route that stalls for so long: see [stalled links](limits.md#stalled-links).",
            read: |key, value, c, f| c.write_deadline_ns = f.duration(key, value).filter(|ns| *ns > 0),
        },
        Key {
            names: &["write_timeout"],
            default: "",
            example: "retry",
            reload: Reload::Live,
            about: "`retry` restarts the deadline whenever the other server takes something; `close` does not.",
            read: |_, value, c, f| c.write_retry = write_timeout(value, f),
        },
    ],
};
