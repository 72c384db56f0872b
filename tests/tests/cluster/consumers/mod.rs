//! Replicated consumers.

mod groups;
mod leaders;
mod offline;
mod replicas;
