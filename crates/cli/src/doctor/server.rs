//! Checks of the connection, and hints about the account and the servers.

use std::net::IpAddr;
use std::time::Duration;

use serde_json::Value;

use super::remedy::{Inspect, Remedy};
use super::snapshot::{JetStream, Snapshot, Source};
use super::{Check, Finding, Level, cause_if};
use crate::connect::without_password;
use crate::server::report::percent;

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
        name: "CPU usage",
        level: Level::Hint,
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
