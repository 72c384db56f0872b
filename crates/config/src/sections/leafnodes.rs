//! Parsers for the compound values of `leafnodes { }`. The keys are in `table/leafnodes.rs`.

use std::collections::BTreeSet;

use natterjack_auth::{User, creds, nkey};
use natterjack_conf::{Kind, Value};
use natterjack_jsapi::Nanos;
use natterjack_subject::is_valid_subject;
use natterjack_subject::transform::account::AccountFunctions;

use crate::loader::walk::Diagnostics;
use crate::options::Secret;
use crate::security::tls::Tls;
use crate::table::leafnodes::{BLOCK, REMOTE};
use crate::topology::cluster::RouteUrl;
pub(crate) use crate::topology::leafnodes::LeafNodes;
use crate::topology::leafnodes::{AUTH_TIMEOUT_NS, MIN_VERSION, Proxy, Remote, version};

/// Reads the block.
pub(crate) fn read(value: &Value, f: &mut Diagnostics) -> Option<LeafNodes> {
    let Some(map) = value.as_map() else {
        let kind = value.go_type();
        f.error(value, format!("Expected map to define a leafnode, got {kind}"));
        return None;
    };
    let mut leafnodes = LeafNodes {
        auth_timeout_ns: 0,
        ..LeafNodes::default()
    };
    for (name, inner) in map {
        if !BLOCK.read(name, inner, &mut leafnodes, f) {
            f.unknown(name, inner);
        }
    }
    if leafnodes.auth_timeout_ns == 0 {
        leafnodes.auth_timeout_ns = leafnodes
            .tls
            .as_ref()
            .map_or(AUTH_TIMEOUT_NS, Tls::auth_timeout_ns);
    }
    Some(leafnodes)
}

/// A value as Go prints it.
fn format_value(value: &Value) -> String {
    match &value.kind {
        Kind::Text(text) | Kind::Time(text) => text.clone(),
        Kind::Integer(n) => n.to_string(),
        Kind::Float(n) => n.to_string(),
        Kind::Bool(on) => on.to_string(),
        Kind::List(items) => format!(
            "[{}]",
            items.iter().map(format_value).collect::<Vec<_>>().join(" ")
        ),
        Kind::Map(map) => {
            let entries = map
                .iter()
                .map(|(key, value)| format!("{key}:{}", format_value(value)));
            format!("map[{}]", entries.collect::<Vec<_>>().join(" "))
        }
    }
}

/// Reads the oldest version that leaf nodes may have.
pub(crate) fn min_version(value: &Value, f: &mut Diagnostics) -> Option<String> {
    let text = f.text(value)?;
    match version(&text).filter(|_| !text.starts_with('v')) {
        _ if text.is_empty() => {}
        None => f.error(value, "invalid leafnode's minimum version: invalid semver"),
        Some(minimum) if minimum < MIN_VERSION => {
            f.error(value, "the minimum version should be at least 2.8.0");
        }
        Some(_) => {}
    }
    Some(text)
}

/// Reads an nkey seed. The error does not include it.
pub(crate) fn seed(value: &Value, f: &mut Diagnostics) -> Option<Secret> {
    let seed = f.name(value)?;
    if creds::sign(&seed, "").is_err() {
        f.error(value, "Remote leafnode nkey is not a valid seed");
    }
    Some(Secret::new(seed))
}

/// Reads the field `name` into `user`. Returns `false` if it is not a user field.
fn user(name: &str, value: &Value, user: &mut User, f: &mut Diagnostics) -> bool {
    match name.to_lowercase().as_str() {
        "user" | "username" => user.name = f.text(value).unwrap_or_default(),
        "pass" | "password" => user.password = f.text(value).unwrap_or_default(),
        "account" => user.account = f.text(value).unwrap_or_default(),
        "nkey" => {
            user.nkey = f.name(value);
            if user.nkey.as_deref().is_some_and(|key| !nkey::is_user(key)) {
                f.error(value, "Not a valid public nkey for leafnode authorization");
            }
        }
        _ => return false,
    }
    true
}

/// Reads the credentials that leaf nodes log in with.
pub(crate) fn login(value: &Value, leafnodes: &mut LeafNodes, f: &mut Diagnostics) {
    let Some(map) = value.as_map() else {
        return f.mismatch(value, "map[string]interface {}");
    };
    let mut only = User::default();
    for (name, inner) in map {
        match name.to_lowercase().as_str() {
            "timeout" => {
                let before = f.errors.len();
                leafnodes.auth_timeout_ns = f.timeout(inner).unwrap_or(0);
                for error in &mut f.errors[before..] {
                    *error = error.replace("parsing authorization", "parsing leafnode authorization");
                }
            }
            "users" => leafnodes.users = users(value, inner, &mut leafnodes.proxied_users, f),
            "proxy_required" => leafnodes.proxy_required = f.flag(inner).unwrap_or(false),
            _ if user(name, inner, &mut only, f) => {}
            _ => f.unknown(name, inner),
        }
    }
    let is_named = !only.name.is_empty() || only.nkey.is_some();
    if is_named && !leafnodes.users.is_empty() {
        f.error(value, "can not have a single user/pass and a users array");
    }
    leafnodes.account.clone_from(&only.account);
    leafnodes.user = is_named.then_some(only);
}

