//! Mirrors and sources: copying messages from other streams.

mod source_task;
pub(crate) mod upstream;
