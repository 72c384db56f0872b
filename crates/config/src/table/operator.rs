//! Keys of operator mode.

use std::collections::BTreeMap;

use natterjack_auth::jwt::{AccountClaims, UserClaims, decode};
use natterjack_auth::nkey;
use natterjack_conf::{Kind, Value};
use natterjack_text::go::quote;

use super::{Key, Reload, Section, positive, set};
use crate::http_url::HttpUrl;
use crate::loader::walk::{Diagnostics, position};
use crate::sections::tls;
pub(crate) use crate::security::operator::OperatorMode;
use crate::security::operator::{Folder, Resolver, Written};

/// Top-level keys.
pub(crate) static TOP: Section<OperatorMode> = Section {
    title: "Operator mode",
    place: "",
    about: "Accounts and users are defined by JWTs: see [Security](security.md#operators-accounts-and-users-by-jwt).",
    keys: &[
        Key {
            names: &[
                "operator",
                "operators",
                "root",
                "roots",
                "root_operator",
                "root_operators",
            ],
            default: "",
            example: "operator.jwt",
            reload: Reload::Custom("restart"),
            about: "JWTs of the trusted operators, or files that contain them.",
            read: |_, value, mode, f| {
                let named = texts(value, "operators", f);
                mode.operators = named
                    .into_iter()
                    .map(|text| Written {
                        text,
                        place: position(value),
                    })
                    .collect();
            },
        },
        Key {
            names: &["trusted_keys", "trusted"],
            default: "",
            example: "[ \"OD…\" ]",
            reload: Reload::Custom("restart"),
            about: "Public keys of the trusted operators, instead of their JWTs.",
            read: |_, value, mode, f| {
                mode.trusted_keys = texts(value, "trusted", f);
                for key in mode.trusted_keys.iter().filter(|key| !nkey::is_operator(key)) {
                    let text = format!("trust key {key:?} required to be a valid public operator nkey");
                    f.error(value, text);
                }
            },
        },
        Key {
            names: &["resolver", "account_resolver", "accounts_resolver"],
            default: "",
            example: "MEMORY",
            reload: Reload::Custom("restart"),
            about: "Source of account JWTs: `MEMORY` for `resolver_preload`; `URL(…)` for an account server; a block \
                    with `type: full` and `dir` for pushed accounts, with optional `allow_delete`, `hard_delete`, \
                    `limit`, `interval` and `timeout`; or with `type: cache` and `dir` for accounts fetched on demand, \
                    with optional `limit`, `ttl` and `timeout`.",
            read: |_, value, mode, f| mode.resolver = resolver(value, f),
        },
        Key {
            names: &["resolver_tls"],
            default: "",
            example: "{ ca_file: ca.pem }",
            reload: Reload::Live,
            about: "TLS for an account server: the keys of [tls](#tls).",
            read: |_, value, mode, f| mode.tls = tls::read(value, true, f),
        },
        Key {
            names: &["resolver_preload"],
            default: "",
            example: "{ \"AD…\": \"eyJ…\" }",
            reload: Reload::Live,
            about: "Account JWTs by public key.",
            read: |_, value, mode, f| preload(value, mode, f),
        },
        Key {
            names: &["resolver_pinned_accounts"],
            default: "",
            example: "[ \"AD…\" ]",
            reload: Reload::Live,
            about: "Public keys of the only accounts whose users may connect, besides the system account.",
            read: |_, value, mode, f| mode.pinned_accounts = texts(value, "resolver_pinned_accounts", f),
        },
        Key {
            names: &["default_sentinel"],
            default: "",
            example: "\"eyJ…\"",
            reload: Reload::Live,
            about: "Bearer JWT for clients that present none.",
            read: |_, value, mode, f| {
                if let Some(token) = f.name(value) {
                    mode.default_sentinel = Some(token);
                }
            },
        },
    ],
};

/// Reads a string or a list of strings.
fn texts(value: &Value, name: &str, f: &mut Diagnostics) -> Vec<String> {
    match &value.kind {
        Kind::Text(text) => vec![text.clone()],
        Kind::List(items) => items.iter().filter_map(|item| f.text(item)).collect(),
        _ => {
            let kind = value.go_type();
            f.error(value, format!("error parsing {name}: unsupported type {kind}"));
            Vec::new()
        }
    }
}

