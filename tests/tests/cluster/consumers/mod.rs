//! Replicated consumers.

mod deliveries;
mod groups;
mod leaders;
mod offline;
mod ordering;
mod readers;
mod replicas;
