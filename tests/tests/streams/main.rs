//! JetStream through its API and clients.

mod api;
mod backup;
mod consumers;
mod direct_batches;
mod kv;
mod limits;
mod long_requests;
mod object_store;
mod origins;
mod publish;
#[cfg(target_os = "linux")]
mod stalled_disk;
mod streams;
#[cfg(target_os = "linux")]
mod syncs;