fn resolver(value: &Value, f: &mut Diagnostics) -> Option<Resolver> {
    let named = match &value.kind {
        Kind::Text(text) => text.trim(),
        Kind::Map(map) => map.get("type").and_then(Value::as_text).unwrap_or_default(),
        _ => "",
    };
    let kind = named.to_uppercase();
    match (&value.kind, kind.as_str()) {
        (Kind::Map(map), "FULL") => return folder(map, true, value, f).map(Resolver::Full),
        (Kind::Map(map), "CACHE") => return folder(map, false, value, f).map(Resolver::Cache),
        _ if kind.starts_with("MEM") => return Some(Resolver::Memory),
        (Kind::Text(_), _) if kind.starts_with("URL") => {
            let url = named[3..].trim().trim_start_matches('(').trim_end_matches(')');
            let url = url.trim().trim_matches('"');
            let server = HttpUrl::parse(url);
            if server.is_none() {
                f.error(
                    value,
                    format!(
                        "error parsing account resolver url [{}]",
                        quote(crate::redact_url(url, "xxxxx"))
                    ),
                );
            }
            return server.map(Resolver::Url);
        }
        _ => {}
    }
    f.error(
        value,
        "error parsing account resolver, should be MEM or  URL(\"url\") or a map containing dir and type \
         state=[FULL|CACHE])",
    );
    None
}

/// The default number of accounts in a cache resolver.
const CACHED_MAX: usize = 1000;

/// Reads the options of a full or cache resolver.
fn folder(map: &BTreeMap<String, Value>, is_full: bool, at: &Value, f: &mut Diagnostics) -> Option<Folder> {
    let mut folder = Folder::default();
    let duration = |name, value, f: &mut Diagnostics| f.go_duration(name, value).map(|given| given.as_u64());
    for (name, value) in map {
        match name.as_str() {
            "dir" => set(&mut folder.dir, f.text(value)),
            "limit" => folder.limit = f.size(value).filter(|max| *max > 0),
            "allow_delete" => set(&mut folder.allow_delete, f.flag(value)),
            "hard_delete" => set(&mut folder.hard_delete, f.flag(value)),
            "interval" => set(&mut folder.interval_ns, positive(duration("interval", value, f))),
            "ttl" => set(&mut folder.ttl_ns, duration("ttl", value, f)),
            "timeout" => set(&mut folder.timeout_ns, positive(duration("timeout", value, f))),
            _ => {}
        }
    }
    let has_hard_delete = map.contains_key("hard_delete");
    if is_full {
        for (is_wrong, text) in [
            (folder.ttl_ns != 0, "FULL does not accept ttl"),
            (
                has_hard_delete && !folder.allow_delete,
                "hard_delete has no effect without delete",
            ),
        ] {
            if is_wrong {
                f.error(at, text);
            }
        }
    } else {
        for (is_wrong, text) in [
            (map.contains_key("interval"), "CACHE does not accept sync"),
            (folder.allow_delete, "CACHE does not accept allow_delete"),
            (has_hard_delete, "CACHE does not accept hard_delete"),
        ] {
            if is_wrong {
                f.error(at, text);
            }
        }
        folder.limit = folder.limit.or(Some(CACHED_MAX));
        // A cache must apply every deletion, or it would keep accepting the account's users.
        (folder.allow_delete, folder.hard_delete) = (true, true);
    }
    if folder.dir.is_empty() {
        f.error(at, "dir has no value and needs to point to a directory");
        return None;
    }
    Some(folder)
}

fn preload(value: &Value, mode: &mut OperatorMode, f: &mut Diagnostics) {
    let Some(map) = value.as_map() else {
        f.error(value, "preload should be a map of account_public_key:account_jwt");
        return;
    };
    for (key, value) in map {
        match value.as_text() {
            None => f.error(value, "preload map value should be a string JWT"),
            Some(token) if decode::<AccountClaims>(token).is_err() => f.error(value, "invalid account JWT"),
            Some(token) => {
                mode.preload.insert(key.clone(), token.to_owned());
            }
        }
    }
}

/// Checks that `token` is a bearer token, since clients use it without a signature.
///
/// # Errors
/// nats-server's error text.
pub(crate) fn check_sentinel(token: &str) -> Result<(), &'static str> {
    match decode::<UserClaims>(token) {
        Err(_) => Err("default sentinel JWT not valid"),
        Ok(user) if user.body.bearer_token => Ok(()),
        // A scope may make it a bearer token. The account is not known yet, so the login decides.
        Ok(user) if !user.body.issuer_account.is_empty() && user.body.fits_scope() => Ok(()),
        Ok(_) => Err("default sentinel must be a bearer token"),
    }
}
