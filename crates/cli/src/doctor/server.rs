//! Checks of the connection, the account and the servers.

use std::net::IpAddr;
use std::time::Duration;

use natterjack_jsapi::account::Limits;
use serde_json::Value;

use super::remedy::{Inspect, Remedy};
use super::snapshot::{JetStream, Snapshot, Source};
use super::{Check, Finding, Level, cause_if};
use crate::connect::without_password;
use crate::server::report::percent;

/// Usage of a limit, in percent, at which it is reported.
const USAGE_WARNING_PERCENT: i64 = 80;

/// Whether all of `urls` name this machine.
pub(super) fn is_local(urls: &str) -> bool {
    without_password(urls).split(',').all(|url| {
        let address = url.trim().rsplit("://").next().unwrap_or_default();
        let host = match address.strip_prefix('[') {
            Some(rest) => rest.split(']').next(),
            None => address.split([':', '/']).next(),
        };
        let host = host.unwrap_or_default();
        let is_own = |ip: IpAddr| ip.is_loopback() || ip.is_unspecified();
        host.is_empty() || host == "localhost" || host.parse().is_ok_and(is_own)
    })
}

/// Whether the connection crosses a network without TLS.
fn is_exposed(snapshot: &Snapshot) -> bool {
    let has_tls = snapshot.info.tls_required
        || ["tls://", "wss://"]
            .iter()
            .any(|tls| snapshot.url.starts_with(tls));
    !has_tls && !is_local(&snapshot.url)
}

fn for_connection(snapshot: &Snapshot, cause: Option<String>) -> Vec<Finding> {
    let finding = |cause| Finding::new(without_password(&snapshot.url), cause);
    cause.map(finding).into_iter().collect()
}

/// Returns a finding for each server for whose response `cause` returns a text.
fn for_each_server(responses: &[Value], cause: impl Fn(&Value) -> Option<String>) -> Vec<Finding> {
    let found = |response: &Value| {
        let name = response["server"]["name"].as_str().unwrap_or_default();
        Some(Finding::new(format!("server {name}"), cause(&response["data"])?))
    };
    responses.iter().filter_map(found).collect()
}

fn near_limit(what: &str, used: u64, limit: i64) -> Option<String> {
    let share = percent(used, u64::try_from(limit).unwrap_or(0));
    (share >= USAGE_WARNING_PERCENT)
        .then(|| format!("{share}% of its {what} limit is used; at 100%, publishes or create requests fail"))
}

/// Checks the limits of the account, or of each of its tiers.
fn account_limits(snapshot: &Snapshot) -> Vec<Finding> {
    let JetStream::Available(account) = &snapshot.jetstream else {
        return Vec::new();
    };
    let mut findings = Vec::new();
    let mut check = |subject: &str, limits: &Limits, [storage, memory, streams, consumers]: [u64; 4]| {
        let causes = [
            near_limit("storage", storage, limits.max_storage),
            near_limit("memory", memory, limits.max_memory),
            near_limit("stream", streams, limits.max_streams),
            near_limit("consumer", consumers, limits.max_consumers),
        ];
        findings.extend(
            causes
                .into_iter()
                .flatten()
                .map(|cause| Finding::new(subject, cause)),
        );
    };
    let usage = [
        account.storage,
        account.memory,
        account.streams,
        account.consumers,
    ];
    check("the account", &account.limits, usage);
    for (name, tier) in &account.tiers {
        let usage = [tier.storage, tier.memory, tier.streams, tier.consumers];
        check(&format!("tier {name} of the account"), &tier.limits, usage);
    }
    findings
}

fn float(value: &Value) -> f64 {
    value.as_f64().unwrap_or(0.0)
}

