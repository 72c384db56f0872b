//! Clusters of replicas in one process and in virtual time. The code of replicas, members, streams and stores is what ships; disks, network,
//! clocks and clients are simulated, and fail by seed. The same seed gives the same run.
#![forbid(unsafe_code)]

mod checks;
mod clients;
mod disk;
mod faults;
pub mod mutants;
mod network;
mod pace;
mod reconciler;
mod run;
mod site;
mod streams;
mod time;
mod world;

pub use faults::allow_absences;
pub use pace::Pace;
pub use run::{Report, catch_panics, run, run_at};
