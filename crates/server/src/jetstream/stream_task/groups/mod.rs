//! Drives the consumer groups of a replicated stream: the separate raft groups that some of its consumers have. Runs a
//! local member for each group that includes this server, and executes the actions that the stream's state machine
//! returns for them.

mod leading;
mod members;

use std::collections::BTreeMap;
use std::sync::Arc;

use natterjack_cluster::driver::{ConsumerStartup, consumer_group_number};
use natterjack_jetstream::{GroupAct, GroupEvent, GroupKey, Now};
use natterjack_raft::Member;
use natterjack_raft::member::{Flight, ServerId};
use natterjack_store::EntryBody;

use super::{Log, StreamTask};
use crate::jetstream::JetStream;
use crate::jetstream::meta::{self, MetaGroup};
use crate::peers::{Peers, Topic};
use leading::Leading;
use members::Local;

/// Interval of the periodic work on all consumer groups of a stream.
const TICK_NS: u64 = 250_000_000;

/// The published state of a consumer group, for other tasks.
#[derive(Debug, Clone)]
pub(crate) struct ShownGroup {
    pub(in crate::jetstream) key: GroupKey,
    /// Name of the consumer.
    pub(crate) consumer: String,
    /// Whether the consumer's config sets `mem_storage`.
    pub(crate) is_in_memory: bool,
    pub(crate) servers: Vec<ServerId>,
    /// The local member, if there is one.
    pub(crate) member: Option<Arc<Member>>,
}

/// Lifecycle of [`ConsumerGroups`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    /// The logs of groups that closed before the start have not been removed yet.
    #[default]
    Unswept,
    Running,
    /// The server is stopping, is closing the replica, or is not clustered.
    Left,
}

/// The stream task's state for its consumer groups.
#[derive(Default)]
pub(super) struct Groups {
    locals: BTreeMap<GroupKey, Local>,
    startup: ConsumerStartup,
    /// Whether the local members must be reconciled with the stream's groups.
    is_stale: bool,
    stage: Stage,
    tick_at: Option<u64>,
    leading: Leading,
}

impl Groups {
    pub(super) fn new(log: &Log) -> Self {
        let Log::Member(part) = log else {
            return Self::default();
        };
        Self {
            startup: ConsumerStartup::new(&part.driver),
            is_stale: true,
            ..Self::default()
        }
    }
}

/// The handles that a clustered stream needs to run consumer groups.
#[derive(Clone)]
struct Cluster {
    jetstream: Arc<JetStream>,
    peers: Arc<Peers>,
    /// Raft group id of the stream.
    stream: u64,
}

impl Cluster {
    const fn number(&self, key: GroupKey) -> u64 {
        consumer_group_number(self.stream, key.token)
    }

    fn meta(&self) -> Option<&Arc<MetaGroup>> {
        self.jetstream.group()
    }
}

impl StreamTask {
    fn cluster(&self) -> Option<Cluster> {
        let Log::Member(part) = &self.log else { return None };
        let jetstream = Arc::clone(&part.account.upgrade()?.jetstream);
        Some(Cluster {
            peers: Arc::clone(jetstream.host.peers()?),
            stream: part.network.group()?,
            jetstream,
        })
    }

    /// Monotonic time at which the consumer groups need the next round.
    pub(super) fn groups_deadline_ns(&self) -> Option<u64> {
        let tick = self.groups.tick_at?;
        Some(
            self.group
                .groups_deadline_ns()
                .map_or(tick, |changes| changes.min(tick)),
        )
    }

    /// Starts and stops local members, and creates and closes groups. Runs in each round before consumers deliver.
    pub(super) fn tend_groups(&mut self, now: Now) {
        self.groups.is_stale |= self.group.take_group_news();
        let is_tick = self.groups.tick_at.is_some_and(|at| at <= now.mono_ns);
        let plans = self.take_wish_to_plan() || is_tick;
        let sweeps = self.groups.stage == Stage::Unswept && self.may_sweep();
        if !plans && !sweeps && !self.groups.is_stale {
            return self.run_groups(now);
        }
        let Some(cluster) = self.cluster().filter(|_| self.groups.stage != Stage::Left) else {
            return self.leave_groups();
        };
        if self.has_reached_start() && std::mem::take(&mut self.groups.is_stale) {
            self.match_members(&cluster);
        }
        if sweeps {
            self.sweep_logs(&cluster);
        }
        self.run_parked(now);
        if plans {
            self.plan_groups(&cluster, now);
        }
        if is_tick {
            self.group.tick_groups();
            self.look_after_members(&cluster, now);
        }
        let leads_some = !self.follows && self.group.consumer_groups().next().is_some();
        let has_work = leads_some || !self.groups.locals.is_empty() || self.group.may_lack_groups();
        let next = self.groups.tick_at.filter(|_| !is_tick);
        self.groups.tick_at = has_work.then(|| next.unwrap_or(now.mono_ns + TICK_NS));
        self.run_groups(now);
    }

