//! Top-level keys that are parsed elsewhere or ignored. They are listed so that a misspelt key is still an error.

use natterjack_conf::Value;

use crate::loader::walk::Diagnostics;
use crate::table::{cluster, is_enabled, presentation};

/// Keys that belong to [`crate::Settings`] rather than to [`crate::Options`].
const SETTINGS_KEYS: &[&str] = &[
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
    "syslog",
    "remote_syslog",
];

/// The warning that a profiling option, such as `prof_port`, is ignored.
pub(crate) fn profiler_warning(name: &str) -> String {
    format!("{name:?} is ignored: there is no Go profiler")
}

/// Handles a top-level `key` that is not part of `Options`: records it as unsupported unless it is switched off.
/// Returns `false` if the key is unknown.
pub(crate) fn handle_key(key: &str, value: &Value, findings: &mut Diagnostics) -> bool {
    if matches!(key, "prof_port" | "prof_block_rate") {
        if is_enabled(value) {
            findings.remark(value, &profiler_warning(key));
        }
        return true;
    }
    if !SETTINGS_KEYS.contains(&key) {
        return presentation::REPORTS.has(key);
    }
    // Checked here, not where the block is read, to report errors in the order of the top-level keys.
    if let ("cluster", Some(map)) = (key, value.as_map()) {
        for (name, inner) in map {
            if !cluster::BLOCK.has(name) {
                findings.unknown(name, inner);
            }
        }
    }
    if is_enabled(value) && !(key == "remote_syslog" && value.as_text() == Some("")) {
        findings.add_unsupported(key, value);
    }
    true
}