pub(super) const CHECKS: &[Check] = &[
    Check {
        name: "round-trip time",
        level: Level::Problem,
        source: Source::Connection,
        remedy: Remedy::inspect("Connect to a nearer server or leaf node.", Inspect::Rtt),
        find: |s| {
            let cause = || {
                format!(
                    "a round trip takes {:?}; requests and acknowledgements wait that long",
                    s.rtt
                )
            };
            for_connection(s, (s.rtt > Duration::from_millis(100)).then(cause))
        },
    },
    Check {
        name: "encryption",
        level: Level::Problem,
        source: Source::Connection,
        remedy: Remedy::manual("Add a tls block to the server's configuration."),
        find: |s| {
            let cause = "messages cross the network in plain text: the server has no certificate";
            for_connection(s, cause_if(is_exposed(s) && !s.info.tls_available, cause))
        },
    },
    Check {
        name: "passwords in plain text",
        level: Level::Problem,
        source: Source::Connection,
        remedy: Remedy::manual("Use TLS, or log in with an NKey, which is never sent."),
        find: |s| {
            for_connection(
                s,
                cause_if(
                    s.has_password && is_exposed(s),
                    "the password is sent without encryption",
                ),
            )
        },
    },
    Check {
        name: "lame duck mode",
        level: Level::Problem,
        source: Source::Connection,
        remedy: Remedy::manual("Connect to another server."),
        find: |s| {
            for_connection(
                s,
                cause_if(
                    s.info.ldm,
                    "the server is shutting down and closes its connections",
                ),
            )
        },
    },
    Check {
        name: "headers",
        level: Level::Problem,
        source: Source::Connection,
        remedy: Remedy::manual("Remove no_header_support from the server's configuration."),
        find: |s| {
            let cause = "the server does not support headers; message IDs, expectations and TTLs do not work";
            for_connection(s, cause_if(!s.info.headers, cause))
        },
    },
    Check {
        name: "maximum payload",
        level: Level::Hint,
        source: Source::Connection,
        remedy: Remedy::manual("Put large files in an object store, which splits them into chunks."),
        find: |s| {
            let cause = "max_payload is above 8 MiB; a large message delays all others on its connection";
            for_connection(s, cause_if(s.info.max_payload > 8 * 1024 * 1024, cause))
        },
    },
    Check {
        name: "account limits",
        level: Level::Problem,
        source: Source::Account,
        remedy: Remedy::inspect(
            "Raise the account's limit, or find out what uses it.",
            Inspect::Account,
        ),
        find: account_limits,
    },
    Check {
        name: "failed API requests",
        level: Level::Hint,
        source: Source::Account,
        remedy: Remedy::inspect(
            "A client may be asking for something that does not exist. JetStream's advisories show the requests.",
            Inspect::Account,
        ),
        find: |s| match &s.jetstream {
            JetStream::Available(a) if a.api.total > 100 && percent(a.api.errors, a.api.total) >= 20 => {
                let cause = format!("{} of {} API requests failed", a.api.errors, a.api.total);
                vec![Finding::new("the account", cause)]
            }
            _ => Vec::new(),
        },
    },
    Check {
        name: "server health",
        level: Level::Problem,
        source: Source::Servers,
        remedy: Remedy::inspect("The server's log has the details.", Inspect::Health),
        find: |s| {
            for_each_server(&s.healthz, |health| {
                cause_if(
                    health["status"] != "ok",
                    health["error"]
                        .as_str()
                        .unwrap_or("it reports that it is unhealthy"),
                )
            })
        },
    },
    Check {
        name: "server storage",
        level: Level::Problem,
        source: Source::Servers,
        remedy: Remedy::inspect(
            "Raise max_file_store or max_memory_store, or move streams to other servers.",
            Inspect::Cluster,
        ),
        find: |s| {
            for_each_server(&s.jsz, |jsz| {
                let check = |what: &str, limit: &str| {
                    near_limit(what, jsz[what].as_u64()?, jsz["config"][limit].as_i64()?)
                };
                check("storage", "max_storage").or_else(|| check("memory", "max_memory"))
            })
        },
    },
    Check {
        name: "slow consumers",
        level: Level::Problem,
        source: Source::Servers,
        remedy: Remedy::inspect(
            "Speed these clients up, or spread their load with a queue group.",
            Inspect::SlowClients,
        ),
        find: |s| {
            let cause = "since it started, clients could not keep up and were disconnected or lost messages";
            for_each_server(&s.varz, |varz| {
                cause_if(float(&varz["slow_consumers"]) > 0.0, cause)
            })
        },
    },
    Check {
        name: "CPU usage",
        level: Level::Problem,
        source: Source::Servers,
        remedy: Remedy::inspect(
            "Add cores, or move the busiest clients to other servers.",
            Inspect::BusyClients,
        ),
        find: |s| {
            for_each_server(&s.varz, |varz| {
                cause_if(
                    float(&varz["cpu"]) > 90.0 * float(&varz["cores"]).max(1.0),
                    "CPU usage is above 90%",
                )
            })
        },
    },
    Check {
        name: "authentication",
        level: Level::Problem,
        source: Source::Servers,
        remedy: Remedy::manual("Add users to the server's configuration, and remove no_auth_user."),
        find: |s| {
            for_each_server(&s.varz, |varz| {
                cause_if(
                    varz["auth_required"] != true && !is_local(&s.url),
                    "it does not require authentication",
                )
            })
        },
    },
];
