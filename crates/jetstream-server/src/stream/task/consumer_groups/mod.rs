//! Drives the consumer groups of a replicated stream: the separate raft groups that some of its consumers have. Runs a
//! local member for each group that includes this server, and executes the actions that the stream's state machine
//! returns for them.

mod leader;
mod members;

use std::collections::BTreeMap;
use std::sync::Arc;

use natterjack_cluster::driver::{ConsumerStartup, consumer_group_number};
use natterjack_jetstream::{GroupAction, GroupEvent, GroupKey, Now};
use natterjack_peers::{Peers, Topic};
use natterjack_raft::Member;
use natterjack_raft::member::{ProposalId, ServerId};
use natterjack_store::EntryBody;

use super::{Log, StreamTask};
use crate::reconcile::node::ClusterNode;
use crate::{JetStream, meta};
use leader::LeaderState;
use members::LocalMember;

/// Interval of the periodic work on all consumer groups of a stream.
const TICK_INTERVAL_NS: u64 = 250_000_000;

/// The published state of a consumer group, for other tasks.
#[derive(Debug, Clone)]
pub struct ConsumerGroupInfo {
    pub(crate) key: GroupKey,
    /// Name of the consumer.
    pub consumer: String,
    /// Whether the consumer's config sets `mem_storage`.
    pub is_in_memory: bool,
    pub servers: Vec<ServerId>,
    /// The local member, if there is one.
    pub member: Option<Arc<Member>>,
}

/// Lifecycle of [`ConsumerGroups`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    /// The logs of groups that closed before the start have not been removed yet.
    #[default]
    Starting,
    Running,
    /// The server is stopping, is closing the replica, or is not clustered.
    Stopped,
}

/// The stream task's state for its consumer groups.
#[derive(Default)]
pub(super) struct ConsumerGroups {
    members: BTreeMap<GroupKey, LocalMember>,
    startup: ConsumerStartup,
    /// Whether the local members must be reconciled with the stream's groups.
    is_stale: bool,
    stage: Stage,
    tick_at: Option<u64>,
    leader_state: LeaderState,
}

impl ConsumerGroups {
    pub(super) fn new(log: &Log) -> Self {
        let Log::Member(replication) = log else {
            return Self::default();
        };
        Self {
            startup: ConsumerStartup::new(&replication.driver),
            is_stale: true,
            ..Self::default()
        }
    }
}

/// The handles that a clustered stream needs to run consumer groups.
#[derive(Clone)]
struct ClusterContext {
    jetstream: Arc<JetStream>,
    peers: Arc<Peers>,
    /// Raft group id of the stream.
    stream_group: u64,
}

impl ClusterContext {
    const fn group_id(&self, key: GroupKey) -> u64 {
        consumer_group_number(self.stream_group, key.token)
    }

    fn node(&self) -> Option<&Arc<ClusterNode>> {
        self.jetstream.cluster_node()
    }
}

impl StreamTask {
    fn cluster_context(&self) -> Option<ClusterContext> {
        let Log::Member(replication) = &self.log else {
            return None;
        };
        let jetstream = Arc::clone(&replication.account.upgrade()?.jetstream);
        Some(ClusterContext {
            peers: Arc::clone(jetstream.host.peers()?),
            stream_group: replication.network.group()?,
            jetstream,
        })
    }

    /// Monotonic time at which the consumer groups need the next round.
    pub(super) fn groups_deadline_ns(&self) -> Option<u64> {
        let tick = self.consumer_groups.tick_at?;
        Some(
            self.group
                .groups_deadline_ns()
                .map_or(tick, |changes| changes.min(tick)),
        )
    }

    /// Starts and stops local members, and creates and closes groups. Runs in each round before consumers deliver.
    pub(super) fn maintain_groups(&mut self, now: Now) {
        self.consumer_groups.is_stale |= self.group.take_groups_changed();
        let is_tick = self.consumer_groups.tick_at.is_some_and(|at| at <= now.mono_ns);
        let should_plan = self.take_planning_trigger() || is_tick;
        let should_remove_logs =
            self.consumer_groups.stage == Stage::Starting && self.may_remove_stale_logs();
        if !should_plan && !should_remove_logs && !self.consumer_groups.is_stale {
            return self.run_groups(now);
        }
        let Some(cluster) = self
            .cluster_context()
            .filter(|_| self.consumer_groups.stage != Stage::Stopped)
        else {
            return self.leave_groups();
        };
        if self.has_replayed_log() && std::mem::take(&mut self.consumer_groups.is_stale) {
            self.reconcile_members(&cluster);
        }
        if should_remove_logs {
            self.remove_stale_logs(&cluster);
        }
        self.run_parked(now);
        if should_plan {
            self.plan_groups(&cluster, now);
        }
        if is_tick {
            self.group.tick_groups();
            self.tick_members(&cluster, now);
        }
        let coordinates_groups = !self.is_follower && self.group.consumer_groups().next().is_some();
        let has_work =
            coordinates_groups || !self.consumer_groups.members.is_empty() || self.group.may_need_groups();
        let next = self.consumer_groups.tick_at.filter(|_| !is_tick);
        self.consumer_groups.tick_at = has_work.then(|| next.unwrap_or(now.mono_ns + TICK_INTERVAL_NS));
        self.run_groups(now);
    }

