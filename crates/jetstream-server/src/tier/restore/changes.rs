//! The changes that a restore makes to the saved configurations, so that they fit another cluster.

use natterjack_jsapi::extensions::tier::ConfigChanges;
use natterjack_jsapi::stream::StreamConfig;
use natterjack_jsapi::{ApiError, errors, json};
use serde_json::{Map, Value};

/// The fields that may change. The saved messages and consumers depend on the others.
const FIELDS: [&str; 12] = [
    "placement",
    "num_replicas",
    "max_bytes",
    "max_msgs",
    "max_age",
    "max_msgs_per_subject",
    "max_msg_size",
    "max_consumers",
    "consumer_limits",
    "duplicate_window",
    "compression",
    "description",
];

#[derive(Debug, Clone, Default)]
pub(super) struct Changes(Map<String, Value>);

fn invalid(problem: impl std::fmt::Display) -> ApiError {
    errors::stream_invalid_config(format_args!("config: {problem}"))
}

fn to_value(config: &StreamConfig) -> Result<Value, ApiError> {
    serde_json::from_slice(&json::to_vec(config)).map_err(invalid)
}

fn from_value(config: &Value) -> Result<StreamConfig, ApiError> {
    json::from_slice(config.to_string().as_bytes()).map_err(invalid)
}

impl Changes {
    pub(super) fn parse(ConfigChanges(text): &ConfigChanges) -> Result<Self, ApiError> {
        if text.is_empty() {
            return Ok(Self::default());
        }
        let fields: Map<String, Value> = serde_json::from_str(text).map_err(invalid)?;
        if let Some(name) = fields.keys().find(|name| !FIELDS.contains(&name.as_str())) {
            return Err(invalid(format_args!(
                "a restore cannot change {name:?}, only {}",
                FIELDS.join(", ")
            )));
        }
        from_value(&fields.clone().into()).map(|_| Self(fields))
    }

    pub(super) fn sets_replicas(&self) -> bool {
        self.0.contains_key("num_replicas")
    }

    /// `config` with the changes. Those of an object, such as the placement, replace only the fields that they name.
    pub(super) fn apply(&self, config: &StreamConfig) -> Result<StreamConfig, ApiError> {
        if self.0.is_empty() {
            return Ok(config.clone());
        }
        let mut config = to_value(config)?;
        for (name, value) in &self.0 {
            match (&mut config[name], value) {
                (Value::Object(old), Value::Object(new)) => old.extend(new.clone()),
                (old, new) => old.clone_from(new),
            }
        }
        from_value(&config)
    }

    /// `config` with the changed fields as the checks of a new stream have corrected them in `checked`.
    pub(super) fn corrected(
        &self,
        config: &StreamConfig,
        checked: &StreamConfig,
    ) -> Result<StreamConfig, ApiError> {
        if self.0.is_empty() {
            return Ok(config.clone());
        }
        let (mut config, mut checked) = (to_value(config)?, to_value(checked)?);
        for name in self.0.keys() {
            config[name] = checked[name].take();
        }
        // An enumeration refuses null.
        if let Some(fields) = config.as_object_mut() {
            fields.retain(|_, value| !value.is_null());
        }
        from_value(&config)
    }
}
