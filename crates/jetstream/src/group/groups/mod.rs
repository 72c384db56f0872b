//! Consumers with their own raft group, on a subset of their stream's servers. The group's leader serves the consumer
//! from its replica of the stream, and logs deliveries and acks only in the group.
//!
//! ```text
//!   stream's log:  create ────────▶ summary ─────▶ summary ─▶ close ───────▶ final summary
//!   group's log:        └▶ changes ─┴─▶ changes ──┴───────────────└▶ seal ──┘
//! ```
//!
//! - Create: the stream's leader logs the members and a random token. The group starts from the consumer's committed
//!   state.
//! - Open: an ack is confirmed once the group commits it. Each entry carries the stream index that its proposer had
//!   applied, and a new leader serves only after it has applied the stream that far.
//! - Summary: the group's committed state is copied to the stream's log periodically, so that every replica of the
//!   stream has a recent one. A restarted member continues from the later of its checkpoint and the last summary.
//! - Close: the group's leader stops serving and logs a seal. The sealed summary returns the consumer to the stream's
//!   leader.
//!
//! Membership never changes: the stream's leader ends the group and creates another from its final state. If a group
//! that loses a server does not seal in time, it is ended at its last summary. Later acks are lost then, and their
//! messages are redelivered.

mod consumer_replica;
mod lifecycle;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use natterjack_jsapi::consumer::ConsumerConfig;
use natterjack_store::LogId;

use consumer_replica::{ConsumerReplica, Role};
pub use lifecycle::GroupServers;

use super::StreamGroup;
use crate::clock::Now;
use crate::consumer::{CONSUMER_DELETED, ConsumerGroup, GroupState, INITIAL_LOG_ID, LEADERSHIP_CHANGE};
use crate::effect::Effects;

/// Identifies a consumer's group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct GroupKey {
    /// Consumer id.
    pub consumer: u32,
    /// See [`ConsumerGroup::token`].
    pub token: u32,
}

/// A consumer with its own raft group.
#[derive(Debug, Clone, Copy)]
pub struct GroupedConsumer<'a> {
    /// Identifies the group.
    pub key: GroupKey,
    /// Name of the consumer.
    pub name: &'a str,
    /// Configuration of the consumer.
    pub config: &'a ConsumerConfig,
    /// The group's members and status.
    pub group: &'a ConsumerGroup,
}

/// A raft event from this server's member of a consumer's group.
#[derive(Debug, Clone, Copy)]
pub enum GroupEvent<'a> {
    /// An entry was committed.
    Committed {
        /// Log position of the entry.
        at: LogId,
        /// Payload of the entry.
        entry: &'a [u8],
        /// The proposal id, if this server proposed the entry.
        flight: Option<u64>,
    },
    /// A leader's first entry was committed.
    Elected {
        /// Log position of the entry.
        at: LogId,
        /// Whether this server is the new leader.
        is_mine: bool,
    },
    /// The log rejected the proposal with this id, but may accept the next.
    Refused(u64),
    /// This server is no longer the leader.
    Deposed,
}

/// An action for the driver of the consumers' groups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GroupAction {
    /// Propose an entry.
    Propose {
        /// The group.
        key: GroupKey,
        /// Term in which this server leads the group.
        term: u64,
        /// Proposal id.
        flight: u64,
        /// Payload of the entry.
        entry: Bytes,
    },
    /// Pass these bytes to [`StreamGroup::on_summary`] on the stream's leader. A lost report is repeated.
    Report(Vec<u8>),
    /// Transfer the leadership, then call [`StreamGroup::resume_group`].
    Transfer {
        /// The group.
        key: GroupKey,
        /// The next leader; 0 for any.
        to: u64,
    },
}

/// A stream replica's state for its consumers' groups.
#[derive(Debug, Default)]
pub(super) struct Groups {
    /// This server's members, by consumer.
    members: BTreeMap<u32, ConsumerReplica>,
    /// Members that may have work.
    due: BTreeSet<u32>,
    /// Decisions of this server while it leads the stream.
    plans: lifecycle::Plans,
    /// Whether the driver must reconcile its raft members with the groups.
    has_changed: bool,
}

