//! Names of top-level keys that are read elsewhere or ignored, so that a misspelt one is still an error. Names only.

use natterjack_conf::Value;

use crate::table::{asks, cluster, presentation};
use crate::walk::Findings;

/// Keys that [`crate::Settings`] have a place for, and [`crate::Options`] have not.
const READ_APART: &[&str] = &[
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
pub(crate) fn no_profiler(name: &str) -> String {
    format!("{name:?} is ignored: there is no Go profiler")
}

/// Sets `key` aside if options have no place for it; `false` if no such key exists. Switches that are off ask for nothing.
pub(crate) fn section(key: &str, value: &Value, findings: &mut Findings) -> bool {
    if matches!(key, "prof_port" | "prof_block_rate") {
        if asks(value) {
            findings.remark(value, &no_profiler(key));
        }
        return true;
    }
    if !READ_APART.contains(&key) {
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
    if asks(value) && !(key == "remote_syslog" && value.as_text() == Some("")) {
        findings.not_yet(key, value);
    }
    true
}