/// Reads the list `value` of the authorization `block`; adds those who need a trusted proxy to `proxied`.
fn users(block: &Value, value: &Value, proxied: &mut BTreeSet<String>, f: &mut Diagnostics) -> Vec<User> {
    let Some(items) = value.as_list() else {
        f.expected(value, "users field to be an array");
        return Vec::new();
    };
    let mut users: Vec<User> = Vec::new();
    for item in items {
        let Some(map) = item.as_map() else {
            f.expected(item, "user entry to be a map/struct");
            continue;
        };
        let (mut one, mut needs_proxy) = (User::default(), false);
        for (name, inner) in map {
            let is_key = name.eq_ignore_ascii_case("nkey");
            if name.eq_ignore_ascii_case("proxy_required") {
                needs_proxy = f.flag(inner).unwrap_or(false);
            } else if is_key || !user(name, inner, &mut one, f) {
                f.unknown(name, inner);
            }
        }
        if users
            .iter()
            .any(|other| other.name == one.name && other.nkey == one.nkey)
        {
            let name = &one.name;
            f.error(
                block,
                format!("duplicate user {name:?} detected in leafnode authorization"),
            );
        }
        if needs_proxy {
            proxied.insert(one.name.clone());
        }
        users.push(one);
    }
    users
}

/// Reads `remotes`.
pub(crate) fn remotes(value: &Value, f: &mut Diagnostics) -> Vec<Remote> {
    let Some(items) = value.as_list() else {
        let kind = value.go_type();
        f.error(
            value,
            format!("Expected remotes field to be an array, got {kind}"),
        );
        return Vec::new();
    };
    let mut remotes = Vec::new();
    for item in items {
        let Some(map) = item.as_map() else {
            let got = format_value(item);
            f.error(
                item,
                format!("Expected remote leafnode entry to be a map/struct, got {got}"),
            );
            continue;
        };
        let (mut remote, mut place) = (Remote::default(), item);
        for (name, inner) in map {
            if ["credentials", "creds"].contains(&name.to_lowercase().as_str()) {
                place = inner;
            }
            if !REMOTE.read(name, inner, &mut remote, f) {
                f.unknown(name, inner);
            }
        }
        if !remote.credentials.is_empty() && remote.nkey.is_some() {
            f.error(place, "Remote leafnode can not have both creds and nkey defined");
        }
        if !remote.urls.is_empty() && remotes.iter().any(|other| remote.is_same_hub(other)) {
            // nats-server reports the position of the last key that it read.
            let last = map.iter().last().map_or(item, |(_, inner)| inner);
            f.error(last, format!("duplicate remote {}", remote.named()));
        }
        remotes.push(remote);
    }
    remotes
}

/// Reads the URLs of a remote.
pub(crate) fn urls(value: &Value, f: &mut Diagnostics) -> Vec<RouteUrl> {
    if !matches!(value.kind, Kind::Text(_) | Kind::List(_)) {
        let got = format_value(value);
        let text = format!("Expected remote leafnode url to be an array or string, got {got}");
        f.error(value, text);
        return Vec::new();
    }
    super::cluster::urls("leafnode", Remote::url, value, f)
}

/// Reads `jetstream_cluster_migrate`: whether leaders move away while the hub is disconnected, and after how many
/// nanoseconds.
pub(crate) fn migration(value: &Value, f: &mut Diagnostics) -> Option<u64> {
    match &value.kind {
        Kind::Bool(expected) => expected.then_some(0),
        Kind::Map(map) => {
            let delay = map.get("leader_migrate_delay");
            let delay = delay.and_then(|delay| f.duration("leader_migrate_delay", delay));
            Some(delay.unwrap_or(0))
        }
        _ => {
            let kind = value.go_type();
            // nats-server reports no position here.
            f.errors.push(format!(
                "Expected boolean or map for jetstream_cluster_migrate, got {kind}"
            ));
            None
        }
    }
}

/// The `tls` keys that are allowed for a proxy; nats-server refuses all others.
const PROXY_TLS_KEYS: &[&str] = &[
    "cert_file",
    "key_file",
    "certs",
    "certificates",
    "ca_file",
    "insecure",
    "timeout",
    "min_version",
    "cipher_suites",
    "allow_insecure_cipher_suites",
    "curve_preferences",
    "cert_store",
    "cert_match_by",
    "cert_match",
    "cert_match_skip_invalid",
    "ca_certs_match",
];

