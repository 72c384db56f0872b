//! The surroundings of the servers: network, disks and clocks.

pub(crate) mod clocks;
pub(crate) mod disks;
pub(crate) mod network;
pub(crate) mod preload;
pub(crate) mod production;
