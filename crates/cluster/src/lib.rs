//! Decisions of a JetStream cluster, as functions of state and time. Internal to the server; reads no clock, file or socket.
#![doc(hidden)]

pub mod bootstrap;
pub mod identity;
pub mod quorum;
pub mod repair;
