//! Tests of deliveries, acks and timers on a single server.

mod advisories;
mod consume;
mod explain;
mod lifetimes;
mod syncs;
mod waits;
mod work;