impl Groups {
    /// Whether this server serves consumer `id` for its group.
    pub(super) fn serves(&self, id: u32) -> bool {
        self.members.get(&id).is_some_and(|member| member.serves)
    }

    /// Queues the reply to an ack for consumer `id` until the ack is committed.
    pub(super) fn queue_ack_reply(&mut self, id: u32, reply: Option<&[u8]>) {
        if let (Some(member), Some(reply)) = (self.members.get_mut(&id), reply) {
            member.open.ack_replies.push(reply.to_vec());
            self.due.insert(id);
        }
    }

    /// Marks consumer `id` as inactive. Returns `false` if this server does not serve it for a group.
    pub(super) fn mark_inactive(&mut self, id: u32) -> bool {
        let member = self.members.get_mut(&id).filter(|member| member.serves);
        member.is_some_and(|member| {
            member.mark_inactive();
            self.due.insert(id);
            true
        })
    }

    /// Returns the bytes of changes not yet proposed to their groups, and the number of ack replies that wait for them.
    pub(super) fn unlogged(&self) -> (usize, usize) {
        let open = self.due.iter().filter_map(|id| Some(&self.members.get(id)?.open));
        open.fold((0, 0), |(bytes, ack_replies), open| {
            (
                bytes.saturating_add(open.changes.len()),
                ack_replies.saturating_add(open.ack_replies.len()),
            )
        })
    }

    fn member_mut(&mut self, key: GroupKey) -> Option<&mut ConsumerReplica> {
        let member = self
            .members
            .get_mut(&key.consumer)
            .filter(|member| member.token == key.token)?;
        self.due.insert(key.consumer);
        Some(member)
    }
}

