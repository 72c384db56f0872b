//! The stream leader's side of consumer groups: creates them, logs their summaries, and ends them.

use std::collections::{BTreeMap, BTreeSet};

use natterjack_store::seeded;

use super::super::StreamGroup;
use super::super::log::reset_of;
use super::consumer_replica::{ConsumerReplica, PROVISIONAL_TIMEOUT_NS, Role};
use crate::clock::Now;
use crate::codec::take;
use crate::command::Command;
use crate::consumer::{
    AppliedConsumers, ConsumerGroup, GroupChange, GroupStep, LEADERSHIP_CHANGE, own_group_size,
};
use crate::effect::Effects;

/// Maximum number of groups per stream. Further consumers stay in the stream's group, since each member costs memory.
const GROUPS_MAX: usize = 256;
/// How long a group that loses a server has to seal its log before it is ended by force, nanoseconds.
const SEAL_TIMEOUT_NS: u64 = 5_000_000_000;

/// The servers of a stream, as its leader sees them.
#[derive(Debug, Clone, Copy)]
pub struct GroupServers<'a> {
    /// Servers that keep their replica of the stream.
    pub staying: &'a BTreeSet<u64>,
    /// Servers that can join a new group at once.
    pub ready: &'a BTreeSet<u64>,
}

/// Decisions that are not committed yet, or that only this leader knows.
#[derive(Debug, Default)]
pub(super) struct Plans {
    /// Records for the next entry, by consumer.
    records: Vec<(u32, Vec<u8>)>,
    /// The newest summary of each consumer, for the same entry.
    summaries: BTreeMap<u32, Vec<u8>>,
    /// Groups whose creation is not committed yet, by consumer.
    pub(super) uncommitted: BTreeMap<u32, ConsumerGroup>,
    /// When each group started closing, by token; `None` once its end is proposed.
    closing: BTreeMap<u32, Option<u64>>,
    /// The server to exclude from a consumer's next group.
    avoided: BTreeMap<u32, u64>,
}

impl Plans {
    /// Drops the decisions that are now committed in `applied`.
    pub(super) fn drop_committed(&mut self, applied: &mut AppliedConsumers, leads: bool) {
        let ended = std::mem::take(&mut applied.groups.ended);
        if !leads {
            return;
        }
        let groups = &applied.groups.by_consumer;
        self.uncommitted
            .retain(|id, _| applied.state(*id).is_some() && !groups.contains_key(id));
        self.avoided
            .extend(ended.into_iter().filter(|(_, without)| *without != 0));
        self.avoided.retain(|id, _| applied.state(*id).is_some());
        let tokens: BTreeSet<u32> = groups
            .values()
            .chain(self.uncommitted.values())
            .map(|g| g.token)
            .collect();
        self.closing.retain(|token, _| tokens.contains(token));
    }

    fn propose(&mut self, id: u32, token: u32, step: GroupStep) {
        self.records.push((id, GroupChange { token, step }.encode()));
    }
}

impl super::Groups {
    /// Whether records wait for the stream's log.
    pub(in crate::group) fn has_records(&self) -> bool {
        !self.plans.records.is_empty() || !self.plans.summaries.is_empty()
    }

    /// Takes the records for the next entry.
    pub(in crate::group) fn take_records(&mut self) -> Vec<(u32, Vec<u8>)> {
        let summaries = std::mem::take(&mut self.plans.summaries);
        summaries
            .into_iter()
            .chain(self.plans.records.drain(..))
            .collect()
    }

    /// Drops the uncommitted decisions when this server stops leading the stream.
    pub(in crate::group) fn drop_plans(&mut self) {
        let plans = std::mem::take(&mut self.plans);
        self.members.retain(|id, _| !plans.uncommitted.contains_key(id));
        self.has_changed |= !plans.uncommitted.is_empty();
    }
}

impl StreamGroup {
    /// Whether this replica leads, and a consumer may need a group that it does not have.
    #[must_use]
    pub fn may_need_groups(&self) -> bool {
        let replica = self.replica.as_ref();
        replica.is_some_and(|replica| replica.leads && replica.consumers.groups.may_need_groups)
    }

    /// Creates and ends groups to match the consumers' replica counts and `servers`. Does nothing on a follower.
    pub fn plan_groups(&mut self, servers: GroupServers<'_>, now: Now, fx: &mut dyn Effects) {
        let Some(replica) = self.replica.as_mut().filter(|replica| replica.leads) else {
            return;
        };
        let (applied, plans) = (&replica.consumers, &mut replica.groups.plans);
        for (id, group) in &applied.groups.by_consumer {
            let size = applied
                .name_and_config(*id)
                .and_then(|(_, config)| own_group_size(config, self.stream.config()));
            let has_leaving_server = group
                .servers
                .iter()
                .any(|server| !servers.staying.contains(server));
            if !has_leaving_server && size == Some(group.servers.len()) && group.closing.is_none() {
                continue;
            }
            if !plans.closing.contains_key(&group.token) && group.closing.is_none() {
                plans.propose(*id, group.token, GroupStep::Close { without: 0 });
            }
            let since = plans.closing.entry(group.token).or_insert(Some(now.mono_ns));
            // A group that loses no server waits for its quorum without a timeout, so it loses no acks.
            let loses_server = has_leaving_server || group.closing.is_some_and(|without| without != 0);
            let is_over = |since: &mut u64| {
                seeded::has("group-unsealed")
                    || (loses_server && now.mono_ns.saturating_sub(*since) >= SEAL_TIMEOUT_NS)
            };
            if since.take_if(is_over).is_some() {
                plans.propose(*id, group.token, GroupStep::End);
            }
        }
        // A reset in flight would not reach the new group.
        let resets = self.in_flight.iter().any(|(.., waiters)| waiters.reset.is_some())
            || self
                .commands
                .iter()
                .any(|(command, _)| reset_of(command).is_some());
        if self.may_need_groups() && !resets {
            self.create_groups(servers.ready, now, fx);
        }
    }

