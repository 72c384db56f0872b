//! Tests with two replicas of a stream.

mod groups;
pub(super) mod replicas;
mod served;
