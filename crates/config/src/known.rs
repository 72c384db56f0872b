//! Names of keys whose features are not here yet, so that a misspelt one is still an error. Names only.

use natterjack_conf::Value;

use crate::table::{asks, cluster};
use crate::walk::Findings;

/// A feature to come: its name, and its top-level keys.
type Feature = (&'static str, &'static [&'static str]);

/// Keys that [`crate::Settings`] have a place for, and [`crate::Options`] have not.
pub(crate) const READ_APART: &str = "";

/// Features to come.
pub(crate) const FEATURES: &[Feature] = &[
    (
        READ_APART,
        &[
            "tls",
            "https",
            "https_port",
            "allow_non_tls",
            "ocsp",
            "ocsp_cache",
            "cluster",
            "gateway",
            "leafnodes",
            "leaf",
            "proxies",
            "websocket",
            "ws",
            "mqtt",
            "default_sentinel",
            "trusted",
            "trusted_keys",
            "operator",
            "operators",
            "root",
            "roots",
            "root_operator",
            "root_operators",
            "resolver",
            "account_resolver",
            "accounts_resolver",
            "resolver_preload",
            "resolver_pinned_accounts",
            "resolver_tls",
            "log_format",
            "http_console",
            "http_console_messages",
        ],
    ),
    ("System log", &["syslog", "remote_syslog"]),
    ("Profiling", &["prof_port", "prof_block_rate"]),
];

/// Sets `key` aside if its feature is to come; `false` if no such key exists. Switches that are off ask for nothing.
pub(crate) fn section(key: &str, value: &Value, findings: &mut Findings) -> bool {
    if !FEATURES.iter().any(|(_, keys)| keys.contains(&key)) {
        return false;
    }
    // Checked here, not where the block is read, to report errors in the order of the top-level keys.
    if let ("cluster", Some(map)) = (key, value.as_map()) {
        for (name, inner) in map {
            if !cluster::BLOCK.has(name) {
                findings.unknown(name, inner);
            }
        }
    }
    if asks(value) {
        findings.not_yet(key, value);
    }
    true
}
