//! Reads JSON as the API's types. Configurations that are sent back to a server stay JSON, which keeps unknown fields.

use anyhow::anyhow;
use natterjack_jsapi::json::{self, GoFields};
use serde_json::{Value, json};

/// Reads `value` as a `T`. Unknown fields are ignored, and missing or `null` ones have their default.
pub(crate) fn from_value<T: GoFields + Default>(value: &Value) -> anyhow::Result<T> {
    json::from_slice(&serde_json::to_vec(value)?).map_err(|error| anyhow!("{error}"))
}

/// Like [`from_value`], but a field with an unknown keyword or type has its default too, as servers of other versions need.
/// Where that default would be a dangerous guess, as for the retention policy, compare the JSON instead.
pub(crate) fn lenient<T: GoFields + Default>(value: &Value) -> T {
    let read = |value: &Value| from_value::<T>(value).ok();
    read(value)
        .or_else(|| read(&readable_part(value, &|part| read(part).is_some())?))
        .unwrap_or_default()
}

/// `value` without the innermost fields and items that `is_readable` rejects.
fn readable_part(value: &Value, is_readable: &dyn Fn(&Value) -> bool) -> Option<Value> {
    if is_readable(value) {
        return Some(value.clone());
    }
    let field = |(key, value): (&String, &Value)| {
        Some((
            key.clone(),
            readable_part(value, &|part| is_readable(&json!({key: part})))?,
        ))
    };
    let item = |item| readable_part(item, &|part| is_readable(&json!([part])));
    let part = match value {
        Value::Object(fields) => Value::Object(fields.iter().filter_map(field).collect()),
        Value::Array(items) => items.iter().filter_map(item).collect(),
        _ => return None,
    };
    is_readable(&part).then_some(part)
}

/// The items of an array; none for any other value.
pub(crate) fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use natterjack_jsapi::stream::StreamInfo;

    use super::*;

    #[test]
    fn what_a_newer_server_adds_does_not_hide_the_rest() {
        let info = json!({
            "config": {"name": "S", "compression": "zstd", "subjects": null, "sources": [{"name": "A", "opt_start_seq": "x"}]},
            "state": {"messages": 3, "deleted": {"ranges": []}}, "created": "soon", "future": 1,
        });
        assert!(from_value::<StreamInfo>(&info).is_err());
        let StreamInfo { config, state, .. } = lenient(&info);
        assert_eq!(
            (&*config.name, &*config.sources[0].name, state.messages),
            ("S", "A", 3)
        );
        for other in [Value::Null, json!("text"), json!([1])] {
            assert_eq!(lenient::<StreamInfo>(&other), StreamInfo::default());
        }
    }
}
