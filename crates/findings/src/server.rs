//! The rules for one server.

use natterjack_jsapi::{GoTime, Nanos};
use natterjack_text::plural;
use serde_json::Value;

use crate::capacity::{self, shortage};
use crate::{Problem, collect, rules, since};

const DAY: Nanos = Nanos::from_secs(86_400);
/// How long before its expiry a certificate is reported. Let's Encrypt and cert-manager renew one of 90 days much earlier.
const EXPIRY_WARNING: Nanos = Nanos::from_secs(14 * 86_400);
/// How long a finding remains after a client was closed for being slow.
const CLOSED_REPORTED_FOR: Nanos = Nanos::from_secs(3600);

#[derive(Debug)]
pub struct Facts<'a> {
    pub varz: &'a Value,
    /// The error of `/healthz`, if it fails.
    pub health_error: Option<&'a str>,
    /// The response of `/slowz`; null if it is unavailable.
    pub slowz: &'a Value,
    pub now: GoTime,
}

/// The listeners in `/varz` that have a certificate, each with its expiry.
pub fn certificates(varz: &Value) -> Vec<(&'static str, GoTime)> {
    let blocks = ["cluster", "gateway", "leaf", "mqtt", "websocket"].map(|name| (name, &varz[name]));
    let expiry = |(name, block): (&'static str, &Value)| {
        let end = GoTime::parse(block["tls_cert_not_after"].as_str()?).ok()?;
        (!end.is_zero()).then_some((name, end))
    };
    [("client", varz)]
        .into_iter()
        .chain(blocks)
        .filter_map(expiry)
        .collect()
}

fn expiring(facts: &Facts<'_>) -> Option<String> {
    let describe = |(listener, end): (&str, GoTime)| {
        let left = end.0.saturating_sub(facts.now.0);
        let when = match left / DAY.0 {
            _ if left >= EXPIRY_WARNING.0 => return None,
            _ if left < 0 => "has expired".to_owned(),
            0 => "expires within a day".to_owned(),
            days => format!("expires in {}", plural(days.unsigned_abs(), "day")),
        };
        Some(format!("the certificate of its {listener} port {when} ({end})"))
    };
    let parts: Vec<String> = certificates(facts.varz)
        .into_iter()
        .filter_map(describe)
        .collect();
    (!parts.is_empty()).then(|| parts.join("; "))
}

fn slow_clients(facts: &Facts<'_>) -> Option<String> {
    if facts.varz["natterjack"].is_null() {
        // nats-server has no `/slowz`, only a count of slow consumers.
        let count = facts.varz["slow_consumers"].as_u64().filter(|count| *count > 0)?;
        return Some(format!(
            "since it started, {} could not keep up",
            plural(count, "client")
        ));
    }
    let list = |name| facts.slowz[name].as_array().into_iter().flatten();
    let is_recent = |client: &&Value| {
        let stop = GoTime::parse(client["stop"].as_str().unwrap_or_default());
        stop.is_ok_and(|stop| since(stop, facts.now) < CLOSED_REPORTED_FOR)
    };
    let name = |client: &Value| match client["name"].as_str() {
        None | Some("") => format!("connection {}", client["cid"]),
        Some(name) => format!("client {name:?}"),
    };
    let slow = list("clients").map(|client| format!("{} does not read its messages in time", name(client)));
    let closed = list("closed_clients").filter(is_recent);
    let mut all = slow.chain(closed.map(|client| format!("{} was closed for being slow", name(client))));
    let first = all.next()?;
    Some(match all.count() {
        0 => first,
        others => format!("{first}, like {}", plural(others as u64, "other")),
    })
}

pub fn examine(facts: &Facts<'_>) -> Vec<Problem> {
    let usages = capacity::of_server(facts.varz);
    let (connections, storage): (Vec<_>, Vec<_>) =
        usages.iter().partition(|usage| usage.resource == "connections");
    collect([
        (rules::SERVER_UNHEALTHY, facts.health_error.map(str::to_owned)),
        (rules::SERVER_STORAGE, shortage(storage)),
        (rules::SERVER_CONNECTIONS, shortage(connections)),
        (rules::CERTIFICATE_EXPIRY, expiring(facts)),
        (rules::SLOW_CLIENTS, slow_clients(facts)),
    ])
}