    fn create_groups(&mut self, ready: &BTreeSet<u64>, now: Now, fx: &mut dyn Effects) {
        let size = |id| own_group_size(self.consumers.config(id)?, self.stream.config());
        let without_group = self
            .consumers
            .ids()
            .filter(|id| self.consumer_group(*id).is_none());
        let without_group: Vec<(u32, usize)> = without_group.filter_map(|id| Some((id, size(id)?))).collect();
        let mut may_need_groups = false;
        for (id, size) in without_group {
            let Some(replica) = &self.replica else { return };
            let plans = &replica.groups.plans;
            // The end of a group frees a slot and sets `may_need_groups` again.
            if replica
                .consumers
                .groups
                .by_consumer
                .len()
                .saturating_add(plans.uncommitted.len())
                >= GROUPS_MAX
            {
                break;
            }
            let first = self.consumers.served_by(id).unwrap_or(replica.served.me);
            let ring = ready.range(first..).chain(ready.range(..first)).copied();
            let servers: Vec<u64> = ring
                .filter(|s| plans.avoided.get(&id) != Some(s))
                .take(size)
                .collect();
            if first == 0 || servers.len() < size {
                may_need_groups = true;
            } else {
                self.create_group(id, servers, now, fx);
            }
        }
        if let Some(replica) = &mut self.replica {
            replica.consumers.groups.may_need_groups = may_need_groups;
        }
    }

    fn create_group(&mut self, id: u32, servers: Vec<u64>, now: Now, fx: &mut dyn Effects) {
        let Some(replica) = &mut self.replica else { return };
        let groups = &mut replica.groups;
        let known = replica
            .consumers
            .groups
            .by_consumer
            .values()
            .chain(groups.plans.uncommitted.values());
        let known: BTreeSet<u32> = known.map(|group| group.token).collect();
        let mut token = u32::try_from(fx.random() >> 32).unwrap_or(0);
        while known.contains(&token) {
            token = token.wrapping_add(1);
        }
        // Log the consumer's outstanding changes first: the group starts from the state after them.
        let before = self.consumers.take_changes_of(|other| other == id).into_iter();
        groups
            .plans
            .records
            .extend(before.map(|taken| (id, taken.changes)));
        groups
            .plans
            .propose(id, token, GroupStep::Create(servers.clone()));
        groups.plans.avoided.remove(&id);
        groups.has_changed = true;
        let keeps_serving =
            self.consumers.served_by(id).is_none() && servers.first() == Some(&replica.served.me);
        groups
            .plans
            .uncommitted
            .insert(id, ConsumerGroup::new(token, servers));
        self.consumers.assign_to_group(id);
        if keeps_serving {
            let mut member = ConsumerReplica::new(token);
            member.role = Role::Provisional {
                until: now.mono_ns.saturating_add(PROVISIONAL_TIMEOUT_NS),
            };
            member.serves = true;
            groups.members.insert(id, member);
        } else {
            self.consumers.stop_serving_for_group(id, LEADERSHIP_CHANGE, fx);
        }
    }

    /// Closes a consumer's group, so that the stream's log gets its exact state. The next group excludes server
    /// `without`, unless that is 0. Call on the stream's leader.
    pub fn close_group(&mut self, id: u32, without: u64) {
        let token = self.consumer_group(id).map(|group| group.token);
        if let (Some(token), Some(replica)) = (token, self.replica.as_mut().filter(|r| r.leads)) {
            replica
                .groups
                .plans
                .propose(id, token, GroupStep::Close { without });
        }
    }

    /// Handles the content of a [`GroupAction::Report`](super::GroupAction::Report). Call on the stream's leader.
    pub fn on_summary(&mut self, mut report: &[u8]) {
        let Some(replica) = self.replica.as_mut().filter(|replica| replica.leads) else {
            return;
        };
        let id = take(&mut report).and_then(|id| u32::try_from(id).ok());
        let (Some(id), Some(is_inactive), Some(change)) =
            (id, take(&mut report), GroupChange::decode(report))
        else {
            return;
        };
        let group = replica.consumers.groups.by_consumer.get(&id);
        let (Some(group), GroupStep::Summary(summary)) = (group, &change.step) else {
            return;
        };
        if group.token != change.token || summary.at < group.at {
            return;
        }
        replica.groups.plans.summaries.insert(id, report.to_vec());
        if is_inactive != 0 {
            self.commands.push_back((Command::ConsumerDelete { id }, None));
        }
    }
}
