//! Deprecated aliases for items that were renamed after their release.

use std::collections::BTreeMap;

use crate::versioning::{NATS_SERVER_VERSION, add_server_keys, remove_server_keys};

/// Former name of [`NATS_SERVER_VERSION`].
#[deprecated(note = "use NATS_SERVER_VERSION")]
pub const PEER_VERSION: &str = NATS_SERVER_VERSION;

/// Former name of [`add_server_keys`].
#[deprecated(note = "renamed to `add_server_keys`")]
pub fn set_shown(metadata: &mut BTreeMap<String, String>) {
    add_server_keys(metadata);
}

/// Former name of [`remove_server_keys`].
#[deprecated(note = "renamed to `remove_server_keys`")]
pub fn clear_shown(metadata: &mut BTreeMap<String, String>) {
    remove_server_keys(metadata);
}
