//! The store through its public interface, on real files and on simulated disks.

mod commit;
mod corruption;
mod disk;
mod erase;
mod folders;
mod linked;
mod offload;
mod purged;
mod relaxed;
mod replicas;
mod resources;
mod reused;
mod sealed;
mod snapshot;
