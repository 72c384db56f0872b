//! Checks that need the system account: one server, and the meta group.

use anyhow::{Context as _, bail};
use natterjack_jsapi::GoTime;
use natterjack_jsapi::cluster::PeerInfo;
use serde_json::{Value, json};

use super::outcome::Outcome;
use super::{number, seconds, threshold};
use crate::input::values::to_f64;
use crate::server::jsz;
use crate::server::report::gather_endpoint;
use crate::server::system::{empty_body, request_one};
use crate::session::Session;
use crate::view::human;
use crate::view::human::plural;

pub(super) async fn server(session: &Session, outcome: &mut Outcome) -> anyhow::Result<()> {
    let args = &session.args;
    let response = request_one(session, args.require("name")?, "VARZ", empty_body())
        .await
        .context("varz failed")?;
    let varz = &response["data"];
    for (flag, condition, what) in [
        (
            "js-required",
            varz["jetstream"]["config"].is_object(),
            "JetStream",
        ),
        ("tls-required", varz["tls_required"] == true, "TLS"),
        ("auth-required", varz["auth_required"] == true, "Authentication"),
    ] {
        match (args.is_on(flag), condition) {
            (false, _) => {}
            (true, true) => outcome.ok(format!("{what} required")),
            (true, false) => outcome.critical(format!("{what} not required")),
        }
    }
    uptime(session, outcome, varz)?;
    certificates(session, outcome, varz)?;
    for (name, flag, unit, help) in [
        ("cpu", "cpu", "%", "NATS Server CPU usage in percentage"),
        ("mem", "mem", "", "NATS Server memory usage in bytes"),
        ("connections", "conn", "", "Active connections"),
        ("subscriptions", "subs", "", "Active subscriptions"),
    ] {
        let value = number(&varz[name]);
        let warning = threshold(session, &format!("{flag}-warn"))?;
        let critical = threshold(session, &format!("{flag}-critical"))?;
        outcome.add_metric(name, value, warning, critical, unit, help);
        let text = format!("{name} {value:.2}");
        if warning == 0.0 && critical == 0.0 {
            continue;
        }
        if critical >= warning {
            outcome.check_thresholds(value, warning, critical, text);
        } else if matches!(flag, "conn" | "subs") {
            check_lower_bounds(outcome, value, warning, critical, text);
        } else {
            outcome.critical(format!("{name} invalid thresholds"));
        }
    }
    Ok(())
}

/// Checks a value against thresholds that are lower bounds.
fn check_lower_bounds(outcome: &mut Outcome, value: f64, warning: f64, critical: f64, text: String) {
    match value {
        actual if actual <= critical => outcome.critical(text),
        actual if actual <= warning => outcome.warn(text),
        _ => outcome.ok(text),
    }
}

fn uptime(session: &Session, outcome: &mut Outcome, varz: &Value) -> anyhow::Result<()> {
    let time = |name: &str| GoTime::parse(varz[name].as_str().unwrap_or_default()).unwrap_or_default();
    let up = human::since(time("start"), time("now"));
    let value = to_f64(up.as_u64()) / 1e9;
    let warning = seconds(session, "uptime-warn")?;
    let critical = seconds(session, "uptime-critical")?;
    let help = "NATS Server uptime in seconds";
    outcome.add_metric("uptime", value, warning, critical, "s", help);
    if (warning, critical) != (0.0, 0.0) {
        let text = format!("Up {}", human::duration(up));
        check_lower_bounds(outcome, value, warning, critical, text);
    }
    Ok(())
}

fn certificates(session: &Session, outcome: &mut Outcome, varz: &Value) -> anyhow::Result<()> {
    let (warning, critical) = (
        seconds(session, "tls-cert-warn")?,
        seconds(session, "tls-cert-crit")?,
    );
    if warning == 0.0 && critical == 0.0 {
        return Ok(());
    }
    let now = GoTime::parse(varz["now"].as_str().unwrap_or_default()).unwrap_or_default();
    let mut found = false;
    for (what, listener) in [
        ("server", varz),
        ("cluster", &varz["cluster"]),
        ("gateway", &varz["gateway"]),
        ("leafnode", &varz["leaf"]),
        ("mqtt", &varz["mqtt"]),
        ("websocket", &varz["websocket"]),
    ] {
        let expires =
            GoTime::parse(listener["tls_cert_not_after"].as_str().unwrap_or_default()).unwrap_or_default();
        if expires.is_zero() {
            continue;
        }
        found = true;
        let left = to_f64(u64::try_from(expires.0 - now.0).unwrap_or(0)) / 1e9;
        let text = format!("{what} TLS certificate expires at {expires}");
        match left {
            remaining if remaining <= critical => outcome.critical(text),
            remaining if remaining <= warning => outcome.warn(text),
            _ => outcome.ok(text),
        }
    }
    if !found {
        bail!("certificate thresholds are set, but the server has no certificates");
    }
    Ok(())
}

pub(super) async fn meta(session: &Session, outcome: &mut Outcome) -> anyhow::Result<()> {
    let responses = gather_endpoint(session, "JSZ", &json!({"leader_only": true}))
        .await
        .context("JSZ API request failed")?;
    let group = jsz::meta_group(&responses[0]["data"]).context("no cluster information")?;
    let (leader, replicas) = (group.leader, group.replicas);
    if leader.is_empty() {
        bail!("No leader");
    }
    let peers = to_f64(replicas.len() as u64 + 1);
    let expected = threshold(session, "expect")?;
    outcome.add_metric("peers", peers, expected, expected, "", "Configured RAFT peers");
    if expected > 0.0 && (peers - expected).abs() > 0.5 {
        outcome.critical(format!("{} of expected {expected}", plural(peers, "peer")));
    }
    let (lag, seen) = (
        threshold(session, "lag-critical")?,
        seconds(session, "seen-critical")?,
    );
    let count =
        |condition: &dyn Fn(&PeerInfo) -> bool| replicas.iter().filter(|peer| condition(peer)).count();
    let offline = count(&|peer| peer.offline);
    let outdated = count(&|peer| !peer.current);
    let inactive = count(&|peer| seen > 0.0 && to_f64(peer.active.as_u64()) / 1e9 > seen);
    let lagged = count(&|peer| lag > 0.0 && to_f64(peer.lag) > lag);
    for (name, count, what, help) in [
        ("peer_offline", offline, "offline", "Offline RAFT peers"),
        (
            "peer_not_current",
            outdated,
            "not current",
            "RAFT peers that are not current",
        ),
        ("peer_inactive", inactive, "inactive", "Inactive RAFT peers"),
        ("peer_lagged", lagged, "lagged", "Lagged RAFT peers"),
    ] {
        outcome.add_metric(name, to_f64(count as u64), 0.0, 0.0, "", help);
        if count > 0 {
            outcome.critical(format!("{count} {what}"));
        }
    }
    if outcome.criticals.is_empty() {
        outcome.ok(format!("{} led by {leader}", plural(peers, "peer")));
    }
    Ok(())
}
