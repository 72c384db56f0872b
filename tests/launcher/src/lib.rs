//! Starts server processes for tests, benchmarks and conformance runs.
//!
//! [`Launcher`] starts a [`Server`] in a temporary directory, on a loopback port that the server chooses and reports in its
//! ports file. [`Process`] is the layer below, for callers that build the command line themselves. Dropping either kills the
//! process. Any program that takes nats-server's flags works.
//!
//! [`Seaweed`] is an S3 service, and [`HttpProxy`] makes one slow or unreachable.

mod http_proxy;
mod ports;
mod process;
mod programs;
mod seaweed;
mod server;

pub use http_proxy::{HttpProxy, ProxyMode, Traffic};
pub use ports::free_ports;
pub use process::Process;
pub use programs::{
    WITHOUT_NATS_SERVER, earlier_nats_server, nats_cli, nats_server, optional_nats_server, own_program,
    server_program, without_package_variables,
};
pub use rustix::process::Signal;
pub use seaweed::Seaweed;
pub use server::{Launcher, Log, Server};
