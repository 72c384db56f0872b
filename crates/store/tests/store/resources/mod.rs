//! Bounds on memory and reads.

mod bounds;
mod budget;
mod holes;
mod large;
mod leaving;
mod lookups;
mod replay;
