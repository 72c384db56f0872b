//! Parsers for the compound values of `gateway { }`. The keys are in `table/gateways.rs`.

use natterjack_conf::Value;

use super::cluster::{single_user_login, urls};
use crate::loader::walk::Diagnostics;
use crate::security::tls::Tls;
use crate::table::gateways::{BLOCK, REMOTE};
pub(crate) use crate::topology::gateways::Gateways;
use crate::topology::gateways::{AUTH_TIMEOUT_NS, Remote};

/// Reads the block.
pub(crate) fn read(value: &Value, f: &mut Diagnostics) -> Option<Gateways> {
    let Some(map) = value.as_map() else {
        let kind = value.go_type();
        f.error(value, format!("Expected gateway to be a map, got {kind}"));
        return None;
    };
    let mut gateways = Gateways {
        auth_timeout_ns: 0,
        ..Gateways::default()
    };
    for (name, inner) in map {
        if !BLOCK.read(name, inner, &mut gateways, f) {
            f.unknown(name, inner);
        }
    }
    if gateways.auth_timeout_ns == 0 {
        let tls = gateways.tls.as_ref();
        gateways.auth_timeout_ns = tls.map_or(AUTH_TIMEOUT_NS, Tls::auth_timeout_ns);
    }
    gateways.is_enabled().then_some(gateways)
}

/// Reads the name of a cluster.
pub(crate) fn name(value: &Value, f: &mut Diagnostics) -> String {
    let name = f.text(value).unwrap_or_default();
    if name.contains(' ') {
        f.error(value, "gateway name cannot contain spaces");
    }
    name
}

/// Reads the credentials that all clusters share.
pub(crate) fn login(value: &Value, gateways: &mut Gateways, f: &mut Diagnostics) {
    let login = single_user_login("Gateway", value, f);
    if login.timeout_ns > 0 {
        gateways.auth_timeout_ns = login.timeout_ns;
    }
    (gateways.user, gateways.password) = (login.user, login.password);
}

/// Reads the other clusters.
pub(crate) fn remotes(value: &Value, f: &mut Diagnostics) -> Vec<Remote> {
    let Some(items) = value.as_list() else {
        let kind = value.go_type();
        f.error(
            value,
            format!("Expected gateways field to be an array, got {kind}"),
        );
        return Vec::new();
    };
    let mut remotes = Vec::new();
    for item in items {
        let Some(map) = item.as_map() else {
            f.expected(item, "gateway entry to be a map/struct");
            continue;
        };
        let mut remote = Remote::default();
        for (name, inner) in map {
            if !REMOTE.read(name, inner, &mut remote, f) {
                f.unknown(name, inner);
            }
        }
        remotes.push(remote);
    }
    remotes
}

/// Reads the URLs of a remote cluster.
pub(crate) fn servers(value: &Value, f: &mut Diagnostics) -> Vec<crate::topology::cluster::RouteUrl> {
    urls("gateway", Remote::url, value, f)
}

/// Reads `ping_interval` in nanoseconds, and warns if it exceeds the maximum for gateways.
pub(crate) fn ping_interval(key: &str, value: &Value, f: &mut Diagnostics) -> Option<u64> {
    let interval = f.duration(key, value).filter(|ns| *ns > 0);
    if interval.is_some_and(|ns| ns > Gateways::PING_INTERVAL_NS_MAX) {
        let text = "Gateway 'ping_interval' will reset to 15s which is the max for gateways";
        f.warnings
            .push(format!("{}: {text}", crate::loader::walk::position(value)));
    }
    interval
}
