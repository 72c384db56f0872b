//! The parts of MQTT that the router needs: delivery to subscribers, and the subjects that stay within a server.

pub mod domain;
pub mod sparkplug;
pub mod subscriber;
pub mod trace;
