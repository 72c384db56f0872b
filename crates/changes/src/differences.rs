//! Compares two JSON configurations, field by field.

use natterjack_jsapi::extensions::metadata::{Asset, Metadata};
use serde_json::Value;

/// A field that differs. A missing value is null.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Difference {
    /// The field's name.
    pub key: String,
    /// Its value before the change.
    pub old: Value,
    /// Its value after the change.
    pub new: Value,
}

/// Returns the fields that differ. Ignores the order of arrays and the metadata that servers add, and treats absent,
/// zero and empty values as equal. The `natterjack.*` settings that `new` omits are no difference, since they are kept.
#[must_use]
pub fn differences(old: &Value, new: &Value) -> Vec<Difference> {
    let [old, new] = [old.clone(), with_kept_settings(old, new)].map(|mut config| {
        strip_server_metadata(&mut config);
        config
    });
    let [old_keys, new_keys] =
        [&old, &new].map(|config| config.as_object().into_iter().flat_map(|o| o.keys()));
    old_keys
        .chain(new_keys.filter(|key| old.get(key).is_none()))
        .filter(|key| !is_same(key, &old[key], &new[key]))
        .map(|key| Difference {
            key: key.clone(),
            old: old[key].clone(),
            new: new[key].clone(),
        })
        .collect()
}

/// The configuration of a stream or consumer after an update from `old` to `new`, which keeps the `natterjack.*` settings
/// that it omits.
#[must_use]
pub fn with_kept_settings(old: &Value, new: &Value) -> Value {
    let metadata = |config: &Value| serde_json::from_value::<Option<Metadata>>(config["metadata"].clone());
    let mut new = new.clone();
    if let (Ok(Some(before)), Ok(after), true) = (metadata(old), metadata(&new), new.is_object()) {
        let mut after = after.unwrap_or_default();
        for asset in [Asset::Stream, Asset::Consumer] {
            asset.keep_omitted(&before, &mut after);
        }
        if !after.is_empty() {
            new["metadata"] = after.into_iter().collect();
        }
    }
    new
}

/// Removes the metadata that servers add.
pub fn strip_server_metadata(config: &mut Value) {
    if let Some(metadata) = config.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.retain(|key, _| !key.starts_with("_nats."));
        if metadata.is_empty()
            && let Some(config) = config.as_object_mut()
        {
            config.remove("metadata");
        }
    }
}

fn is_same(key: &str, old: &Value, new: &Value) -> bool {
    let sorted = |list: &[Value]| {
        let mut list: Vec<String> = list.iter().map(Value::to_string).collect();
        list.sort_unstable();
        list
    };
    match (old, new) {
        // The order of delays matters.
        (Value::Array(old), Value::Array(new)) if key != "backoff" => sorted(old) == sorted(new),
        _ => old == new || (is_empty(old) && is_empty(new)),
    }
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(is_on) => !is_on,
        Value::Number(number) => number.as_i64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(list) => list.is_empty(),
        Value::Object(fields) => fields.is_empty(),
    }
}
