//! The top-level keys outside the server's own tables: sections with readers of their own, and ignored keys.

use natterjack_conf::Value;

use crate::loader::walk::Diagnostics;
use crate::table::{access, cluster, is_enabled, operator, policies, presentation, store, tiers, tls};

/// Top-level blocks whose tables declare only the keys inside them.
const BLOCKS: [&str; 8] = [
    "cluster",
    "gateway",
    "leafnodes",
    "leaf",
    "proxies",
    "websocket",
    "ws",
    "mqtt",
];

/// Whether a top-level `key`, in lower case, has a reader of its own.
fn is_section(key: &str) -> bool {
    BLOCKS.contains(&key)
        || tls::TOP.has(key)
        || operator::TOP.has(key)
        || policies::TOP.has(key)
        || tiers::TOP.has(key)
        || store::TOP.has(key)
        || access::TOP.has(key)
        || presentation::TOP.has(key)
        || presentation::SYSLOG.has(key)
        || presentation::REPORTS.has(key)
}

/// The warning that a profiling option, such as `prof_port`, is ignored.
pub(crate) fn profiler_warning(name: &str) -> String {
    format!("{name:?} is ignored: there is no Go profiler")
}

/// Handles a top-level `key` that the server's own tables lack. Returns `false` if the key is unknown.
pub(crate) fn handle_key(key: &str, value: &Value, findings: &mut Diagnostics) -> bool {
    if matches!(key, "prof_port" | "prof_block_rate") {
        if is_enabled(value) {
            findings.remark(value, &profiler_warning(key));
        }
        return true;
    }
    // Checked here, not where the block is read, to report errors in the order of the top-level keys.
    if let ("cluster", Some(map)) = (key, value.as_map()) {
        for (name, inner) in map {
            if !cluster::BLOCK.has(name) {
                findings.unknown(name, inner);
            }
        }
    }
    is_section(key)
}
