//! `$SYS.REQ.USER.INFO`: returns a client's user, account and permissions.

use natterjack_auth::{Permissions, Rule, SubjectRules};
use natterjack_net::clock;
use serde_json::{Map, Value, json};

use super::server_info;
use crate::conn::Conn;
use crate::router::dispatcher::Dispatcher;
use crate::router::message::Routed;
use crate::router::sub::Service;

pub(super) const SUBJECT: &[u8] = b"$SYS.REQ.USER.INFO";

#[derive(Debug)]
pub(super) struct UserInfo;

impl Service for UserInfo {
    fn on_message(&self, message: &Routed<'_>, dispatcher: &mut Dispatcher) -> bool {
        let (Some(reply), Some(conn)) = (message.reply, message.from) else {
            return true;
        };
        let body = json!({"server": server_info(&dispatcher.broker), "data": data(conn)}).to_string();
        dispatcher.route_response(&Routed {
            subject: reply,
            body: body.as_bytes(),
            ..Routed::default()
        });
        true
    }
}

fn data(conn: &Conn) -> Value {
    let state = conn.state.lock();
    let mut data = Map::new();
    data.insert("user".into(), state.user.clone().unwrap_or_default().into());
    data.insert("account".into(), state.account.name.to_string().into());
    data.insert("account_name".into(), state.account.tag().into());
    let admission = state.admission.as_ref();
    if let Some(admission) = admission.filter(|admission| !admission.name.is_empty()) {
        data.insert("user_name".into(), admission.name.clone().into());
    }
    if let Some(permissions) = &state.permissions {
        data.insert("permissions".into(), permissions_json(permissions).into());
    }
    let approved = state.approval.as_ref().and_then(|approval| approval.expires);
    if let Some(expiry) = admission
        .and_then(|admission| admission.expires)
        .or(approved)
        .or(state.expires)
    {
        let left_s = expiry.at_s.saturating_sub(clock::unix_s()).max(0);
        data.insert("expires".into(), left_s.saturating_mul(1_000_000_000).into());
    }
    data.into()
}

fn rules_json(rules: &SubjectRules) -> Value {
    let list = |rules: &[Rule]| rules.iter().map(Rule::to_string).collect::<Vec<_>>();
    let mut out = Map::new();
    if let Some(allow) = rules.allow.as_deref().filter(|a| !a.is_empty()) {
        out.insert("allow".into(), list(allow).into());
    }
    let denied = list(&rules.deny);
    if !denied.is_empty() {
        out.insert("deny".into(), denied.into());
    }
    out.into()
}

fn permissions_json(permissions: &Permissions) -> Map<String, Value> {
    let mut out = Map::new();
    for (name, rules) in [
        ("publish", &permissions.publish),
        ("subscribe", &permissions.subscribe),
    ] {
        out.insert(name.into(), rules_json(rules));
    }
    if let Some(responses) = permissions.responses {
        out.insert(
            "responses".into(),
            json!({"max": responses.max, "ttl": responses.expires_ns}),
        );
    }
    out
}