/// Reads the TLS options for connecting to a proxy.
fn proxy_tls(value: &Value, f: &mut Diagnostics) -> Option<Tls> {
    let before = f.errors.len();
    for (name, inner) in value.as_map().into_iter().flatten() {
        if !PROXY_TLS_KEYS.contains(&name.to_lowercase().as_str()) {
            f.error(inner, format!("{name:?} is not supported for proxy TLS"));
        }
    }
    if f.errors.len() > before {
        return None;
    }
    super::tls::read(value, true, f)
}

/// Reads an HTTP proxy.
pub(crate) fn proxy(value: &Value, f: &mut Diagnostics) -> Option<Proxy> {
    let Some(map) = value.as_map() else {
        let kind = value.go_type();
        f.error(value, format!("Expected proxy to be a map, got {kind}"));
        return None;
    };
    let (mut proxy, mut url, mut is_negative) = (Proxy::default(), String::new(), false);
    for (name, inner) in map {
        match name.to_lowercase().as_str() {
            "url" => url = f.text(inner).unwrap_or_default(),
            "username" | "user" => proxy.user = f.text(inner).unwrap_or_default(),
            "password" | "pass" => {
                proxy.password = f.text(inner).filter(|text| !text.is_empty()).map(Secret::new);
            }
            "timeout" => {
                let text = inner.as_text().and_then(|text| Nanos::parse(text).ok());
                is_negative = text.is_some_and(|ns| ns.0 < 0);
                proxy.timeout_ns = f.duration("proxy timeout", inner).unwrap_or(0);
            }
            "tls" => proxy.tls = proxy_tls(inner, f),
            _ => f.unknown(name, inner),
        }
    }
    let is_encrypted = url
        .get(..6)
        .is_some_and(|scheme| scheme.eq_ignore_ascii_case("https:"));
    let (scheme, rest) = url.split_once(':').unwrap_or_default();
    let address = rest.trim_start_matches('/').split(['/', '?', '#']).next();
    let address = address
        .and_then(|address| address.rsplit('@').next())
        .unwrap_or_default();
    let reason = match scheme.to_lowercase().as_str() {
        _ if url.is_empty() => {
            let is_empty = proxy == Proxy::default();
            if is_empty {
                return None;
            }
            "proxy URL must be specified when other proxy options are set".to_owned()
        }
        "http" | "https" if address.contains(' ') => {
            let url = crate::redact_url(&url, "xxxxx");
            format!("invalid proxy URL: parse {url:?}: invalid character \" \" in host name")
        }
        "http" | "https" if is_negative => "proxy timeout must be >= 0".to_owned(),
        "http" | "https" if address.is_empty() => "proxy URL must specify a host".to_owned(),
        "http" if proxy.tls.is_some() => {
            "proxy TLS configuration requires an https proxy URL, got: http".to_owned()
        }
        "http" | "https" if proxy.user.is_empty() != proxy.password.is_none() => {
            "proxy username and password must both be specified or both be empty".to_owned()
        }
        "http" | "https" => {
            let has_port = address
                .rsplit_once(':')
                .is_some_and(|(_, port)| !port.ends_with(']'));
            proxy.address = if has_port {
                address.to_owned()
            } else {
                format!("{address}:{}", if is_encrypted { 443 } else { 80 })
            };
            if is_encrypted {
                proxy.tls.get_or_insert_default();
            }
            return Some(proxy);
        }
        other => format!("proxy URL scheme must be http or https, got: {other}"),
    };
    f.error(value, reason);
    None
}

/// Reads `deny_imports` or `deny_exports`.
pub(crate) fn denied(key: &str, value: &Value, f: &mut Diagnostics) -> Vec<String> {
    if !matches!(value.kind, Kind::Text(_) | Kind::List(_)) {
        let kind = value.go_type();
        let text = format!("Expected subject permissions to be a subject, or array of subjects, got {kind}");
        f.error(value, text);
        return Vec::new();
    }
    let subjects = f.texts(key, value);
    if let Some(wrong) = subjects
        .iter()
        .find(|subject| !is_valid_subject(subject.as_bytes()))
    {
        f.error(value, format!("subject {wrong:?} is not a valid subject"));
    }
    // The accounts are filled in for each connection.
    let functions = AccountFunctions::of("").linked_to("");
    if let Some(error) = subjects
        .iter()
        .find_map(|subject| functions.expand(subject).err())
    {
        f.error(value, format!("invalid {key}: {error}"));
    }
    subjects
}
