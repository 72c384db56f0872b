//! Opens and accepts raft channels: over routes, gateways and the legacy handshake.

pub(crate) mod accept;
pub(crate) mod client;
pub(crate) mod dial;
mod executor;
pub(crate) mod legacy;
pub(crate) mod paths;
mod upgrade;
