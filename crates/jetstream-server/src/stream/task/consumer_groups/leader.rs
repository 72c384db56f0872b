//! The stream leader's duties for consumer groups: plans which groups exist on which servers, announces their lost
//! quorums, and parks requests that need a consumer's exact state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use natterjack_cluster::driver::{group_servers, ready_servers};
use natterjack_jetstream::{GroupServers, GroupedConsumer, Now};
use natterjack_jsapi::{ApiError, errors};
use natterjack_net::clock;
use natterjack_raft::member::ServerId;

use super::ClusterContext;
use crate::meta::consumer_quorum_lost;
use crate::reconcile::quorum::QuorumLoss;
use crate::stream::inbox::Call;
use crate::stream::task::StreamTask;

/// How long a request waits for a consumer group to close. Its client has timed out by then.
const PARK_TIMEOUT_NS: u64 = 10_000_000_000;
/// Maximum number of parked requests. Further ones are dropped.
const PARKED_MAX: usize = 256;

/// A request that waits for a consumer's group to close.
struct ParkedRequest {
    consumer: u32,
    deadline_ns: u64,
    call: Call,
}

/// State that is used only while this server leads the stream.
#[derive(Default)]
pub(super) struct LeaderState {
    /// Whether a consumer still needed a group at the last check.
    needed_groups: bool,
    parked: Vec<ParkedRequest>,
    /// The groups without a quorum, by token.
    quorum_losses: BTreeMap<u32, QuorumLoss>,
}

impl StreamTask {
    /// Whether a consumer has begun to need a group since the last call.
    pub(super) fn take_planning_trigger(&mut self) -> bool {
        let needs_groups = self.group.may_need_groups();
        !std::mem::replace(&mut self.consumer_groups.leader_state.needed_groups, needs_groups) && needs_groups
    }

    /// Creates and closes consumer groups, if this server leads the stream.
    pub(super) fn plan_groups(&mut self, cluster: &ClusterContext, now: Now) {
        let Some(node) = cluster.node().filter(|_| !self.is_follower) else {
            self.consumer_groups.leader_state = LeaderState::default();
            return;
        };
        let Some(assigned) = node
            .meta
            .read(|registry| registry.group(cluster.stream_group).cloned())
        else {
            return;
        };
        let peers = cluster.peers.all();
        let staying = &group_servers(&assigned, &peers);
        let servers = GroupServers {
            staying,
            ready: &ready_servers(staying, &self.stream.raft_status().members, &peers),
        };
        self.group.plan_groups(servers, now, &mut self.outbox);
        self.consumer_groups.leader_state.needed_groups = self.group.may_need_groups();
        let online = cluster.peers.online_servers();
        let mut previous = std::mem::take(&mut self.consumer_groups.leader_state.quorum_losses);
        for GroupedConsumer { name, group, .. } in self.group.consumer_groups() {
            if quorum_error(&group.servers, &online).is_none() {
                continue;
            }
            let time = Instant::now();
            let mut quorum_loss = previous
                .remove(&group.token)
                .unwrap_or_else(|| QuorumLoss::new(time));
            if quorum_loss.take_advisory_due(time) {
                consumer_quorum_lost(node, &mut self.outbox, &self.stream, name);
            }
            self.consumer_groups
                .leader_state
                .quorum_losses
                .insert(group.token, quorum_loss);
        }
    }

    /// The error for requests about a consumer whose own group has no quorum.
    pub(crate) fn consumer_quorum_error(&self, id: u32) -> Option<ApiError> {
        let group = self.group.consumer_group(id)?;
        quorum_error(&group.servers, &self.cluster_context()?.peers.online_servers())
    }

    /// Runs `call` once the stream has the exact state of consumer `id`. If the consumer has its own group, that group
    /// is closed first and recreated afterwards.
    pub(crate) fn run_without_group(&mut self, id: u32, call: impl FnOnce(&mut Self) + Send + 'static) {
        if self.group.consumer_group(id).is_none() {
            return call(self);
        }
        if self.consumer_groups.leader_state.parked.len() < PARKED_MAX {
            self.group.close_group(id, 0);
            self.consumer_groups.leader_state.parked.push(ParkedRequest {
                consumer: id,
                deadline_ns: clock::mono() + PARK_TIMEOUT_NS,
                call: Box::new(call),
            });
        }
    }

    /// Runs the parked requests whose groups have closed, and drops the expired ones.
    pub(super) fn run_parked(&mut self, now: Now) {
        for parked in std::mem::take(&mut self.consumer_groups.leader_state.parked) {
            if self.is_follower || parked.deadline_ns <= now.mono_ns {
                continue;
            }
            if self.group.consumer_group(parked.consumer).is_some() {
                self.consumer_groups.leader_state.parked.push(parked);
            } else {
                (parked.call)(self);
            }
        }
    }
}

/// nats-server's error for a consumer on `servers`, unless a quorum of them is online.
fn quorum_error(servers: &[ServerId], online_servers: &BTreeSet<ServerId>) -> Option<ApiError> {
    match servers
        .iter()
        .filter(|server| online_servers.contains(server))
        .count()
    {
        0 => Some(errors::CONSUMER_OFFLINE),
        online if online * 2 <= servers.len() => Some(errors::CLUSTER_NOT_AVAIL),
        _ => None,
    }
}
