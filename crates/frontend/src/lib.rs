//! The listeners and connection tasks of clients: NATS, WebSocket and MQTT. Each task parses its protocol and publishes
//! through the broker's router. MQTT uses JetStream as any client does, by sending requests.
#![doc(hidden)]
#![allow(missing_docs, unnameable_types, reason = "internal to the server")]

pub mod client;
pub mod mqtt;
pub mod websocket;

use natterjack_net::listen::BindError;

/// A listener cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    #[error("Unable to listen for MQTT connections: {0}")]
    Mqtt(BindError),
    #[error("Unable to listen for websocket connections: {0}")]
    WebSocket(BindError),
}