    /// Whether the stream has applied the entries that its log had at the start, or another leader has overwritten
    /// them.
    fn has_replayed_log(&mut self) -> bool {
        let Log::Member(replication) = &self.log else {
            return true;
        };
        self.consumer_groups.startup.is_complete(&replication.driver)
    }

    /// Whether the stream knows every group with a local log, so that any other log is stale.
    fn may_remove_stale_logs(&mut self) -> bool {
        self.has_replayed_log() && !self.stream.is_recovering()
    }

    fn remove_stale_logs(&mut self, cluster: &ClusterContext) {
        self.consumer_groups.stage = Stage::Running;
        let mut ended = cluster.jetstream.consumer_logs(cluster.stream_group);
        ended.retain(|group_id| {
            !self
                .consumer_groups
                .members
                .keys()
                .any(|key| cluster.group_id(*key) == *group_id)
        });
        for group_id in ended {
            let jetstream = Arc::clone(&cluster.jetstream);
            tokio::spawn(async move { jetstream.remove_consumer_log(group_id).await });
        }
    }

    /// Executes the pending actions of the groups: proposals, summaries and leadership transfers.
    pub(super) fn run_groups(&mut self, now: Now) {
        let Log::Member(replication) = &self.log else {
            return;
        };
        if self.consumer_groups.tick_at.is_none() {
            return;
        }
        let may_serve = !replication.driver.is_suspended() && replication.network.can_write();
        for act in self.group.run_groups(may_serve, now, &mut self.outbox) {
            match act {
                GroupAction::Propose {
                    key,
                    term,
                    flight: proposal_id,
                    entry,
                } => {
                    if let Some(member) = self.consumer_groups.member(key) {
                        member.propose(term, EntryBody::Command(entry), ProposalId(proposal_id));
                    }
                }
                GroupAction::Report(summary) => self.send_summary(&summary),
                GroupAction::Transfer { key, to } => self.transfer_group(key, to),
                _ => {}
            }
        }
    }

    fn send_summary(&mut self, summary: &[u8]) {
        if !self.is_follower {
            return self.group.on_summary(summary);
        }
        if let (Some(cluster), Some(leader)) = (self.cluster_context(), self.stream.raft_status().leader) {
            meta::send_report(
                &cluster.peers,
                Topic::GroupSummary,
                cluster.stream_group,
                leader,
                summary,
            );
        }
    }

    /// Transfers the leadership of a consumer group to `to`, or to any eligible member if `to` is 0.
    fn transfer_group(&mut self, key: GroupKey, to: ServerId) {
        let (Some(cluster), Some(member)) =
            (self.cluster_context(), self.consumer_groups.member(key).cloned())
        else {
            return self.group.resume_group(key);
        };
        let stream = Arc::clone(&self.stream);
        tokio::spawn(async move {
            // If the transfer fails, this member remains the leader.
            if to != 0 {
                let _failed = member.transfer_leadership(to).await;
            } else if let Some(node) = cluster.node() {
                let _failed = node.leadership().hand_over(&member, None).await;
            }
            stream.submit(move |task| task.group.resume_group(key));
        });
    }

    /// Publishes the groups' state for other tasks.
    fn publish_groups(&self) {
        let groups = self.group.consumer_groups().map(|grouped| ConsumerGroupInfo {
            key: grouped.key,
            consumer: grouped.name.to_owned(),
            is_in_memory: grouped.config.mem_storage,
            servers: grouped.group.servers.clone(),
            member: self.consumer_groups.member(grouped.key).cloned(),
        });
        *self.stream.consumer_groups.lock() = groups.collect();
    }

    /// Detaches this server from all consumer groups. The caller stops [their members](ConsumerGroupInfo::member).
    pub(super) fn leave_groups(&mut self) {
        (
            self.consumer_groups.stage,
            self.consumer_groups.is_stale,
            self.consumer_groups.tick_at,
        ) = (Stage::Stopped, false, None);
        for key in std::mem::take(&mut self.consumer_groups.members).into_keys() {
            self.group
                .on_group_event(key, GroupEvent::Deposed, &mut self.outbox);
        }
    }
}
