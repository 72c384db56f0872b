//! Clusters in one process and in virtual time. The control plane, raft members, streams and stores are the code that ships; disks,
//! network, clocks, clients and the operator are simulated by seed. The same seed gives the same run.
#![forbid(unsafe_code)]

mod checks;
mod clients;
mod disk;
mod faults;
mod healing;
mod logs;
pub mod mutants;
mod network;
mod operator;
mod pace;
mod run;
mod server;
mod streams;
mod time;
mod world;

pub use faults::allow_absences;
pub use pace::Pace;
pub use run::{Report, catch_panics, run, run_at};
