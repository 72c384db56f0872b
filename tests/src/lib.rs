//! Tools of every workspace test: a server child process, deadlines, and seeded bytes. Never speaks the protocol on behalf
//! of a test and never knows the server's insides.
//!
//! The server under test is the one of `NATTERJACK_SERVER`, else `natterjack-server` of the target folder that the
//! test itself lies in. Any binary with the flags of nats-server will do, which is how the tests themselves are tested.

mod archive;
mod binary;
mod certificates;
mod cluster;
mod jetstream;
pub mod patient;
mod raw;
mod responder;
mod server;
mod stall;
mod stream;
mod wait;

pub use archive::{Snapshot, restore, snapshot};
pub use binary::{Finished, finish, is_original, server_binary, version_lines};
pub use certificates::Authority;
pub use cluster::{cluster, cluster_of, cluster_with, healthy, joined, led, newcomer, newcomer_config};
pub use jetstream::{
    Refusal, api, collect, fill, memory_and_file, nothing_waits, one, refusal_of, sequences, take,
};
pub use natterjack_launcher::{nats_server, optional_nats_server};
pub use raw::{Noise, RawConnection, still_served};
pub use responder::{Certified, Responder};
pub use server::{Options, Server, free_ports, get};
pub use stall::{Flood, StallingDisk, padded_publish};
pub use stream::{consumer, durable, nine, on_both, waits};
pub use wait::{eventually, run, run_within, settled, within};

/// Result of a test: any error fails it, with its text.
pub type Outcome<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;
