//! Tests with two replicas of a stream.

mod groups;
mod replicas;
mod served;
