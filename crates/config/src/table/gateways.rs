//! Keys of `gateway`, down to the clusters that a server connects to.

use super::{Key, Reload, Section, positive, set};
use crate::sections::{gateways as read, tls};
use crate::topology::gateways::{Gateways, Remote};
use crate::topology::link::{ping_max, write_timeout};

/// A change takes a restart; the rule is in the server's `reload.rs`.
const RESTART: Reload<Gateways> = Reload::Custom("restart");
const REMOTE_RESTART: Reload<Remote> = Reload::Custom("restart");

/// Keys of the block.
pub(crate) static BLOCK: Section<Gateways> = Section {
    title: "gateway",
    place: "gateway { … }",
    about: "Connects clusters: see [Gateways](gateways.md).",
    keys: &[
        Key {
            names: &["name"],
            default: "",
            example: "EAST",
            reload: RESTART,
            about: "Name of this cluster, the same on all its servers.",
            read: |_, value, gateways, f| gateways.name = read::name(value, f),
        },
        Key {
            names: &["listen"],
            default: "",
            example: "\"127.0.0.1:7222\"",
            reload: RESTART,
            about: "Address and port on which the server accepts gateways.",
            read: |_, value, gateways, f| f.address(value, &mut gateways.host, &mut gateways.port),
        },
        Key {
            names: &["host", "net"],
            default: "\"0.0.0.0\"",
            example: "\"127.0.0.1\"",
            reload: RESTART,
            about: "The address alone.",
            read: |_, value, gateways, f| set(&mut gateways.host, f.text(value)),
        },
        Key {
            names: &["port"],
            default: "",
            example: "7222",
            reload: RESTART,
            about: "The port alone; -1 takes a free one.",
            read: |_, value, gateways, f| set(&mut gateways.port, f.port(value)),
        },
        Key {
            names: &["authorization"],
            default: "",
            example: "{ user: shop, password: s3cret }",
            reload: RESTART,
            about: "The user that all clusters present to each other, with `timeout`.",
            read: |_, value, gateways, f| read::login(value, gateways, f),
        },
        Key {
            names: &["tls"],
            default: "",
            example: "{ verify: true }",
            reload: Reload::Custom("certificates"),
            about: "TLS between the clusters: see [tls](#tls).",
            read: |_, value, gateways, f| gateways.tls = tls::read(value, true, f),
        },
        Key {
            names: &["advertise"],
            default: "\"\"",
            example: "\"east1.example.com:7222\"",
            reload: RESTART,
            about: "Host and port that this server advertises to other clusters.",
            read: |_, value, gateways, f| set(&mut gateways.advertise, f.text(value)),
        },
        Key {
            names: &["connect_retries"],
            default: "0",
            example: "5",
            reload: RESTART,
            about: "Retries to reach a discovered cluster. Those in `gateways` are retried forever.",
            read: |_, value, gateways, f| {
                let retries = f.count(value).and_then(|n| u32::try_from(n).ok());
                set(&mut gateways.connect_retries, retries);
            },
        },
        Key {
            names: &["connect_backoff"],
            default: "false",
            example: "true",
            reload: RESTART,
            about: "Doubles the pause between attempts each time, up to 30 s.",
            read: |_, value, gateways, f| set(&mut gateways.connect_backoff, f.flag(value)),
        },
        Key {
            names: &["reject_unknown_cluster", "reject_unknown"],
            default: "false",
            example: "true",
            reload: RESTART,
            about: "Refuses clusters that are not in `gateways`.",
            read: |_, value, gateways, f| set(&mut gateways.reject_unknown, f.flag(value)),
        },
        Key {
            names: &["ping_interval"],
            default: "",
            example: "\"10s\"",
            reload: RESTART,
            about: "Time between pings on a gateway connection; the top-level `ping_interval` without it. At most 15 s.",
            read: |key, value, gateways, f| gateways.pings.interval_ns = read::ping_interval(key, value, f),
        },
        Key {
            names: &["ping_max"],
            default: "",
            example: "5",
            reload: RESTART,
            about: "Unanswered pings before the connection is closed; the top-level `ping_max` without it.",
            read: |_, value, gateways, f| gateways.pings.max = ping_max(value, f),
        },
        Key {
            names: &["write_deadline"],
            default: "",
            example: "\"5s\"",
            reload: Reload::Live,
            about: "Closes a new gateway connection that stalls for so long: see [stalled links](limits.md#stalled-links).",
            read: |key, value, gateways, f| {
                gateways.write_policy.deadline_ns = positive(f.duration(key, value))
            },
        },
        Key {
            names: &["write_timeout"],
            default: "",
            example: "retry",
            reload: Reload::Live,
            about: "`retry` restarts the deadline whenever the other server takes something; `close` does not.",
            read: |_, value, gateways, f| gateways.write_policy.retry = write_timeout(value, f),
        },
        Key {
            names: &["gateways"],
            default: "",
            example: "[ { name: WEST, url: \"nats://west:7222\" } ]",
            reload: RESTART,
            about: "Clusters to connect to: see below. This one's own name may be among them, so that all have the same list.",
            read: |_, value, gateways, f| gateways.remotes = read::remotes(value, f),
        },
    ],
};

/// Keys of another cluster.
pub(crate) static REMOTE: Section<Remote> = Section {
    title: "gateway.gateways",
    place: "gateway { gateways: [ { … } ] }",
    about: "Other clusters.",
    keys: &[
        Key {
            names: &["name"],
            default: "",
            example: "WEST",
            reload: REMOTE_RESTART,
            about: "Name of the cluster.",
            read: |_, value, remote, f| remote.name = read::name(value, f),
        },
        Key {
            names: &["url"],
            default: "",
            example: "\"nats://user:password@west:7222\"",
            reload: REMOTE_RESTART,
            about: "URL of one of its servers; the others are discovered.",
            read: |_, value, remote, f| remote.urls = read::servers(value, f),
        },
        Key {
            names: &["urls"],
            default: "",
            example: "[ \"nats://west1:7222\", \"nats://west2:7222\" ]",
            reload: REMOTE_RESTART,
            about: "Addresses of several.",
            read: |_, value, remote, f| {
                if value.as_list().is_some() {
                    remote.urls = read::servers(value, f);
                } else {
                    f.mismatch(value, "[]interface {}");
                }
            },
        },
        Key {
            names: &["tls"],
            default: "",
            example: "{ verify: true }",
            reload: Reload::Custom("certificates"),
            about: "TLS for connections to this cluster, instead of the gateway's: see [tls](#tls).",
            read: |_, value, remote, f| remote.tls = tls::read(value, true, f),
        },
    ],
};
