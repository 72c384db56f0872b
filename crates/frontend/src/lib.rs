//! The listeners and connection tasks of clients: NATS, WebSocket and MQTT. Each task parses its protocol and publishes
//! through the broker's router. MQTT uses JetStream as any client does, by sending requests.
#![doc(hidden)]
#![allow(missing_docs, unnameable_types, reason = "internal to the server")]

pub mod client;
pub mod mqtt;
pub mod websocket;
