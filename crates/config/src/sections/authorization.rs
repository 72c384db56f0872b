//! `authorization { }`, users and permissions.

use std::collections::HashSet;
use std::sync::Arc;

use natterjack_auth::{Permissions, ResponseRules, Rule, SubjectRules, User, nkey};
use natterjack_conf::{Kind, Value};

use crate::loader::walk::Diagnostics;
use crate::options::Authorization;
use crate::table::access as table;
use crate::table::access::Draft;

/// Connection types that a user may be restricted to.
const CONNECTION_TYPES: [&str; 7] = [
    "STANDARD",
    "WEBSOCKET",
    "LEAFNODE",
    "LEAFNODE_WS",
    "MQTT",
    "MQTT_WS",
    "IN_PROCESS",
];

/// Reads an authorization block.
pub(crate) fn read(value: &Value, auth: &mut Authorization, f: &mut Diagnostics) {
    let Some(map) = value.as_map() else {
        return f.mismatch(value, "map[string]interface {}");
    };
    auth.is_configured = true;
    for (name, value) in map {
        if !table::AUTHORIZATION.read(name, value, auth, f) {
            f.unknown(name, value);
        }
    }
    let mut seen = HashSet::new();
    for user in auth.users.iter().filter(|user| !seen.insert(identity(user))) {
        f.error(value, duplicate_error(user));
    }
    // An empty `users` array counts too.
    let has_users = map.keys().any(|name| name.eq_ignore_ascii_case("users"));
    if (auth.user.is_some() || auth.password.is_some()) && auth.token.is_some() {
        f.error(value, "Cannot have a user/pass and token");
    } else if auth.user.is_some() && has_users {
        // A password alone is no conflict: it may be a variable named `PASS` that the users refer to.
        f.error(value, "Can not have a single user/pass and a users array");
    } else if auth.token.is_some() && has_users {
        f.error(value, "Can not have a token and a users array");
    }
    if let Some(default) = &auth.default_permissions {
        for user in auth.users.iter_mut().filter(|u| u.permissions.is_none()) {
            user.permissions = Some(Arc::clone(default));
        }
    }
}

/// The nkey or name of a user, which must be unique.
pub(crate) fn identity(user: &User) -> &str {
    user.nkey.as_deref().unwrap_or(&user.name)
}

/// The error message for a duplicate user.
pub(crate) fn duplicate_error(user: &User) -> String {
    match &user.nkey {
        Some(key) => format!("Duplicate nkey {key:?} detected"),
        None => format!("Duplicate user {:?} detected", user.name),
    }
}

/// Reads a list of users that belong to `account`.
pub(crate) fn users(value: &Value, account: &str, f: &mut Diagnostics) -> Vec<User> {
    let items = value.as_list().unwrap_or_default().iter();
    items.filter_map(|item| user(item, account, f)).collect()
}

/// Reads `allowed_connection_types`.
pub(crate) fn connection_types(value: &Value, f: &mut Diagnostics) -> Vec<String> {
    let types = f.texts("allowed connection types", value);
    let types: Vec<String> = types.iter().map(|kind| kind.to_uppercase()).collect();
    let unknown = types
        .iter()
        .filter(|kind| !CONNECTION_TYPES.contains(&kind.as_str()));
    let unknown: Vec<String> = unknown.map(|kind| format!("{kind:?}")).collect();
    if !unknown.is_empty() {
        f.error(value, format!("invalid connection types [{}]", unknown.join(" ")));
    }
    types
}

fn user(item: &Value, account: &str, f: &mut Diagnostics) -> Option<User> {
    let Some(map) = item.as_map() else {
        f.error(
            item,
            format!(
                "Expected user entry to be a map/struct, got {}",
                item.as_text().unwrap_or_else(|| item.go_type())
            ),
        );
        return None;
    };
    let mut draft = Draft::new(User {
        account: account.to_owned(),
        ..User::default()
    });
    for (name, value) in map {
        if !table::USER.read(name, value, &mut draft, f) {
            f.unknown(name, value);
        }
        if draft.is_invalid {
            return None;
        }
    }
    let user = draft.value;
    let error = match &user.nkey {
        None => user.name.is_empty().then_some("User entry requires a user"),
        Some(key) if !nkey::is_user(key) => Some("Not a valid public nkey for a user"),
        Some(_) => (!user.name.is_empty() || !user.password.is_empty())
            .then_some("Nkey users do not take usernames or passwords"),
    };
    if let Some(text) = error {
        // nats-server reports the position of the last key that it read.
        f.error(map.values().next_back().unwrap_or(item), text);
        return None;
    }
    Some(user)
}

