//! Commands that observe an account or a server: usage, events, live views and latency.

pub(crate) mod account;
mod certificates;
pub(crate) mod events;
pub(crate) mod graph;
pub(crate) mod latency;
pub(crate) mod top;
mod top_keys;
pub(crate) mod traffic;
