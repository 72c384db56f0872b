//! Catch-up, repair and membership changes.

mod copies;
mod membership;
pub(crate) mod repairs;
pub(crate) mod rescue;
