//! `$SYS.REQ.USER.INFO`: tells a client its user, account and permissions.

use natterjack_auth::jwt::callout;
use natterjack_auth::{Permissions, Rule, SubjectRules};
use serde_json::{Map, Value, json};

use super::server_info;
use crate::clock;
use crate::conn::Conn;
use crate::router::lane::Lane;
use crate::router::message::Routed;
use crate::router::sub::Service;

/// Subject of the request.
pub(super) const SUBJECT: &[u8] = b"$SYS.REQ.USER.INFO";

/// Answers the request.
#[derive(Debug)]
pub(super) struct UserInfo;

impl Service for UserInfo {
    fn on_message(&self, message: &Routed<'_>, lane: &mut Lane) -> bool {
        let (Some(reply), Some(conn)) = (message.reply, message.from) else {
            return true;
        };
        let body = json!({"server": server_info(&lane.server), "data": data(conn)}).to_string();
        lane.route_response(&Routed {
            subject: reply,
            body: body.as_bytes(),
            ..Routed::default()
        });
        true
    }
}

fn data(conn: &Conn) -> Value {
    let facts = conn.facts.lock();
    let mut data = Map::new();
    data.insert("user".into(), facts.user.clone().unwrap_or_default().into());
    data.insert("account".into(), facts.account.name.to_string().into());
    data.insert("account_name".into(), facts.account.tag().into());
    let admission = facts.admission.as_ref();
    if let Some(admission) = admission.filter(|admission| !admission.name.is_empty()) {
        data.insert("user_name".into(), admission.name.clone().into());
    }
    if let Some(permissions) = facts.permissions.as_deref().and_then(as_written) {
        let mut shown = permissions_json(&permissions);
        if admission.is_some() || facts.approval.is_some() {
            for name in ["publish", "subscribe"] {
                shown.entry(name).or_insert_with(|| json!({}));
            }
        }
        data.insert("permissions".into(), shown.into());
    }
    let approved = facts.approval.as_ref().and_then(|approval| approval.expires);
    if let Some(expiry) = admission.and_then(|admission| admission.expires).or(approved) {
        let left_s = expiry.at_s.saturating_sub(clock::unix_s()).max(0);
        data.insert("expires".into(), left_s.saturating_mul(1_000_000_000).into());
    }
    data.into()
}

/// Permissions as configured, without the server's own denial of auth callout subjects. `None` if nothing else is left.
fn as_written(permissions: &Permissions) -> Option<Permissions> {
    let mut written = permissions.clone();
    let asks = |rule: &Rule| rule.subject.as_bytes() == callout::SUBJECT.as_bytes();
    written.publish.deny.retain(|rule| !asks(rule));
    (written == *permissions || written != Permissions::default()).then_some(written)
}

fn rule(rule: &Rule) -> String {
    let subject = String::from_utf8_lossy(rule.subject.as_bytes());
    match &rule.queue {
        Some(queue) => format!("{subject} {}", String::from_utf8_lossy(queue.as_bytes())),
        None => subject.into_owned(),
    }
}

fn rules_json(rules: &SubjectRules) -> Value {
    let list = |rules: &[Rule]| rules.iter().map(rule).collect::<Vec<_>>();
    let mut out = Map::new();
    if let Some(allow) = rules.allow.as_deref().filter(|a| !a.is_empty()) {
        out.insert("allow".into(), list(allow).into());
    }
    if !rules.deny.is_empty() {
        out.insert("deny".into(), list(&rules.deny).into());
    }
    out.into()
}

fn permissions_json(permissions: &Permissions) -> Map<String, Value> {
    let mut out = Map::new();
    for (name, rules) in [
        ("publish", &permissions.publish),
        ("subscribe", &permissions.subscribe),
    ] {
        if *rules != SubjectRules::default() {
            out.insert(name.into(), rules_json(rules));
        }
    }
    if let Some(answers) = permissions.responses {
        out.insert(
            "responses".into(),
            json!({"max": answers.max, "ttl": answers.expires_ns}),
        );
    }
    out
}
