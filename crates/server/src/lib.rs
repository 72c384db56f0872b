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

mod banner;
mod configuration;
mod monitor;
mod process;
mod reload;
mod run;
mod server;
mod system_api;
mod tools;

#[cfg(any(fuzzing, feature = "fuzz"))]
pub use natterjack_net::socket::io::s2::fuzz_s2;
pub use run::main;
