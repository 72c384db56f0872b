//! The `natterjack` command against a server: what it prints, and with which exit code. Knows nothing of its insides.
//! `NATTERJACK_SERVER` names another server, such as nats-server.
#![expect(clippy::unwrap_used, reason = "what prepares a test fails it by panicking")]

mod audits;
mod checks;
mod cluster;
mod contexts;
mod destructive;
mod doctor;
mod jetstream;
mod messages;
mod notes;
mod operators;
mod permissions;
mod proxies;
mod safety;
mod support;
mod terminal;
mod tool;
mod tools;
