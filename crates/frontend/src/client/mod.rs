//! Connections of NATS clients: one task each, from the handshake to the teardown.

pub mod accept;
mod connect;
#[cfg(test)]
#[cfg(debug_assertions)]
mod cost_tests;
pub(crate) mod handshake;
mod limits;
pub(crate) mod login;
pub mod mqtt_login;
mod publish;
mod pulls;
mod read;
mod reconfigure;
pub(crate) mod session;
mod subscribe;
mod task;
mod teardown;
mod trace;
