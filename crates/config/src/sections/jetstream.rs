//! `jetstream`, as a block or as a switch.

use std::collections::BTreeMap;

use natterjack_conf::{Kind, Value};

use crate::loader::walk::Diagnostics;
use crate::options::{JetStream, Secret};
use crate::table::{jetstream as table, tiers};

/// The error for a `store_dir` that is set twice.
pub(crate) const DUPLICATE_STORE_DIR: &str = "Duplicate 'store_dir' configuration";

/// Reads the jetstream block.
pub(crate) fn read(value: &Value, js: &mut JetStream, f: &mut Diagnostics) {
    match &value.kind {
        Kind::Bool(on) => js.enabled = *on,
        Kind::Text(text) => match text.to_lowercase().as_str() {
            "enabled" | "enable" => js.enabled = true,
            "disabled" | "disable" => js.enabled = false,
            _ => f.error(
                value,
                format!("Expected 'enabled' or 'disabled' for string value, got '{text}'"),
            ),
        },
        Kind::Map(map) => {
            js.enabled = true;
            f.with_mismatch_position(value, |f| {
                for (key, value) in map {
                    // `sections::tiers` reads the keys of tiers.
                    if !tiers::JETSTREAM.has(key) && !table::BLOCK.read(key, value, js, f) {
                        f.unknown(key, value);
                    }
                }
            });
        }
        _ => f.error(
            value,
            format!(
                "Expected map, bool or string to define JetStream, got {}",
                value.go_type()
            ),
        ),
    }
}

/// Reads `default_js_domain`, a map from account to domain.
pub(crate) fn default_domains(value: &Value, into: &mut BTreeMap<String, String>, f: &mut Diagnostics) {
    let Some(map) = value.as_map() else {
        let kind = value.go_type();
        f.error(
            value,
            format!("error default_js_domain config: unsupported type {kind}"),
        );
        return;
    };
    f.with_mismatch_position(value, |f| {
        for (account, domain) in map {
            into.insert(account.clone(), f.text(domain).unwrap_or_default());
        }
    });
}

/// A size in bytes.
pub(crate) fn bytes(field: &str, value: &Value, f: &mut Diagnostics) -> Option<u64> {
    f.storage(field, value).and_then(|n| u64::try_from(n).ok())
}

/// Formats the value like Go's `%s`.
pub(crate) fn as_text(value: &Value) -> String {
    match value.kind {
        Kind::Integer(_) | Kind::Float(_) => format!("%!s({}={})", value.go_type(), value.go_value()),
        _ => value.go_value(),
    }
}

/// Reads an encryption key. An empty key counts as unset.
pub(crate) fn secret(value: &Value, f: &mut Diagnostics) -> Option<Secret> {
    f.text(value).filter(|text| !text.is_empty()).map(Secret::new)
}

/// Converts a queue limit. Zero or less counts as unset.
pub(crate) fn queue_limit(configured: Option<i64>) -> Option<usize> {
    configured
        .and_then(|n| usize::try_from(n).ok())
        .filter(|n| *n > 0)
}

/// Reads the block `limits`.
pub(crate) fn limits(value: &Value, js: &mut JetStream, f: &mut Diagnostics) {
    let Some(map) = value.as_map() else {
        f.error(
            value,
            format!(
                "Expected a map to define JetStreamLimits, got {}",
                value.go_type()
            ),
        );
        return;
    };
    for (key, value) in map {
        if !table::LIMITS.read(key, value, js, f) {
            f.unknown(key, value);
        }
    }
}

/// Reads the block `batch`.
pub(crate) fn batch(value: &Value, js: &mut JetStream, f: &mut Diagnostics) {
    let Some(map) = value.as_map() else {
        f.error(
            value,
            format!("Expected a map to define batch limits, got {}", value.go_type()),
        );
        return;
    };
    for (key, value) in map {
        if !table::BATCH.read(key, value, js, f) {
            f.unknown(key, value);
        }
    }
}
