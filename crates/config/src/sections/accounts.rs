//! `accounts { NAME { } }`.

use std::collections::HashSet;
use std::sync::Arc;

use natterjack_conf::{Kind, Value};

use super::authorization::{duplicate_error, identity};
use crate::loader::walk::Diagnostics;
use crate::options::{Account, AccountJetStream, Authorization};
use crate::table::access as table;
use crate::table::access::Draft;

/// Reads the accounts block: a map, or a list of names.
pub(crate) fn read(value: &Value, accounts: &mut Vec<Account>, f: &mut Diagnostics) {
    match &value.kind {
        Kind::List(items) => {
            for item in items {
                let Some(name) = f.text(item) else { continue };
                if accounts.iter().any(|a| a.name == name) {
                    f.error(item, format!("Duplicate Account Entry: {name}"));
                }
                accounts.push(Account {
                    name,
                    ..Account::default()
                });
            }
        }
        Kind::Map(map) => {
            for (name, value) in map {
                if name == "$G" {
                    f.error(value, "\"$G\" is a Reserved Account");
                    continue;
                }
                if let Some(account) = account(name, value, f) {
                    accounts.push(account);
                }
            }
        }
        _ => f.error(
            value,
            format!("Expected accounts to be a map or array, got {}", value.go_type()),
        ),
    }
    check_duplicate_users(value, accounts, f);
}

/// Rejects combinations that would lock users out: a token or single user together with account users, and a name that
/// is in both blocks.
pub(crate) fn check_authorization_conflicts(
    value: &Value,
    accounts: &[Account],
    auth: &Authorization,
    f: &mut Diagnostics,
) {
    let Some(first) = accounts.iter().find(|account| !account.users.is_empty()) else {
        return;
    };
    let at = users_of(value, &first.name);
    if auth.user.is_some() {
        f.error(at, "Can not have a single user/pass and accounts");
    } else if auth.token.is_some() {
        f.error(at, "Can not have a token and accounts");
    }
    let seen: HashSet<&str> = auth.users.iter().map(identity).collect();
    for account in accounts {
        for user in account.users.iter().filter(|user| seen.contains(identity(user))) {
            f.error(users_of(value, &account.name), duplicate_error(user));
        }
    }
}

/// Rejects duplicate users. All accounts share one namespace.
fn check_duplicate_users(value: &Value, accounts: &[Account], f: &mut Diagnostics) {
    let mut seen = HashSet::new();
    for account in accounts {
        for user in &account.users {
            if !seen.insert(identity(user)) {
                f.error(users_of(value, &account.name), duplicate_error(user));
            }
        }
    }
}

/// The `users` list of the account `name`, or else the `accounts` block, as the position of an error.
fn users_of<'a>(accounts: &'a Value, name: &str) -> &'a Value {
    let account = accounts.as_map().and_then(|map| map.get(name));
    let fields = account.and_then(Value::as_map).into_iter().flatten();
    let mut lists = fields.filter(|(key, _)| key.eq_ignore_ascii_case("users"));
    lists.next().map_or(accounts, |(_, users)| users)
}

fn account(name: &str, value: &Value, f: &mut Diagnostics) -> Option<Account> {
    let Some(map) = value.as_map() else {
        f.error(value, "Expected map entries for accounts");
        return None;
    };
    let mut account = Account {
        name: name.to_owned(),
        ..Account::default()
    };
    for (key, value) in map {
        if !table::ACCOUNT.read(key, value, &mut account, f) {
            f.unknown(key, value);
        }
    }
    if let Some(default) = &account.default_permissions {
        for user in account.users.iter_mut().filter(|u| u.permissions.is_none()) {
            user.permissions = Some(Arc::clone(default));
        }
    }
    Some(account)
}

/// Reads an account's `limits` block.
pub(crate) fn limits(value: &Value, account: &mut Account, f: &mut Diagnostics) {
    let Some(map) = value.as_map() else {
        return f.expected(value, "account limits to be a map/struct");
    };
    for (key, value) in map {
        if !table::ACCOUNT_LIMITS.read(key, value, account, f) {
            f.error(value, format!("Unknown field {key:?} parsing account limits"));
        }
    }
}

/// Reads an account's `jetstream` value: whether it is enabled, and its limits.
pub(crate) fn jetstream(value: &Value, f: &mut Diagnostics) -> Option<AccountJetStream> {
    let map = match &value.kind {
        Kind::Bool(on) => return on.then(AccountJetStream::default),
        Kind::Text(text) => match text.to_lowercase().as_str() {
            "enabled" | "enable" => return Some(AccountJetStream::default()),
            "disabled" | "disable" => return None,
            _ => {
                // nats-server reports no position here.
                f.errors.push(format!(
                    "Expected 'enabled' or 'disabled' for string value, got '{text}'"
                ));
                return None;
            }
        },
        Kind::Map(map) => map,
        _ => {
            f.errors.push(format!(
                "Expected map, bool or string to define JetStream, got {}",
                value.go_type()
            ));
            return None;
        }
    };
    let mut draft = Draft::new(AccountJetStream::default());
    for (name, value) in map {
        if !table::ACCOUNT_JETSTREAM.read(name, value, &mut draft, f) {
            f.unknown(name, value);
        }
        if draft.is_invalid {
            return None;
        }
    }
    Some(draft.value)
}