    /// Whether the stream has applied the entries that its log had at the start, or another leader has overwritten
    /// them.
    fn has_reached_start(&mut self) -> bool {
        let Log::Member(part) = &self.log else { return true };
        self.groups.startup.is_over(&part.driver)
    }

    /// Whether the stream knows every group with a local log, so that any other log is stale.
    fn may_sweep(&mut self) -> bool {
        self.has_reached_start() && !self.stream.doubts()
    }

    fn sweep_logs(&mut self, cluster: &Cluster) {
        self.groups.stage = Stage::Running;
        let mut ended = cluster.jetstream.group_logs(cluster.stream);
        ended.retain(|number| {
            !self
                .groups
                .locals
                .keys()
                .any(|key| cluster.number(*key) == *number)
        });
        for number in ended {
            let jetstream = Arc::clone(&cluster.jetstream);
            tokio::spawn(async move { jetstream.remove_group_log(number).await });
        }
    }

    /// Executes the pending actions of the groups: proposals, summaries and leadership transfers.
    pub(super) fn run_groups(&mut self, now: Now) {
        let Log::Member(part) = &self.log else { return };
        if self.groups.tick_at.is_none() {
            return;
        }
        let may_serve = !part.driver.is_suspended() && part.network.can_write();
        for act in self.group.run_groups(may_serve, now, &mut self.wire) {
            match act {
                GroupAct::Propose {
                    key,
                    term,
                    flight,
                    entry,
                } => {
                    if let Some(member) = self.groups.member(key) {
                        member.propose(term, EntryBody::Command(entry), Flight(flight));
                    }
                }
                GroupAct::Report(summary) => self.send_summary(&summary),
                GroupAct::Transfer { key, to } => self.transfer_group(key, to),
                _ => {}
            }
        }
    }

    fn send_summary(&mut self, summary: &[u8]) {
        if !self.follows {
            return self.group.on_summary(summary);
        }
        if let (Some(cluster), Some(leader)) = (self.cluster(), self.stream.replicas().leader) {
            meta::report(&cluster.peers, Topic::Summary, cluster.stream, leader, summary);
        }
    }

    /// Transfers the leadership of a consumer group to `to`, or to any eligible member if `to` is 0.
    fn transfer_group(&mut self, key: GroupKey, to: ServerId) {
        let (Some(cluster), Some(member)) = (self.cluster(), self.groups.member(key).cloned()) else {
            return self.group.resume_group(key);
        };
        let stream = Arc::clone(&self.stream);
        tokio::spawn(async move {
            // If the transfer fails, this member remains the leader.
            if to != 0 {
                let _failed = member.transfer(to).await;
            } else if let Some(meta) = cluster.meta() {
                let _failed = meta.hand_over(&member, None).await;
            }
            stream.call(move |task| task.group.resume_group(key));
        });
    }

    /// Publishes the groups' state for other tasks.
    fn show_groups(&self) {
        let groups = self.group.consumer_groups().map(|grouped| ShownGroup {
            key: grouped.key,
            consumer: grouped.name.to_owned(),
            is_in_memory: grouped.config.mem_storage,
            servers: grouped.group.servers.clone(),
            member: self.groups.member(grouped.key).cloned(),
        });
        *self.stream.groups.lock() = groups.collect();
    }

    /// Detaches this server from all consumer groups. The caller stops [their members](ConsumerGroupInfo::member).
    pub(super) fn leave_groups(&mut self) {
        (self.groups.stage, self.groups.is_stale, self.groups.tick_at) = (Stage::Left, false, None);
        for key in std::mem::take(&mut self.groups.locals).into_keys() {
            self.group
                .on_group_event(key, GroupEvent::Deposed, &mut self.wire);
        }
    }
}
