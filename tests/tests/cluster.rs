//! Servers that have streams together: three processes, clients that know one of them, and servers that go and come back.

mod bursts;
mod cluster_accounts;
mod cluster_requests;
mod consumer_groups;
mod consumer_leaders;
mod consumer_replicas;
mod copies;
mod failover;
#[cfg(target_os = "linux")]
mod host_names;
mod leader_changes;
mod membership;
mod offline_consumers;
mod outages;
mod raft_channels;
mod repairs;
mod replicas;
mod rescue;
mod restart_health;
mod restarts;
mod route_pools;
#[cfg(target_os = "linux")]
mod stalled_cluster;
mod streams_together;