impl StreamGroup {
    /// Iterates over the consumers with a committed group.
    pub fn consumer_groups(&self) -> impl Iterator<Item = GroupedConsumer<'_>> {
        self.replica.iter().flat_map(|replica| {
            let applied = &replica.consumers;
            applied.groups.by_consumer.iter().filter_map(|(id, group)| {
                let (name, config) = applied.name_and_config(*id)?;
                let key = GroupKey {
                    consumer: *id,
                    token: group.token,
                };
                Some(GroupedConsumer {
                    key,
                    name,
                    config,
                    group,
                })
            })
        })
    }

    /// The group of a consumer. On the stream's leader this includes a group whose creation is not committed yet.
    #[must_use]
    pub fn consumer_group(&self, id: u32) -> Option<&ConsumerGroup> {
        let replica = self.replica.as_ref()?;
        let applied = replica.consumers.groups.by_consumer.get(&id);
        applied.or_else(|| replica.groups.plans.uncommitted.get(&id))
    }

    /// Returns whether groups were created, ended or changed leaders since the last call.
    pub fn take_groups_changed(&mut self) -> bool {
        let replica = self.replica.as_mut();
        replica.is_some_and(|replica| std::mem::take(&mut replica.groups.has_changed))
    }

    /// Initializes this server's member of a group from the later of its `checkpoint` and the last summary. Returns the
    /// log position after which the member continues, and the state at that position.
    pub fn open_group(
        &mut self,
        key: GroupKey,
        checkpoint: Option<(LogId, &[u8])>,
        fx: &mut dyn Effects,
    ) -> Option<(LogId, Vec<u8>)> {
        let applied = &self.replica.as_ref()?.consumers;
        let group = applied.groups.by_consumer.get(&key.consumer);
        let summarized = group.filter(|group| group.token == key.token)?.at;
        // A later term with a lower index means that all members lost entries, and have continued without them.
        let own = checkpoint.filter(|(at, _)| *at >= summarized);
        let (at, progress) = match own.and_then(|(at, state)| Some((at, GroupState::decode(state)?))) {
            Some(own) => own,
            None => (
                summarized,
                GroupState::from_stream(applied.state(key.consumer)?, self.applied),
            ),
        };
        let member = self.replica.as_mut()?.groups.member_mut(key);
        if at != INITIAL_LOG_ID
            || member.is_none_or(|member| !matches!(member.role, Role::Provisional { .. }))
        {
            self.remove_member(key.consumer, fx);
        }
        let state = progress.encode();
        let members = &mut self.replica.as_mut()?.groups.members;
        let member = members
            .entry(key.consumer)
            .or_insert_with(|| ConsumerReplica::new(key.token));
        (member.at, member.state) = (at, progress);
        Some((at, state))
    }

    /// The applied state of a group, for a checkpoint of its member.
    #[must_use]
    pub fn group_state(&self, key: GroupKey) -> Option<Vec<u8>> {
        let member = self.replica.as_ref()?.groups.members.get(&key.consumer)?;
        (member.token == key.token).then(|| member.state.encode())
    }

    /// Handles an event of a member that continues from [`Self::open_group`].
    pub fn on_group_event(&mut self, key: GroupKey, event: GroupEvent<'_>, fx: &mut dyn Effects) {
        let Some(replica) = &mut self.replica else { return };
        let described = replica.consumers.name_and_config(key.consumer);
        let (Some(member), Some((_, config))) = (replica.groups.member_mut(key), described) else {
            return;
        };
        let mut confirmed = Vec::new();
        let stops = member.on_event(event, config.ack_policy, &mut confirmed);
        for reply in confirmed {
            self.consumers.confirm_ack(&reply, fx);
        }
        if stops {
            self.pause_member(key.consumer, fx);
        }
    }

    /// Requests a leadership transfer of a consumer's group to `to`, which starts once this server's changes are
    /// committed. Returns `false` if this server does not lead the group.
    pub fn transfer_group_leadership(&mut self, id: u32, to: u64) -> bool {
        let Some(groups) = self.replica.as_mut().map(|replica| &mut replica.groups) else {
            return false;
        };
        let is_led = groups
            .members
            .get_mut(&id)
            .is_some_and(|member| member.request_transfer(to));
        groups.due.extend(is_led.then_some(id));
        is_led
    }

    /// Completes a [`GroupAction::Transfer`]. This server resumes serving if it still leads.
    pub fn resume_group(&mut self, key: GroupKey) {
        if let Some(member) = self
            .replica
            .as_mut()
            .and_then(|replica| replica.groups.member_mut(key))
        {
            member.resume();
        }
    }

    /// Marks all groups as due for the next [`Self::run_groups`]. Call four times a second.
    pub fn tick_groups(&mut self) {
        if let Some(groups) = self.replica.as_mut().map(|replica| &mut replica.groups) {
            groups.due.extend(groups.members.keys());
        }
    }

    /// When changes of a group are due, monotonic.
    #[must_use]
    pub fn groups_deadline_ns(&self) -> Option<u64> {
        let groups = &self.replica.as_ref()?.groups;
        let due = groups
            .due
            .iter()
            .filter_map(|id| groups.members.get(id)?.deadline_ns());
        due.min()
    }

    /// Starts or stops serving the consumers of due groups, and returns the actions for the driver. `may_serve` is
    /// whether this server is able to serve.
    pub fn run_groups(&mut self, may_serve: bool, now: Now, fx: &mut dyn Effects) -> Vec<GroupAction> {
        self.route_changes_to_groups();
        let due = self.replica.as_mut().map(|r| std::mem::take(&mut r.groups.due));
        let mut actions = Vec::new();
        for id in due.into_iter().flatten() {
            self.update_serving(id, may_serve, now, fx);
            let Some(replica) = &mut self.replica else { break };
            let Some(member) = replica.groups.members.get_mut(&id) else {
                continue;
            };
            if let Some(group) = replica.consumers.groups.by_consumer.get(&id) {
                actions.extend(member.take_entry(id, group, self.applied, now));
                actions.extend(member.take_transfer(id, now));
                actions.extend(member.take_report(id, group, replica.served.me, now));
            }
            if member.has_work() {
                replica.groups.due.insert(id);
            }
        }
        actions
    }

    /// Starts or stops serving consumer `id`, according to this server's role in its group.
    fn update_serving(&mut self, id: u32, may_serve: bool, now: Now, fx: &mut dyn Effects) {
        let Some(replica) = &mut self.replica else { return };
        let Some(member) = replica.groups.members.get_mut(&id) else {
            return;
        };
        let group = replica.consumers.groups.by_consumer.get(&id);
        let is_wanted = may_serve && member.wants_to_serve(group, now);
        if member.serves && !is_wanted {
            self.pause_member(id, fx);
        } else if is_wanted
            && member.is_ready(self.applied)
            && let Some(created) = replica.consumers.created_at(id, &member.state)
        {
            member.start_serving();
            self.consumers
                .start_serving(&created, self.stream.store.as_mut(), now);
            self.route_changes_to_groups();
        }
    }

    /// Moves the changes of consumers served for their own groups to those groups, so that they stay out of the
    /// stream's log.
    pub(super) fn route_changes_to_groups(&mut self) {
        let groups = self.replica.as_mut().map(|replica| &mut replica.groups);
        let Some(groups) = groups.filter(|groups| !groups.members.is_empty()) else {
            return;
        };
        for taken in self.consumers.take_changes_of(|id| groups.serves(id)) {
            if let Some(member) = groups.members.get_mut(&taken.id) {
                member.add(taken.changes, taken.is_urgent);
                groups.due.insert(taken.id);
            }
        }
    }

    /// Stops serving consumer `id` for its group. The group's leader still logs the outstanding changes.
    fn pause_member(&mut self, id: u32, fx: &mut dyn Effects) {
        self.route_changes_to_groups();
        let Some(replica) = &mut self.replica else { return };
        if !replica
            .groups
            .members
            .get_mut(&id)
            .is_some_and(ConsumerReplica::pause)
        {
            return;
        }
        replica.groups.due.insert(id);
        if replica.leads {
            self.consumers.stop_serving_for_group(id, LEADERSHIP_CHANGE, fx);
        } else {
            self.consumers.stop_serving(id, LEADERSHIP_CHANGE, fx);
        }
    }

    fn remove_member(&mut self, id: u32, fx: &mut dyn Effects) {
        self.pause_member(id, fx);
        if let Some(replica) = &mut self.replica {
            replica.groups.members.remove(&id);
        }
    }

    /// Stops serving for all groups, because this replica's role changes or its messages are replaced. Groups that this
    /// server leads resume when they can.
    pub(super) fn pause_groups(&mut self, fx: &mut dyn Effects) {
        let members = self
            .replica
            .iter()
            .flat_map(|replica| replica.groups.members.keys());
        for id in members.copied().collect::<Vec<u32>>() {
            self.pause_member(id, fx);
        }
    }

    /// Reconciles the local members with committed group records and consumer deletions. Returns whether a group has
    /// ended.
    pub(super) fn reconcile_groups(&mut self, fx: &mut dyn Effects) -> bool {
        let Some(replica) = &mut self.replica else {
            return false;
        };
        let summarized = std::mem::take(&mut replica.consumers.groups.summarized);
        for id in summarized.into_iter().filter(|_| replica.leads) {
            if let Some(state) = replica.consumers.state(id) {
                self.consumers.apply_group_summary(id, state);
            }
        }
        if !std::mem::take(&mut replica.consumers.groups.has_changed) {
            return false;
        }
        let (applied, groups) = (&mut replica.consumers, &mut replica.groups);
        groups.has_changed = true;
        groups.due.extend(groups.members.keys());
        let has_ended = !applied.groups.ended.is_empty();
        groups.plans.drop_committed(applied, replica.leads);
        let token = |id: &u32| {
            let group = applied.groups.by_consumer.get(id);
            group
                .or_else(|| groups.plans.uncommitted.get(id))
                .map(|group| group.token)
        };
        let ended = groups
            .members
            .iter()
            .filter(|(id, member)| token(id) != Some(member.token));
        let ended: Vec<(u32, bool)> = ended.map(|(id, _)| (*id, applied.state(*id).is_none())).collect();
        let leads = replica.leads;
        for (id, is_deleted) in ended {
            if !is_deleted {
                self.remove_member(id, fx);
            } else if let Some(replica) = &mut self.replica {
                replica.groups.members.remove(&id);
                // The stream's leader deletes its consumers itself.
                if !leads {
                    self.consumers.stop_serving(id, CONSUMER_DELETED, fx);
                }
            }
        }
        has_ended
    }
}
