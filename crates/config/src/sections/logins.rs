//! `auth_callout`, `proxies`, `proxy_required` and admission limits.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use natterjack_auth::jwt::callout::Callout;
use natterjack_auth::{GLOBAL_ACCOUNT, nkey};
use natterjack_conf::{Kind, Value};
use natterjack_text::go::quote;

use crate::loader::walk::Diagnostics;
use crate::options::Options;
pub(crate) use crate::security::logins::Logins;
use crate::table::access::{Draft, limits};
use crate::table::logins::{CALLOUT, PROXIES};

/// Collects these settings from all blocks of the tree.
pub(crate) fn read(tree: &BTreeMap<String, Value>, options: &Options, f: &mut Diagnostics) -> Logins {
    let accounts = &options.accounts;
    let mut logins = Logins::default();
    for (name, value) in tree {
        match name.to_lowercase().as_str() {
            "proxies" => proxies(value, &mut logins, f),
            "authorization" => authorization(value, options, &mut logins, f),
            "max_connections" | "max_conn" => {
                logins.refuses_clients = matches!(value.kind, Kind::Integer(..=0))
            }
            "accounts" => {
                for (_, account) in value.as_map().into_iter().flatten() {
                    users(account, &mut logins, f);
                }
            }
            _ => {}
        }
    }
    let allowed = logins
        .callout
        .iter()
        .flat_map(|callout| &callout.allowed_accounts);
    for name in allowed.filter(|name| !accounts.iter().any(|account| account.name == **name)) {
        let name = quote(name);
        // nats-server reports no position here.
        f.errors.push(format!(
            "auth_callout allowed account {name} not found in configured accounts"
        ));
    }
    logins
}

fn proxies(value: &Value, logins: &mut Logins, f: &mut Diagnostics) {
    let Some(map) = value.as_map() else {
        let kind = value.go_type();
        f.error(value, format!("expected proxies to be a map/struct, got {kind}"));
        return;
    };
    for (name, value) in map {
        if !PROXIES.read(name, value, &mut logins.proxies, f) {
            f.unknown(name, value);
        }
    }
}

/// Reads the keys of trusted proxies.
pub(crate) fn trusted(value: &Value, f: &mut Diagnostics) -> Vec<String> {
    let Some(items) = value.as_list() else {
        let kind = value.go_type();
        f.error(
            value,
            format!("expected proxies' trusted field to be an array, got {kind}"),
        );
        return Vec::new();
    };
    let mut keys = Vec::new();
    for item in items {
        let Some(map) = item.as_map() else {
            let kind = item.go_type();
            f.error(
                item,
                format!("expected proxies' trusted entry to be a map/struct, got {kind}"),
            );
            continue;
        };
        for (name, value) in map {
            match name.to_lowercase().as_str() {
                "key" | "public_key" => match f.text(value) {
                    Some(key) if !nkey::is_public(&key) => {
                        f.error(value, format!("invalid proxy key {}", quote(&key)));
                    }
                    key => keys.extend(key),
                },
                _ => f.unknown(name, value),
            }
        }
    }
    keys
}

fn authorization(value: &Value, options: &Options, logins: &mut Logins, f: &mut Diagnostics) {
    for (name, inner) in value.as_map().into_iter().flatten() {
        match name.to_lowercase().as_str() {
            "auth_callout" | "auth_hook" => logins.callout = callout(inner, f).map(Arc::new),
            "oidc" => logins.oidc = super::oidc::read(inner, options, f),
            "proxy_required" => logins.proxies.is_required = f.flag(inner).unwrap_or(false),
            _ => {}
        }
    }
    users(value, logins, f);
}

/// Records the users of a block that have `proxy_required` or `limits`.
fn users(block: &Value, logins: &mut Logins, f: &mut Diagnostics) {
    let lists = block.as_map().into_iter().flatten();
    let lists = lists.filter(|(name, _)| name.eq_ignore_ascii_case("users"));
    let users = lists.flat_map(|(_, list)| list.as_list().unwrap_or_default());
    for user in users.filter_map(Value::as_map) {
        let find = |names: &[&str]| {
            let mut fields = user.iter();
            fields.find(|(name, _)| names.contains(&name.to_lowercase().as_str()))
        };
        let is_required = find(&["proxy_required"]).and_then(|(_, value)| f.flag(value));
        let limits = find(&["limits"]).map(|(_, value)| limits::read(value, f));
        // Read the name as the user's other keys are read: the last alias wins, and an empty value counts as absent.
        let text = |names: &[&str]| {
            let mut fields = user.iter();
            let field = fields.rfind(|(name, _)| names.contains(&name.to_lowercase().as_str()));
            field?.1.as_text().filter(|text| !text.is_empty())
        };
        let Some(name) = text(&["nkey"]).or_else(|| text(&["user", "username"])) else {
            continue;
        };
        if is_required == Some(true) {
            logins.proxies.users.insert(name.to_owned());
        }
        logins
            .user_limits
            .extend(limits.map(|limits| (name.to_owned(), limits)));
    }
}

/// Reads a list of names.
pub(crate) fn names(what: &str, value: &Value, f: &mut Diagnostics) -> Option<BTreeSet<String>> {
    let Kind::List(items) = &value.kind else {
        let kind = value.go_type();
        f.error(value, format!("Expected {what} to be an array, got {kind}"));
        return None;
    };
    items.iter().map(|item| f.text(item)).collect()
}

fn callout(value: &Value, f: &mut Diagnostics) -> Option<Callout> {
    let Some(map) = value.as_map() else {
        f.expected(value, "authorization callout to be a map/struct");
        return None;
    };
    let mut draft = Draft::new(Callout::default());
    for (name, value) in map {
        if !CALLOUT.read(name, value, &mut draft, f) && !value.used.get() {
            f.error(
                value,
                format!("Unknown field {name:?} parsing authorization callout"),
            );
        }
        if draft.is_invalid {
            return None;
        }
    }
    let mut callout = draft.value;
    if callout.account.is_empty() {
        callout.account = GLOBAL_ACCOUNT.to_owned();
    }
    let missing = match (callout.issuer.is_empty(), callout.auth_users.is_empty()) {
        (true, _) => "Authorization callouts require an issuer to be specified",
        (_, true) => "Authorization callouts require authorized users to be specified",
        _ => return Some(callout),
    };
    // nats-server reports the position of the last key that it read.
    f.error(map.values().next_back().unwrap_or(value), missing);
    None
}
