//! Formats numbers and JSON as nats-server does in its logs, events and monitoring pages.

use serde_json::{Map, Value};

/// Converts a timeout to seconds as Go encodes them in JSON: whole numbers have no fraction.
pub fn seconds(ns: u64) -> Value {
    const SECOND_NS: u64 = 1_000_000_000;
    if ns.is_multiple_of(SECOND_NS) {
        return (ns / SECOND_NS).into();
    }
    std::time::Duration::from_nanos(ns).as_secs_f64().into()
}

/// Escapes `<`, `>` and `&` in JSON, as Go does.
pub fn escape(text: &str) -> String {
    text.replace('<', "\\u003c")
        .replace('>', "\\u003e")
        .replace('&', "\\u0026")
}

/// Appends the fields of the JSON object `rest` to `page`.
pub fn extend(page: &mut Map<String, Value>, rest: Value) {
    if let Value::Object(rest) = rest {
        page.extend(rest);
    }
}

/// Turns JetStream's own types into JSON values.
pub fn to_json<T: natterjack_jsapi::json::GoFields>(value: &T) -> Value {
    serde_json::from_slice(&natterjack_jsapi::json::to_vec(value)).unwrap_or_default()
}
