//! Opens and accepts raft channels: over routes and gateways, and through tunnels.

pub(crate) mod accept;
pub(crate) mod client;
pub(crate) mod dial;
mod executor;
pub(crate) mod paths;
mod upgrade;
