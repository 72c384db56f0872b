//! Keys at the top level of the file.

mod log;

use natterjack_conf::Kind;
use natterjack_jsapi::Nanos;

use super::{Key, Reload, Section, change_line, positive, set, value_line};
use crate::loader::walk::listen;
use crate::options::Options;
use crate::reload::go_duration;
use crate::sections::{accounts, authorization, jetstream, mappings};

/// The top level, block by block as the reference shows it.
pub(crate) static SECTIONS: [Section<Options>; 5] = [
    Section {
        title: "Clients",
        place: "",
        about: "",
        keys: CLIENTS,
    },
    Section {
        title: "Limits of clients",
        place: "",
        about: "",
        keys: LIMITS,
    },
    Section {
        title: "Log and monitoring",
        place: "",
        about: "",
        keys: log::KEYS,
    },
    Section {
        title: "The server itself",
        place: "",
        about: "",
        keys: IDENTITY,
    },
    Section {
        title: "Users, accounts and JetStream",
        place: "",
        about: "Each block has a table of its own below.",
        keys: BLOCKS,
    },
];

/// Formats an optional path for a reload log line.
pub(super) fn file(path: &Option<String>) -> &str {
    path.as_deref().unwrap_or_default()
}

const CLIENTS: &[Key<Options>] = &[
    Key {
        names: &["server_name"],
        default: "",
        example: "north",
        reload: Reload::Restart("ServerName", |o| o.server_name.clone()),
        about: "Name of the server; its id by default.",
        read: |_, value, o, f| match f.text(value) {
            Some(name) if name.contains(' ') => f.error(value, "server name cannot contain spaces"),
            name => set(&mut o.server_name, name),
        },
    },
    Key {
        names: &["host", "net"],
        default: "0.0.0.0",
        example: "127.0.0.1",
        reload: Reload::Restart("Host", |o| o.host.clone()),
        about: "Address to listen on for clients.",
        read: |_, value, o, f| set(&mut o.host, f.text(value)),
    },
    Key {
        names: &["port"],
        default: "4222",
        example: "5222",
        reload: Reload::Restart("Port", |o| o.port.to_string()),
        about: "Port for clients; -1 picks a free one.",
        read: |_, value, o, f| set(&mut o.port, f.port(value)),
    },
    Key {
        names: &["listen"],
        default: "\"0.0.0.0:4222\"",
        example: "\"127.0.0.1:5222\"",
        reload: Reload::Custom("restart"),
        about: "`host` and `port` in one.",
        read: |_, value, o, f| match listen(value) {
            Ok((host, port)) => {
                if !host.is_empty() {
                    o.host = host;
                }
                o.port = port;
            }
            Err(text) => f.error(value, text),
        },
    },
    Key {
        names: &["client_advertise"],
        default: "",
        example: "\"nats.example.com:4222\"",
        reload: Reload::Logged(|a, b| {
            let changed = a.client_advertise != b.client_advertise;
            changed.then(|| format!("Reload: client_advertise = {}", b.client_advertise))
        }),
        about: "Address to advertise to clients, if they cannot reach the listen address.",
        read: |_, value, o, f| set(&mut o.client_advertise, f.text(value)),
    },
    Key {
        names: &["proxy_protocol"],
        default: "false",
        example: "true",
        reload: Reload::Restart("ProxyProtocol", |o| o.proxy_protocol.to_string()),
        about: "Reads each client's address from a PROXY protocol header.",
        read: |_, value, o, f| set(&mut o.proxy_protocol, f.flag(value)),
    },
    Key {
        names: &["no_header_support"],
        default: "false",
        example: "true",
        reload: Reload::Restart("NoHeaderSupport", |o| o.no_header_support.to_string()),
        about: "Disables message headers.",
        read: |_, value, o, f| set(&mut o.no_header_support, f.flag(value)),
    },
    Key {
        names: &["disable_sublist_cache", "no_sublist_cache"],
        default: "false",
        example: "true",
        reload: Reload::Restart("NoSublistCache", |o| o.no_sublist_cache.to_string()),
        about: "Disables the cache of subscription matches.",
        read: |_, value, o, f| set(&mut o.no_sublist_cache, f.flag(value)),
    },
    Key {
        names: &["no_fast_producer_stall"],
        default: "false",
        example: "true",
        reload: Reload::Logged(|a, b| {
            let not = if b.no_fast_producer_stall { "not " } else { "" };
            let changed = a.no_fast_producer_stall != b.no_fast_producer_stall;
            change_line(&format!("fast producers will {not}be stalled"), changed)
        }),
        about: "Never stalls a publisher for a slow subscriber.",
        read: |_, value, o, f| set(&mut o.no_fast_producer_stall, f.flag(value)),
    },
];

