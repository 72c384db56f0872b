//! Tests with two replicas of a stream.

mod groups;
mod readers;
pub(super) mod replicas;
mod served;
