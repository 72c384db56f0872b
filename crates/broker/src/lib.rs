//! Core NATS: accounts, the router, logins, and the routes, gateways and leaf nodes that link servers.
//!
//! - [`broker`] holds the state that all tasks share, and [`active_config`] the part of it that a reload replaces.
//! - [`account`] holds subscriptions, [`router`] delivers messages to them, and [`conn`] is the receiving connection.
//! - [`login`], [`operator`] and [`ocsp`] decide who may connect.
//! - [`link`] connects to other servers, and [`system`] publishes the events of the system account.
//! - [`preempt`] keeps one account's long work from delaying the others.
//!
//! The tasks of client connections are in `natterjack-frontend`. This crate reaches the layers above only through the
//! traits `JetStreamHooks`, `PeerHooks` and `RequestHandlers`.
#![allow(missing_docs, unnameable_types, reason = "internal to the server")]

pub mod account;
pub mod active_config;
pub mod broker;
pub mod conn;
pub mod hooks;
pub mod link;
pub mod login;
pub mod mqtt;
pub mod ocsp;
pub mod operator;
pub mod preempt;
pub mod router;
pub mod system;
