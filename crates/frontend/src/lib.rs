//! The listeners and connection tasks of NATS and WebSocket clients. Each task parses its protocol and publishes through
//! the broker's router. MQTT clients share the login and the permissions.
#![allow(missing_docs, unnameable_types, reason = "internal to the server")]

pub mod client;

pub mod websocket;

use natterjack_net::listen::BindError;

/// A listener cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    #[error("Unable to listen for websocket connections: {0}")]
    WebSocket(BindError),
}
