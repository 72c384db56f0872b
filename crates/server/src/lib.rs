//! The Natterjack server, a drop-in replacement for `nats-server` with JetStream.
//!
//! [`EmbeddedServer`] runs it within a Rust program:
//!
//! ```
//! let store = tempfile::tempdir()?;
//! let server = natterjack_server::EmbeddedServer::builder().jetstream(store.path()).start()?;
//! println!("clients connect to {}", server.client_url());
//! server.shutdown();
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! [`main`] runs it as the whole process. This crate wires the layers together (`broker`, `frontend` and
//! `jetstream-server`), and adds what needs all of them: start-up, reload, monitoring and the system requests.

// The futures of the JetStream API nest deeper than the default allows.
#![recursion_limit = "256"]

mod banner;
mod command_line;
mod configuration;
mod embedded;
mod error;
mod monitor;
mod process;
mod reload;
mod server;
mod startup;
mod system_api;
mod tools;

pub use command_line::main;
pub use embedded::{Builder, EmbeddedServer};
pub use error::StartError;
#[cfg(any(fuzzing, feature = "fuzz"))]
pub use natterjack_net::socket::io::s2::fuzz_s2;