const LIMITS: &[Key<Options>] = &[
    Key {
        names: &["max_connections", "max_conn"],
        default: "65536",
        example: "100",
        reload: Reload::Logged(|a, b| {
            let max = |o: &Options| i128::from(o.limits.max_connections);
            let reported = |o| if max(o) == 0 { -1 } else { max(o) };
            value_line("max_connections", &reported(a), &reported(b))
        }),
        about: "Maximum client connections; 0 and -1 admit none.",
        // `Logins::refuses_clients` distinguishes a configured 0 from the 0 that means unlimited in `Options`.
        read: |_, value, o, f| {
            let max = f.integer(value).map(|n| u64::try_from(n).unwrap_or(0));
            set(&mut o.limits.max_connections, max);
        },
    },
    Key {
        names: &["max_subscriptions", "max_subs"],
        default: "0",
        example: "1000",
        reload: Reload::Restart("MaxSubs", |o| o.limits.max_subscriptions.to_string()),
        about: "Maximum subscriptions per connection; 0 is no limit.",
        read: |_, value, o, f| set(&mut o.limits.max_subscriptions, f.count(value)),
    },
    Key {
        names: &["max_sub_tokens", "max_subscription_tokens"],
        default: "0",
        example: "16",
        reload: Reload::Restart("MaxSubTokens", |o| o.limits.max_subscription_tokens.to_string()),
        about: "Maximum tokens in a subscription's subject, up to 255; 0 is no limit.",
        read: |key, value, o, f| match f.integer(value) {
            Some(n @ 0..=255) => o.limits.max_subscription_tokens = usize::try_from(n).unwrap_or(0),
            Some(n) if n < 0 => f.error(value, format!("{key} value can not be negative")),
            Some(_) => f.error(value, format!("{key} value is too big")),
            None => {}
        },
    },
    Key {
        names: &["max_control_line"],
        default: "4KB",
        example: "1KB",
        reload: Reload::Logged(|a, b| {
            let (a, b) = (&a.limits, &b.limits);
            value_line(
                "max_control_line",
                &a.max_control_line_bytes,
                &b.max_control_line_bytes,
            )
        }),
        about: "Maximum length of a protocol line, with its subjects and queue group.",
        read: |_, value, o, f| match f.integer(value) {
            Some(n) if n > i64::from(i32::MAX) => f.error(value, "max_control_line value is too big"),
            Some(n) => set(
                &mut o.limits.max_control_line_bytes,
                positive(usize::try_from(n).ok()),
            ),
            None => {}
        },
    },
    Key {
        names: &["max_payload"],
        default: "1MB",
        example: "8MB",
        reload: Reload::Logged(|a, b| {
            value_line(
                "max_payload",
                &a.limits.max_payload_bytes,
                &b.limits.max_payload_bytes,
            )
        }),
        about: "Maximum size of a message, with headers.",
        read: |_, value, o, f| match f.integer(value) {
            Some(n) if n > i64::from(i32::MAX) => f.error(value, "max_payload value is too big"),
            Some(n) => set(&mut o.limits.max_payload_bytes, positive(usize::try_from(n).ok())),
            None => {}
        },
    },
    Key {
        names: &["max_pending"],
        default: "64MB",
        example: "16MB",
        reload: Reload::Restart("MaxPending", |o| o.limits.max_pending_bytes.to_string()),
        about: "Bytes queued for a client before it is disconnected as a slow consumer.",
        read: |_, value, o, f| set(&mut o.limits.max_pending_bytes, positive(f.size(value))),
    },
    Key {
        names: &["write_deadline"],
        default: "\"10s\"",
        example: "\"2s\"",
        reload: Reload::Logged(|a, b| {
            let (a, b) = (a.limits.write_deadline_ns, b.limits.write_deadline_ns);
            value_line("write_deadline", &go_duration(a), &go_duration(b))
        }),
        about: "How long a write to a client may block.",
        read: |key, value, o, f| set(&mut o.limits.write_deadline_ns, positive(f.duration(key, value))),
    },
    Key {
        names: &["write_timeout"],
        default: "default",
        example: "retry",
        reload: Reload::Restart("WriteTimeout", |o| {
            if o.limits.write_retry { "retry" } else { "" }.to_owned()
        }),
        about: "What happens at the deadline: `close`, or `retry` as long as the client reads something.",
        read: |_, value, o, f| {
            o.limits.write_retry = crate::topology::link::write_timeout(value, f) == Some(true)
        },
    },
    Key {
        names: &["ping_interval"],
        default: "\"2m\"",
        example: "\"20s\"",
        reload: Reload::Logged(|a, b| {
            let (a, b) = (a.limits.ping_interval_ns, b.limits.ping_interval_ns);
            value_line("ping_interval", &go_duration(a), &go_duration(b))
        }),
        about: "Idle time after which a client is pinged.",
        read: |key, value, o, f| set(&mut o.limits.ping_interval_ns, positive(f.duration(key, value))),
    },
    Key {
        names: &["ping_max"],
        default: "2",
        example: "5",
        reload: Reload::Logged(|a, b| value_line("ping_max", &a.limits.ping_max, &b.limits.ping_max)),
        about: "Unanswered pings before a client is disconnected.",
        read: |_, value, o, f| {
            let max = positive(f.count(value)).and_then(|n| u32::try_from(n).ok());
            set(&mut o.limits.ping_max, max);
        },
    },
    Key {
        names: &["max_closed_clients"],
        default: "10000",
        example: "100",
        reload: Reload::Restart("MaxClosedClients", |o| o.limits.max_closed_clients.to_string()),
        about: "Closed connections that `/connz?state=closed` remembers.",
        read: |_, value, o, f| set(&mut o.limits.max_closed_clients, positive(f.size(value))),
    },
    Key {
        names: &["pre_auth_max_bytes"],
        default: "16KB",
        example: "4KB",
        reload: Reload::Logged(|a, b| {
            let (a, b) = (&a.limits, &b.limits);
            value_line("pre_auth_max_bytes", &a.pre_auth_bytes_max, &b.pre_auth_bytes_max)
        }),
        about: "Natterjack only: bytes that a client may send before its login.",
        read: |key, value, o, f| {
            set(
                &mut o.limits.pre_auth_bytes_max,
                f.own_size(key, value).and_then(|n| n.try_into().ok()),
            )
        },
    },
    Key {
        names: &["pre_auth_max_connections"],
        default: "0",
        example: "1000",
        reload: Reload::Logged(|a, b| {
            let (a, b) = (&a.limits, &b.limits);
            value_line(
                "pre_auth_max_connections",
                &a.pre_auth_connections_max,
                &b.pre_auth_connections_max,
            )
        }),
        about: "Natterjack only: maximum connections that have not logged in; 0 is no limit.",
        read: |_, value, o, f| set(&mut o.limits.pre_auth_connections_max, f.count(value)),
    },
    Key {
        names: &["pre_auth_max_connections_per_ip"],
        default: "0",
        example: "10",
        reload: Reload::Logged(|a, b| {
            let max = |o: &Options| o.limits.pre_auth_connections_per_address_max;
            value_line("pre_auth_max_connections_per_ip", &max(a), &max(b))
        }),
        about: "Natterjack only: the same limit per IP address.",
        read: |_, value, o, f| set(&mut o.limits.pre_auth_connections_per_address_max, f.count(value)),
    },
];

