//! The stream leader's duties for consumer groups: plans which groups exist on which servers, announces their lost
//! quorums, and parks requests that need a consumer's exact state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use natterjack_cluster::driver::{group_servers, ready_servers};
use natterjack_jetstream::{GroupServers, Grouped, Now};
use natterjack_jsapi::{ApiError, errors};
use natterjack_raft::member::ServerId;

use super::{Cluster, StreamTask};
use crate::clock;
use crate::jetstream::inbox::Call;
use crate::jetstream::meta::{Stranded, consumer_quorum_lost};

/// How long a request waits for a consumer group to close. Its client has timed out by then.
const PARKED_NS: u64 = 10_000_000_000;
/// Maximum number of parked requests. Further ones are dropped.
const PARKED_MAX: usize = 256;

/// A request that waits for a consumer's group to close.
struct Parked {
    consumer: u32,
    until_ns: u64,
    call: Call,
}

/// State that is used only while this server leads the stream.
#[derive(Default)]
pub(super) struct Leading {
    /// Whether a consumer still needed a group at the last check.
    lacked: bool,
    parked: Vec<Parked>,
    /// The groups without a quorum, by token.
    stranded: BTreeMap<u32, Stranded>,
}

impl StreamTask {
    /// Whether a consumer has begun to need a group since the last call.
    pub(super) fn take_wish_to_plan(&mut self) -> bool {
        let lacks = self.group.may_lack_groups();
        !std::mem::replace(&mut self.groups.leading.lacked, lacks) && lacks
    }

    /// Creates and closes consumer groups, if this server leads the stream.
    pub(super) fn plan_groups(&mut self, cluster: &Cluster, now: Now) {
        let Some(meta) = cluster.meta().filter(|_| !self.follows) else {
            self.groups.leading = Leading::default();
            return;
        };
        let Some(assigned) = meta.read(|registry| registry.group(cluster.stream).cloned()) else {
            return;
        };
        let peers = cluster.peers.all();
        let staying = &group_servers(&assigned, &peers);
        let servers = GroupServers {
            staying,
            ready: &ready_servers(staying, &self.stream.replicas().members, &peers),
        };
        self.group.plan_groups(servers, now, &mut self.wire);
        self.groups.leading.lacked = self.group.may_lack_groups();
        let there = cluster.peers.there();
        let mut before = std::mem::take(&mut self.groups.leading.stranded);
        for Grouped { name, group, .. } in self.group.consumer_groups() {
            if refusal(&group.servers, &there).is_none() {
                continue;
            }
            let time = Instant::now();
            let mut stranded = before.remove(&group.token).unwrap_or_else(|| Stranded::new(time));
            if stranded.take_due(time) {
                consumer_quorum_lost(meta, &mut self.wire, &self.stream, name);
            }
            self.groups.leading.stranded.insert(group.token, stranded);
        }
    }

    /// The error for requests about a consumer whose own group has no quorum.
    pub(in crate::jetstream) fn refusal_of_group(&self, id: u32) -> Option<ApiError> {
        let group = self.group.consumer_group(id)?;
        refusal(&group.servers, &self.cluster()?.peers.there())
    }

    /// Runs `call` once the stream has the exact state of consumer `id`. If the consumer has its own group, that group
    /// is closed first and recreated afterwards.
    pub(in crate::jetstream) fn without_group(
        &mut self,
        id: u32,
        call: impl FnOnce(&mut Self) + Send + 'static,
    ) {
        if self.group.consumer_group(id).is_none() {
            return call(self);
        }
        if self.groups.leading.parked.len() < PARKED_MAX {
            self.group.close_group(id, 0);
            self.groups.leading.parked.push(Parked {
                consumer: id,
                until_ns: clock::mono() + PARKED_NS,
                call: Box::new(call),
            });
        }
    }

    /// Runs the parked requests whose groups have closed, and drops the expired ones.
    pub(super) fn run_parked(&mut self, now: Now) {
        for parked in std::mem::take(&mut self.groups.leading.parked) {
            if self.follows || parked.until_ns <= now.mono_ns {
                continue;
            }
            if self.group.consumer_group(parked.consumer).is_some() {
                self.groups.leading.parked.push(parked);
            } else {
                (parked.call)(self);
            }
        }
    }
}

/// nats-server's error for a consumer on `servers`, unless a quorum of them is online.
fn refusal(servers: &[ServerId], there: &BTreeSet<ServerId>) -> Option<ApiError> {
    match servers.iter().filter(|server| there.contains(server)).count() {
        0 => Some(errors::CONSUMER_OFFLINE),
        online if online * 2 <= servers.len() => Some(errors::CLUSTER_NOT_AVAIL),
        _ => None,
    }
}
