//! Starts server processes for tests, benchmarks and conformance runs.
//!
//! [`Launcher`] starts a [`Server`] in a temporary directory, on a loopback port that the server chooses and reports in its
//! ports file. [`Process`] is the layer below, for callers that build the command line themselves. Dropping either kills the
//! process. Any program that takes nats-server's flags works.

mod ports;
mod process;
mod programs;
mod server;

pub use ports::free_ports;
pub use process::Process;
pub use programs::{
    WITHOUT_NATS_SERVER, earlier_nats_server, nats_cli, nats_server, optional_nats_server, own_program,
    server_program, without_package_variables,
};
pub use rustix::process::Signal;
pub use server::{Launcher, Log, Server};
