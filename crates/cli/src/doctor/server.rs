//! Checks of the connection, the account and the server.

use std::time::Duration;

use serde_json::Value;

use super::{Check, Finding, Snapshot, finding};
use crate::connect::without_password;
use crate::input::values::truncate;
use crate::server::report::percent;

/// Usage of a limit, in percent, at which it is reported.
const USAGE_WARNING_PERCENT: i64 = 80;

fn finding_if(condition: bool, found: impl FnOnce() -> Finding) -> Vec<Finding> {
    condition.then(found).into_iter().collect()
}

fn is_local(snapshot: &Snapshot) -> bool {
    ["127.", "localhost", "[::1]"]
        .iter()
        .any(|host| snapshot.url.contains(host))
        || snapshot.url.is_empty()
}

/// Checks the usage of an account limit.
fn check_limit(snapshot: &Snapshot, what: &str, used: u64, limit: i64, fix: &str) -> Vec<Finding> {
    let share = percent(used, u64::try_from(limit).unwrap_or(0));
    let account = &snapshot.account;
    finding_if(account.is_some() && share >= USAGE_WARNING_PERCENT, || {
        finding(
            "the account",
            format!("{share}% of its limit on {what} is used; at 100%, publishes or create requests fail"),
            fix,
        )
    })
}

fn check_varz(snapshot: &Snapshot, is_bad: impl Fn(&Value) -> bool, cause: &str, fix: &str) -> Vec<Finding> {
    let varz = snapshot.varz.iter().filter(|varz| is_bad(varz));
    varz.map(|varz| finding(varz["server_name"].as_str().unwrap_or("the server"), cause, fix))
        .collect()
}

fn number(value: &Value) -> i64 {
    value
        .as_i64()
        .unwrap_or_else(|| truncate(value.as_f64().unwrap_or(0.0)))
}

pub(super) const CHECKS: &[Check] = &[
    ("distance to the server", |f| {
        finding_if(f.rtt > Duration::from_millis(100), || {
            let cause = format!(
                "a round trip takes {:?}; requests and acknowledgements wait that long",
                f.rtt
            );
            finding(
                without_password(&f.url),
                cause,
                "natterjack rtt --server nats://NEARER:4222",
            )
        })
    }),
    ("encryption", |f| {
        finding_if(
            !is_local(f) && !f.info.tls_required && !f.info.tls_available,
            || {
                let cause = "messages cross the network in plain text: the server has no certificate";
                finding(
                    without_password(&f.url),
                    cause,
                    "natterjack-server -c server.conf   # with a tls block",
                )
            },
        )
    }),
    ("passwords in plain text", |f| {
        let is_plain = !f.info.tls_required && !f.url.starts_with("tls://") && !f.url.starts_with("wss://");
        finding_if(f.has_password && !is_local(f) && is_plain, || {
            let cause = "the password is sent without encryption";
            finding(
                without_password(&f.url),
                cause,
                "natterjack auth nkey gen user   # keys are never sent",
            )
        })
    }),
    ("server about to stop", |f| {
        finding_if(f.info.ldm, || {
            let cause = "the server is in lame duck mode and closes its connections";
            finding(
                &f.info.server_name,
                cause,
                "natterjack context edit NAME   # with another server",
            )
        })
    }),
    ("headers", |f| {
        finding_if(!f.info.headers, || {
            let cause = "the server does not support headers; message IDs, expectations and TTLs do not work";
            finding(
                &f.info.server_name,
                cause,
                "natterjack-server -c server.conf   # without no_header_support",
            )
        })
    }),
    ("largest message", |f| {
        finding_if(f.info.max_payload > 8 * 1024 * 1024, || {
            let cause = format!(
                "max_payload is {} bytes; a large message delays all others on its connection",
                f.info.max_payload
            );
            finding(
                &f.info.server_name,
                cause,
                "natterjack object put BUCKET FILE   # splits files into chunks",
            )
        })
    }),
    ("JetStream", |f| {
        finding_if(f.account.is_none() && !f.info.acc_is_sys, || {
            let cause = "JetStream does not respond: it is off, or not enabled for this account";
            finding(
                "the account",
                cause,
                "natterjack-server -js   # or jetstream: enabled in the account",
            )
        })
    }),
    ("storage limit", |f| {
        let (used, max) = f
            .account
            .as_ref()
            .map_or((0, 0), |a| (a.storage, a.limits.max_storage));
        check_limit(
            f,
            "storage",
            used,
            max,
            "natterjack stream report   # the largest streams come last",
        )
    }),
    ("memory limit", |f| {
        let (used, max) = f
            .account
            .as_ref()
            .map_or((0, 0), |a| (a.memory, a.limits.max_memory));
        check_limit(f, "memory", used, max, "natterjack stream report --storage")
    }),
    ("limit on streams", |f| {
        let (used, max) = f
            .account
            .as_ref()
            .map_or((0, 0), |a| (a.streams, a.limits.max_streams));
        check_limit(f, "streams", used, max, "natterjack stream find --empty")
    }),
    ("limit on consumers", |f| {
        let (used, max) = f
            .account
            .as_ref()
            .map_or((0, 0), |a| (a.consumers, a.limits.max_consumers));
        check_limit(
            f,
            "consumers",
            used,
            max,
            "natterjack consumer find STREAM --idle 30d",
        )
    }),
    ("refused API requests", |f| {
        let (errors, total) = f.account.as_ref().map_or((0, 0), |a| (a.api.errors, a.api.total));
        finding_if(total > 100 && percent(errors, total) >= 20, || {
            let cause = format!(
                "{errors} of {total} API requests failed: a client may be requesting something that does not exist"
            );
            finding(
                "the account",
                cause,
                "natterjack events --js-advisory --filter error",
            )
        })
    }),
    ("health of the server", |f| {
        let health = f.health.iter().filter(|health| health["status"] != "ok");
        let cause = |health: &Value| {
            health["error"]
                .as_str()
                .unwrap_or("the server reports that it is unhealthy")
                .to_owned()
        };
        health
            .map(|health| {
                finding(
                    &f.info.server_name,
                    cause(health),
                    "natterjack server report health",
                )
            })
            .collect()
    }),
    ("slow consumers", |f| {
        let cause = "clients could not keep up, and were disconnected or lost messages";
        check_varz(
            f,
            |varz| number(&varz["slow_consumers"]) > 0,
            cause,
            "natterjack server report connections --state closed --closed-reason slow",
        )
    }),
    ("processor", |f| {
        let is_busy = |varz: &Value| number(&varz["cpu"]) > 90 * number(&varz["cores"]).max(1);
        check_varz(
            f,
            is_busy,
            "CPU usage is above 90%",
            "natterjack server report connections --sort in-msgs",
        )
    }),
    ("authentication", |f| {
        let is_open = |varz: &Value| varz["auth_required"] != true && !is_local(f);
        check_varz(
            f,
            is_open,
            "the server does not require authentication",
            "natterjack server passwd   # for a user in server.conf",
        )
    }),
];
