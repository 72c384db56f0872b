//! The connections between the servers of a cluster.

#[cfg(target_os = "linux")]
mod host_names;
mod raft_channels;
mod route_pools;
