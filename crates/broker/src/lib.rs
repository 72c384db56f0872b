//! Core NATS: accounts, the router, logins, and the routes, gateways and leaf nodes that link servers. It reaches the
//! layers above only through the traits `JetStreamHooks`, `PeerHooks` and `RequestHandlers`.
#![doc(hidden)]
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
pub mod router;
pub mod system;
