//! The parts of MQTT that the router needs: delivery to subscribers, and the subjects that stay within a server. The
//! listener, sessions and streams are in `natterjack-frontend`, and the codec is in `natterjack-mqtt`.

pub mod domain;
pub mod sparkplug;
pub mod subscriber;
pub mod trace;
