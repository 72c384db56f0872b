//! What JetStream knows of the streams in which a server keeps MQTT state.

use crate::consumer::ConsumerConfig;

/// Prefix of their names.
const PREFIX: &str = "$MQTT_";

/// Consumer metadata that numbers the connections of a session. An update with a lower number is refused, and any other
/// may change the deliver subject although the old one has subscribers.
pub const EPOCH: &str = "mqtt.epoch";

/// Whether the server keeps `stream` for MQTT.
#[must_use]
pub fn is_own_stream(stream: &str) -> bool {
    stream.starts_with(PREFIX)
}

/// The [`EPOCH`] of a consumer.
#[must_use]
pub fn epoch(config: &ConsumerConfig) -> Option<u64> {
    config.metadata.get(EPOCH)?.parse().ok()
}

/// Prefix of the reply subjects of MQTT 5 requests. Responders are usually allowed to publish to inboxes. A stream that
/// stores such a request does not answer it.
pub const REPLY_PREFIX: &str = "_INBOX.$MQTT.";
