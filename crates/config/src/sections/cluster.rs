//! `cluster { }`.

use std::collections::BTreeMap;

use natterjack_auth::Permissions;
use natterjack_conf::Value;

use super::authorization;
use crate::loader::walk::Diagnostics;
use crate::options::{Authorization, Secret};
use crate::security::tls::Tls;
use crate::table::cluster::BLOCK;
pub(crate) use crate::topology::cluster::Cluster;
use crate::topology::cluster::{PING_INTERVAL_NS_MAX, RouteUrl};

/// Reads the `cluster` block. `known` has already reported unknown keys.
pub(crate) fn read(value: &Value, f: &mut Diagnostics) -> Option<Cluster> {
    let Some(map) = value.as_map() else {
        let kind = value.go_type();
        f.error(value, format!("Expected map to define cluster, got {kind}"));
        return None;
    };
    let default_timeout_ns = Cluster::default().auth_timeout_ns;
    let mut cluster = Cluster {
        auth_timeout_ns: 0,
        ..Cluster::default()
    };
    for (name, inner) in map {
        BLOCK.read(name, inner, &mut cluster, f);
    }
    if cluster.auth_timeout_ns == 0 {
        cluster.auth_timeout_ns = cluster
            .tls
            .as_ref()
            .map_or(default_timeout_ns, Tls::auth_timeout_ns);
    }
    Some(cluster)
}

/// Reads `ping_interval` in nanoseconds, and warns if it exceeds the maximum for routes.
pub(crate) fn ping_interval(key: &str, value: &Value, f: &mut Diagnostics) -> u64 {
    let interval = f.duration(key, value).filter(|ns| *ns > 0);
    if interval.is_some_and(|ns| ns > PING_INTERVAL_NS_MAX) {
        let text = "Cluster 'ping_interval' will reset to 30s which is the max for routes";
        f.warnings
            .push(format!("{}: {text}", crate::loader::walk::position(value)));
    }
    interval.unwrap_or(PING_INTERVAL_NS_MAX).min(PING_INTERVAL_NS_MAX)
}

/// Sets the subjects that routes import and export; `value` is their block.
pub(crate) fn set_permissions(permissions: Permissions, value: &Value, c: &mut Cluster, f: &mut Diagnostics) {
    if permissions.grants.is_private() {
        f.error(
            value,
            "streams, buckets, objects and private_inbox are only for clients",
        );
    }
    // Routes match on subjects alone, so a rule with a queue group would have no effect.
    let export = &permissions.subscribe;
    let allowed = export.allow.iter().flatten().map(|rule| ("allow", rule));
    let mut rules = allowed.chain(export.deny.iter().map(|rule| ("deny", rule)));
    if let Some((list, rule)) = rules.find(|(_, rule)| rule.queue.is_some()) {
        let rule = rule.to_string();
        f.error(
            value,
            format!("cluster export {list}: subject {rule:?} is not a valid subject"),
        );
    }
    (c.import, c.export) = (permissions.publish, permissions.subscribe);
}

/// Reads the cluster's `authorization`: the credentials that all servers share, and the timeout.
pub(crate) fn login(value: &Value, c: &mut Cluster, f: &mut Diagnostics) {
    let login = single_user_login("Cluster", value, f);
    if let Some(permissions) = login.permissions {
        let text = "invalid use of field \"authorization\": setting \"permissions\" within cluster authorization block is deprecated";
        f.warnings
            .push(format!("{}: {text}", crate::loader::walk::position(value)));
        set_permissions(permissions, value, c, f);
    }
    if login.timeout_ns > 0 {
        c.auth_timeout_ns = login.timeout_ns;
    }
    (c.user, c.password) = (login.user, login.password);
}

/// The credentials that servers present to each other.
pub(crate) struct Login {
    pub(crate) user: Option<String>,
    pub(crate) password: Option<Secret>,
    /// Login timeout, nanoseconds; 0 if it is not set.
    pub(crate) timeout_ns: u64,
    permissions: Option<Permissions>,
}

/// Reads an `authorization` block that allows only a single user. `block` names the enclosing block in errors.
pub(crate) fn single_user_login(block: &str, value: &Value, f: &mut Diagnostics) -> Login {
    let mut auth = Authorization::default();
    let before = f.errors.len();
    authorization::read(value, &mut auth, f);
    if auth.token.is_some() {
        f.error(value, format!("{block} authorization does not support tokens"));
    }
    if !auth.users.is_empty() {
        f.errors.truncate(before);
        f.error(
            value,
            format!("{block} authorization does not allow multiple users"),
        );
    }
    Login {
        user: auth.user,
        password: auth.password.map(Secret::new),
        timeout_ns: auth.timeout_ns,
        permissions: auth.default_permissions.map(std::sync::Arc::unwrap_or_clone),
    }
}

/// Reads the list of servers to connect to.
pub(crate) fn routes(value: &Value, f: &mut Diagnostics) -> Vec<RouteUrl> {
    if value.as_list().is_none() {
        f.mismatch(value, "[]interface {}");
        return Vec::new();
    }
    urls("route", RouteUrl::parse, value, f)
}

/// Reads server URLs with `parse`. `link_type` names their type in errors.
pub(crate) fn urls(
    link_type: &str,
    parse: fn(&str) -> Option<RouteUrl>,
    value: &Value,
    f: &mut Diagnostics,
) -> Vec<RouteUrl> {
    let mut seen = BTreeMap::new();
    let mut urls = Vec::new();
    for item in value.as_list().unwrap_or_else(|| std::slice::from_ref(value)) {
        let Some(text) = f.text(item) else { continue };
        let redacted = crate::redact_url(&text, "xxxxx");
        match parse(&text) {
            None => f.error(item, format!("error parsing {link_type} url [{redacted:?}]")),
            Some(_) if seen.insert(text, ()).is_some() => {
                let text = format!("invalid use of field {redacted:?}: Duplicate {link_type} entry detected");
                f.warnings
                    .push(format!("{}: {text}", crate::loader::walk::position(item)));
            }
            Some(url) => urls.push(url),
        }
    }
    urls
}
