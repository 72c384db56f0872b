//! The client against servers: `target/debug/natterjack-server`, or the binary that `NATTERJACK_SERVER` names.
#![expect(clippy::unwrap_used, reason = "a server that fails is a failed test")]

mod connection;
mod hello;
mod jetstream;
mod names;
mod ordering;
mod pull;
mod secure;
mod server;
mod services;
mod stores;
mod support;
mod tier;
mod walks;
