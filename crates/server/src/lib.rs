//! The Natterjack server: sockets, tasks and signals around the crates that hold the rules.
//!
//! ```text
//!   listen ─▶ conn (one task each) ─▶ router ─▶ conn
//!                                        │
//!                                        ▼
//!                                 jetstream (one task per stream) ─▶ store
//! ```
//! [`main`] is the whole program; the ways a message takes are in `crates/README.md`.

// The futures of the JetStream API nest deeper than the default allows.
#![recursion_limit = "256"]

mod accept;
mod account;
mod activation;
mod active_config;
mod banner;
mod broker;
mod callout;
mod clock;
mod closed_conns;
mod configuration;
mod conn;
mod descriptors;
mod dial;
mod files;
mod format;
mod fsck;
mod gateway;
mod hooks;
mod http;
mod jetstream;
mod lame_duck;
mod leaf;
mod listen;
mod log;
mod login;
mod mailbox;
mod migrate;
mod monitor;
mod mqtt;
mod ocsp;
mod operator;
mod password_checks;
mod peers;
mod ports;
mod raft_channel;
mod reload;
mod remote;
mod route;
mod router;
mod run;
mod server;
mod server_link;
mod service_manager;
mod shutdown;
mod signal;
mod spawn;
mod system;
mod tls;
mod unauthenticated;
mod websocket;

#[cfg(any(fuzzing, test, feature = "fuzz"))]
pub use conn::io::s2::fuzz_s2;
pub use run::main;
