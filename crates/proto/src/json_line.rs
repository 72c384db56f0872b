//! Protocol lines that carry one JSON object: `INFO` and `CONNECT`.

use serde::Serialize;

/// The `skip_serializing_if` predicate for fields with their default value.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Appends `value` as JSON between `start` and `end`.
pub(crate) fn append(out: &mut Vec<u8>, start: &[u8], value: &impl Serialize, end: &[u8]) {
    out.extend_from_slice(start);
    let encoded = serde_json::to_writer(&mut *out, value);
    debug_assert!(encoded.is_ok(), "a struct of plain fields always encodes");
    out.extend_from_slice(end);
}