const IDENTITY: &[Key<Options>] = &[
    Key {
        names: &["pid_file", "pidfile"],
        default: "",
        example: "\"/run/nats.pid\"",
        reload: Reload::Logged(|a, b| value_line("pid_file", &file(&a.pid_file), &file(&b.pid_file))),
        about: "File for the process id.",
        read: |_, value, o, f| o.pid_file = f.text(value).filter(|path| !path.is_empty()),
    },
    Key {
        names: &["ports_file_dir"],
        default: "",
        example: "\"/run\"",
        reload: Reload::Logged(|a, b| {
            value_line(
                "ports_file_dir",
                &file(&a.ports_file_dir),
                &file(&b.ports_file_dir),
            )
        }),
        about: "Folder for a file that lists the ports in use.",
        read: |_, value, o, f| o.ports_file_dir = f.text(value).filter(|path| !path.is_empty()),
    },
    Key {
        names: &["lame_duck_duration"],
        default: "\"2m\"",
        example: "\"30s\"",
        reload: Reload::Restart("LameDuckDuration", |o| {
            go_duration(o.limits.lame_duck_duration_ns).to_string()
        }),
        about: "Time over which lame duck mode closes its clients, at least 30 seconds.",
        read: |key, value, o, f| match f.go_duration(key, value) {
            Some(duration) if duration.0 < 30_000_000_000 => f.error(
                value,
                format!("invalid lame_duck_duration of {duration}, minimum is 30 seconds"),
            ),
            other => set(&mut o.limits.lame_duck_duration_ns, other.map(Nanos::as_u64)),
        },
    },
    Key {
        names: &["lame_duck_grace_period"],
        default: "\"10s\"",
        example: "\"5s\"",
        reload: Reload::Restart("LameDuckGracePeriod", |o| {
            go_duration(o.limits.lame_duck_grace_ns).to_string()
        }),
        about: "Time before lame duck mode disconnects the first client.",
        read: |key, value, o, f| match f.go_duration(key, value) {
            Some(ns) if ns.0 < 0 => f.error(value, "invalid lame_duck_grace_period, needs to be positive"),
            other => set(&mut o.limits.lame_duck_grace_ns, other.map(Nanos::as_u64)),
        },
    },
    Key {
        names: &["server_tags"],
        default: "",
        example: "[\"region:north\"]",
        reload: Reload::Logged(|a, b| change_line("tags", a.tags != b.tags)),
        about: "Tags for stream placement, and for selecting servers in system requests.",
        read: |_, value, o, f| match &value.kind {
            Kind::List(items) if items.iter().any(|item| item.as_text().is_none()) => f.error(
                value,
                "error parsing tags: unsupported type *conf.token where string is expected",
            ),
            _ => {
                o.tags.clear();
                for tag in f.texts("tags", value) {
                    let tag = tag.trim().to_lowercase();
                    if !tag.is_empty() && !o.tags.contains(&tag) {
                        o.tags.push(tag);
                    }
                }
            }
        },
    },
    Key {
        names: &["server_metadata"],
        default: "",
        example: "{ rack: \"7\" }",
        reload: Reload::Logged(|a, b| change_line("metadata", a.metadata != b.metadata)),
        about: "Key-value pairs that the server reports about itself.",
        read: |_, value, o, f| {
            for (name, value) in f.entries("metadata", value) {
                if let Some(text) = f.text(value) {
                    o.metadata.insert(name.clone(), text);
                }
            }
        },
    },
    Key {
        names: &["feature_flags"],
        default: "",
        example: "{ js_ack_fc_v2: true }",
        reload: Reload::Restart("FeatureFlags", |o| {
            let flags = o.feature_flags.iter();
            let flags: Vec<String> = flags.map(|(name, on)| format!("{name}:{on}")).collect();
            format!("map[{}]", flags.join(" "))
        }),
        about: "Switches for upcoming default behaviour; `/varz` lists them.",
        read: |_, value, o, f| {
            for (name, value) in f.entries("feature flags", value) {
                match value.kind {
                    Kind::Bool(on) => drop(o.feature_flags.insert(name.clone(), on)),
                    _ => {
                        let kind = value.go_type();
                        let text = format!("error parsing feature flag {name:?}: expected bool, got {kind}");
                        f.error(value, text);
                    }
                }
            }
        },
    },
];

