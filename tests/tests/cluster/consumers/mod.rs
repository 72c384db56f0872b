//! Replicated consumers.

mod groups;
mod leaders;
mod offline;
mod ordering;
mod readers;
mod replicas;
