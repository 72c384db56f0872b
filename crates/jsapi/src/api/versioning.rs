//! API levels: the level that a configuration requires, and the metadata that records it (ADR-44).

use std::collections::BTreeMap;

use crate::consumer::{AckPolicy, ConsumerConfig, PriorityPolicy};
use crate::stream::{PersistMode, StreamConfig};

/// The level of this implementation.
pub const API_LEVEL: i64 = 5;
/// Version of nats-server whose API this is.
pub const NATS_SERVER_VERSION: &str = "2.15.1";

/// Metadata key: level the asset needs.
pub const REQUIRED_LEVEL_KEY: &str = "_nats.req.level";
/// Metadata key: version of the responding server.
pub const SERVER_VERSION_KEY: &str = "_nats.ver";
/// Metadata key: API level of the responding server.
pub const SERVER_LEVEL_KEY: &str = "_nats.level";

/// The level a stream configuration needs.
#[must_use]
pub fn stream_level(config: &StreamConfig) -> i64 {
    if config.allow_batched {
        return 4;
    }
    if config.allow_msg_counter
        || config.allow_atomic
        || config.allow_msg_schedules
        || config.persist_mode == PersistMode::Async
    {
        return 2;
    }
    i64::from(config.allow_msg_ttl || config.subject_delete_marker_ttl.0 > 0)
}

/// The level a consumer configuration needs.
#[must_use]
pub fn consumer_level(config: &ConsumerConfig) -> i64 {
    if config.ack_policy == AckPolicy::FlowControl {
        return 4;
    }
    let paused = config.pause_until.is_some_and(|t| !t.is_zero());
    let grouped = config.priority_policy != PriorityPolicy::None || !config.priority_groups.is_empty();
    // A negative timeout counts too, since it is only corrected afterwards.
    i64::from(paused || grouped || config.priority_timeout.0 != 0)
}

/// Prepares metadata for storage: sets the required level and removes the responding server's keys.
pub fn set_stored(metadata: &mut BTreeMap<String, String>, level: i64) {
    remove_server_keys(metadata);
    metadata.insert(REQUIRED_LEVEL_KEY.into(), level.to_string());
}

/// Adds the responding server's version and level, for responses.
pub fn add_server_keys(metadata: &mut BTreeMap<String, String>) {
    metadata.insert(SERVER_VERSION_KEY.into(), NATS_SERVER_VERSION.into());
    metadata.insert(SERVER_LEVEL_KEY.into(), API_LEVEL.to_string());
}

/// Removes the responding server's version and level. List responses show the stored metadata.
pub fn remove_server_keys(metadata: &mut BTreeMap<String, String>) {
    metadata.remove(SERVER_VERSION_KEY);
    metadata.remove(SERVER_LEVEL_KEY);
}

/// Removes all versioning keys, for comparing configurations.
pub fn strip(metadata: &mut BTreeMap<String, String>) {
    metadata.retain(|key, _| !key.starts_with("_nats."));
}