const BLOCKS: &[Key<Options>] = &[
    Key {
        names: &["authorization"],
        default: "",
        example: "{ user: shop, password: s3cret }",
        reload: Reload::Live,
        about: "Who may connect, if there are no accounts: see [authorization](#authorization).",
        read: |_, value, o, f| authorization::read(value, &mut o.authorization, f),
    },
    Key {
        names: &["accounts"],
        default: "",
        example: "{ A { users: [ { user: shop, password: s3cret } ] } }",
        reload: Reload::Live,
        about: "Accounts by name, each with its own subjects, users and streams: see [accounts](#accounts).",
        read: |_, value, o, f| accounts::read(value, &mut o.accounts, f),
    },
    Key {
        names: &["no_auth_user"],
        default: "\"\"",
        example: "a",
        reload: Reload::Live,
        about: "User for clients that send no credentials.",
        read: |_, value, o, f| o.no_auth_user = f.name(value),
    },
    Key {
        names: &["system_account", "system"],
        default: "\"\"",
        example: "SYS",
        reload: Reload::Restart("SystemAccount", |o| o.system_account.clone()),
        about: "Account for the server's events and administration; `$SYS` by default.",
        read: |_, value, o, f| match value.as_text() {
            Some(name) => name.clone_into(&mut o.system_account),
            None => f.error(value, "system account name must be a string"),
        },
    },
    Key {
        names: &["no_system_account", "no_system", "no_sys_acc"],
        default: "false",
        example: "true",
        reload: Reload::Restart("NoSystemAccount", |o| o.no_system_account.to_string()),
        about: "Disables the system account.",
        read: |_, value, o, f| set(&mut o.no_system_account, f.flag(value)),
    },
    Key {
        names: &["mappings", "maps"],
        default: "",
        example: "{ \"orders.*\": \"shop.orders.{{wildcard(1)}}\" }",
        reload: Reload::Live,
        about: "Subject mappings of the global account.",
        read: |_, value, o, f| o.mappings = mappings::read("$G", value, f),
    },
    Key {
        names: &["jetstream"],
        default: "false",
        example: "{ store_dir: \"/data\" }",
        reload: Reload::Live,
        about: "Enables JetStream: `true`, or a [block](#jetstream).",
        read: |_, value, o, f| jetstream::read(value, &mut o.jetstream, f),
    },
    Key {
        names: &["store_dir", "storedir"],
        default: "",
        example: "\"/data\"",
        reload: Reload::Custom("only if JetStream is off"),
        about: "Folder for streams, where the block `jetstream` names none.",
        read: |_, value, o, f| {
            if o.store_dir.is_some() || o.jetstream.store_dir.is_some() {
                f.error(value, jetstream::DUPLICATE_STORE_DIR);
            } else {
                o.store_dir = f.text(value).filter(|dir| !dir.is_empty());
            }
        },
    },
    Key {
        names: &["default_js_domain"],
        default: "",
        example: "{ \"$G\": hub }",
        reload: Reload::Restart("JsAccDefaultDomain", |o| {
            let domains = o.default_domains.iter();
            let domains: Vec<String> = domains.map(|(name, domain)| format!("{name}:{domain}")).collect();
            format!("map[{}]", domains.join(" "))
        }),
        about: "Default JetStream domain of each account.",
        read: |_, value, o, f| jetstream::default_domains(value, &mut o.default_domains, f),
    },
];
