//! Formats numbers and JSON as nats-server does in its logs, events and monitoring pages.

use serde_json::{Map, Value};

/// Formats a number with thousands separators.
pub fn format_count(n: u64) -> String {
    let digits = n.to_string();
    let mut out = String::with_capacity(digits.len() + digits.len() / 3);
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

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

#[cfg(test)]
mod tests {
    use super::format_count;

    #[test]
    fn counts_have_thousands_separators() {
        assert_eq!(
            (format_count(7).as_str(), format_count(1_234_567).as_str()),
            ("7", "1,234,567")
        );
    }
}