/// Reads a permissions block.
pub(crate) fn permissions(value: &Value, f: &mut Diagnostics) -> Option<Permissions> {
    let Some(map) = value.as_map() else {
        f.expected(value, "permissions to be a map/struct");
        return None;
    };
    let mut permissions = Permissions::default();
    for (name, value) in map {
        if !table::PERMISSIONS.read(name, value, &mut permissions, f) && !value.used.get() {
            f.error(value, format!("Unknown field {name:?} parsing permissions"));
        }
    }
    // A user with response permissions may publish only responses and explicitly allowed subjects.
    if permissions.responses.is_some() && permissions.publish.allow.is_none() {
        permissions.publish.allow = Some(Vec::new());
    }
    Some(permissions.with_grants(table::grants::read(value, table::grants::literal, f)))
}

/// Reads publish or subscribe permissions. `queues` allows a queue group after each subject.
pub(crate) fn rules(value: &Value, queues: bool, f: &mut Diagnostics) -> SubjectRules {
    let Some(map) = value.as_map() else {
        return SubjectRules {
            // nats-server reports no position here.
            allow: allowed(entries(value, None, queues, f)),
            deny: Vec::new(),
        };
    };
    let mut rules = SubjectRules::default();
    for (name, value) in map {
        match name.to_lowercase().as_str() {
            "allow" => {
                rules.allow = allowed(entries(value, Some(value), queues, f));
            }
            "deny" => rules.deny = entries(value, Some(value), queues, f),
            _ => {
                if !value.used.get() {
                    f.error(value, format!("Unknown field name {name:?} parsing subject permissions, only 'allow' or 'deny' are permitted"));
                }
            }
        }
    }
    rules
}

/// An empty list allows everything, as in nats-server.
fn allowed(list: Vec<Rule>) -> Option<Vec<Rule>> {
    Some(list).filter(|list| !list.is_empty())
}

fn entries(value: &Value, at: Option<&Value>, queues: bool, f: &mut Diagnostics) -> Vec<Rule> {
    let mut list = Vec::new();
    let report = |f: &mut Diagnostics, text: String| match at {
        Some(at) => f.error(at, text),
        None => f.errors.push(text),
    };
    let items: &[Value] = match &value.kind {
        Kind::List(items) => items,
        Kind::Text(_) => std::slice::from_ref(value),
        _ => {
            let kind = value.go_type();
            let text =
                format!("Expected subject permissions to be a subject, or array of subjects, got {kind}");
            report(f, text);
            return list;
        }
    };
    for item in items {
        let Some(text) = item.as_text() else {
            f.error(item, "Subject in permissions array cannot be cast to string");
            continue;
        };
        match Rule::parse(text) {
            Ok(rule) if queues || rule.queue.is_none() => list.push(rule),
            _ => report(f, format!("subject {text:?} is not a valid subject")),
        }
    }
    list
}

/// Reads `allow_responses`.
pub(crate) fn responses(value: &Value, f: &mut Diagnostics) -> Option<ResponseRules> {
    let mut rules = ResponseRules::default();
    let map = match &value.kind {
        Kind::Bool(on) => return on.then_some(rules),
        Kind::Map(map) => map,
        _ => {
            f.error(
                value,
                "error parsing response permissions, expected a boolean or a map",
            );
            return None;
        }
    };
    for (name, value) in map {
        if !table::RESPONSES.read(name, value, &mut rules, f) && !value.used.get() {
            f.error(value, format!("Unknown field {name:?} parsing permissions"));
        }
    }
    Some(rules)
}

/// Reads the `expires` of response permissions.
pub(crate) fn expires(value: &Value, rules: &mut ResponseRules, f: &mut Diagnostics) {
    let Some(text) = value.as_text() else {
        f.error(value, "error parsing expires, not a duration string");
        return;
    };
    match natterjack_jsapi::Nanos::parse(text) {
        Ok(ns) if ns.0 != 0 => rules.expires_ns = ns.0,
        Ok(_) => {}
        Err(text) => f.error(value, format!("error parsing expires: {text}")),
    }
}
