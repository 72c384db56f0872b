//! Catch-up, repair and membership changes.

mod copies;
mod damaged_sender;
mod disks;
mod membership;
pub(crate) mod repairs;
pub(crate) mod rescue;
