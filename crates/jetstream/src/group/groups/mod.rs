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

mod founding;
mod seat;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use natterjack_jsapi::consumer::ConsumerConfig;
use natterjack_store::LogId;

pub use founding::GroupServers;
use seat::{Role, Seat};

use super::StreamGroup;
use crate::clock::Now;
use crate::consumer::{ConsumerGroup, FOUNDED, MOVED, Progress};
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
#[non_exhaustive]
pub struct Grouped<'a> {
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
#[non_exhaustive]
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
#[non_exhaustive]
pub enum GroupAct {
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
    seats: BTreeMap<u32, Seat>,
    /// Members that may have work.
    due: BTreeSet<u32>,
    /// Decisions of this server while it leads the stream.
    plans: founding::Plans,
    /// Whether the driver must reconcile its raft members with the groups.
    has_news: bool,
}

impl Groups {
    /// Whether this server serves consumer `id` for its group.
    pub(super) fn serves(&self, id: u32) -> bool {
        self.seats.get(&id).is_some_and(|seat| seat.serves)
    }

    /// Queues the reply to an ack for consumer `id` until the ack is committed.
    pub(super) fn acked(&mut self, id: u32, reply: Option<&[u8]>) {
        if let (Some(seat), Some(reply)) = (self.seats.get_mut(&id), reply) {
            seat.open.answers.push(reply.to_vec());
            self.due.insert(id);
        }
    }

    /// Marks consumer `id` as inactive. Returns `false` if this server does not serve it for a group.
    pub(super) fn abandon(&mut self, id: u32) -> bool {
        let seat = self.seats.get_mut(&id).filter(|seat| seat.serves);
        seat.is_some_and(|seat| {
            seat.abandon();
            self.due.insert(id);
            true
        })
    }

    /// Returns the bytes of changes not yet proposed to their groups, and the number of ack replies that wait for them.
    pub(super) fn unlogged(&self) -> (usize, usize) {
        let open = self.due.iter().filter_map(|id| Some(&self.seats.get(id)?.open));
        open.fold((0, 0), |(bytes, answers), open| {
            (bytes + open.changes.len(), answers + open.answers.len())
        })
    }

    fn seat(&mut self, key: GroupKey) -> Option<&mut Seat> {
        let seat = self
            .seats
            .get_mut(&key.consumer)
            .filter(|seat| seat.token == key.token)?;
        self.due.insert(key.consumer);
        Some(seat)
    }
}

impl StreamGroup {
    /// Iterates over the consumers with a committed group.
    pub fn consumer_groups(&self) -> impl Iterator<Item = Grouped<'_>> {
        self.replica.iter().flat_map(|replica| {
            let applied = &replica.consumers;
            applied.groups.by_consumer.iter().filter_map(|(id, group)| {
                let (name, config) = applied.described(*id)?;
                let key = GroupKey {
                    consumer: *id,
                    token: group.token,
                };
                Some(Grouped {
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
        applied.or_else(|| replica.groups.plans.founded.get(&id))
    }

    /// Returns whether groups were created, ended or changed leaders since the last call.
    pub fn take_group_news(&mut self) -> bool {
        let replica = self.replica.as_mut();
        replica.is_some_and(|replica| std::mem::take(&mut replica.groups.has_news))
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
        let summed = group.filter(|group| group.token == key.token)?.at;
        let own = checkpoint.filter(|(at, _)| at.index >= summed.index);
        let (at, progress) = match own.and_then(|(at, state)| Some((at, Progress::decode(state)?))) {
            Some(own) => own,
            None => (
                summed,
                Progress::from_stream(applied.state(key.consumer)?, self.applied),
            ),
        };
        let seat = self.replica.as_mut()?.groups.seat(key);
        if at != FOUNDED || seat.is_none_or(|seat| !matches!(seat.role, Role::Founder { .. })) {
            self.leave_seat(key.consumer, fx);
        }
        let state = progress.encode();
        let seats = &mut self.replica.as_mut()?.groups.seats;
        let seat = seats.entry(key.consumer).or_insert_with(|| Seat::new(key.token));
        (seat.at, seat.progress) = (at, progress);
        Some((at, state))
    }

    /// The applied state of a group, for a checkpoint of its member.
    #[must_use]
    pub fn group_state(&self, key: GroupKey) -> Option<Vec<u8>> {
        let seat = self.replica.as_ref()?.groups.seats.get(&key.consumer)?;
        (seat.token == key.token).then(|| seat.progress.encode())
    }

    /// Handles an event of a member that continues from [`Self::open_group`].
    pub fn on_group_event(&mut self, key: GroupKey, event: GroupEvent<'_>, fx: &mut dyn Effects) {
        let Some(replica) = &mut self.replica else { return };
        let described = replica.consumers.described(key.consumer);
        let (Some(seat), Some((_, config))) = (replica.groups.seat(key), described) else {
            return;
        };
        if seat.on_event(event, config.ack_policy, fx) {
            self.pause_seat(key.consumer, fx);
        }
    }

    /// Requests a leadership transfer of a consumer's group to `to`, which starts once this server's changes are
    /// committed. Returns `false` if this server does not lead the group.
    pub fn yield_group(&mut self, id: u32, to: u64) -> bool {
        let Some(groups) = self.replica.as_mut().map(|replica| &mut replica.groups) else {
            return false;
        };
        let is_led = groups.seats.get_mut(&id).is_some_and(|seat| seat.yield_to(to));
        groups.due.extend(is_led.then_some(id));
        is_led
    }

    /// Completes a [`GroupAction::Transfer`]. This server resumes serving if it still leads.
    pub fn resume_group(&mut self, key: GroupKey) {
        if let Some(seat) = self.replica.as_mut().and_then(|replica| replica.groups.seat(key)) {
            seat.resume();
        }
    }

    /// Marks all groups as due for the next [`Self::run_groups`]. Call four times a second.
    pub fn tick_groups(&mut self) {
        if let Some(groups) = self.replica.as_mut().map(|replica| &mut replica.groups) {
            groups.due.extend(groups.seats.keys());
        }
    }

    /// When changes of a group are due, monotonic.
    #[must_use]
    pub fn groups_deadline_ns(&self) -> Option<u64> {
        let groups = &self.replica.as_ref()?.groups;
        let due = groups
            .due
            .iter()
            .filter_map(|id| groups.seats.get(id)?.deadline_ns());
        due.min()
    }

    /// Starts or stops serving the consumers of due groups, and returns the actions for the driver. `may_serve` is
    /// whether this server is able to serve.
    pub fn run_groups(&mut self, may_serve: bool, now: Now, fx: &mut dyn Effects) -> Vec<GroupAct> {
        self.divert_changes();
        let due = self.replica.as_mut().map(|r| std::mem::take(&mut r.groups.due));
        let mut acts = Vec::new();
        for id in due.into_iter().flatten() {
            self.serve_seat(id, may_serve, now, fx);
            let Some(replica) = &mut self.replica else { break };
            let Some(seat) = replica.groups.seats.get_mut(&id) else {
                continue;
            };
            if let Some(group) = replica.consumers.groups.by_consumer.get(&id) {
                acts.extend(seat.take_entry(id, group, self.applied, now));
                acts.extend(seat.take_transfer(id, now));
                acts.extend(seat.take_report(id, group, replica.served.me, now));
            }
            if seat.has_work() {
                replica.groups.due.insert(id);
            }
        }
        acts
    }

    /// Starts or stops serving consumer `id`, according to this server's role in its group.
    fn serve_seat(&mut self, id: u32, may_serve: bool, now: Now, fx: &mut dyn Effects) {
        let Some(replica) = &mut self.replica else { return };
        let Some(seat) = replica.groups.seats.get_mut(&id) else {
            return;
        };
        let group = replica.consumers.groups.by_consumer.get(&id);
        let is_wanted = may_serve && seat.wants_to_serve(group, now);
        if seat.serves && !is_wanted {
            self.pause_seat(id, fx);
        } else if is_wanted
            && seat.is_ready(self.applied)
            && let Some(created) = replica.consumers.created_at(id, &seat.progress)
        {
            seat.begin();
            self.consumers.begin(&created, self.stream.store.as_mut(), now);
            self.divert_changes();
        }
    }

    /// Moves the changes of consumers served for their own groups to those groups, so that they stay out of the
    /// stream's log.
    pub(super) fn divert_changes(&mut self) {
        let groups = self.replica.as_mut().map(|replica| &mut replica.groups);
        let Some(groups) = groups.filter(|groups| !groups.seats.is_empty()) else {
            return;
        };
        for taken in self.consumers.take_changes_of(|id| groups.serves(id)) {
            if let Some(seat) = groups.seats.get_mut(&taken.id) {
                seat.add(taken.changes, taken.is_urgent);
                groups.due.insert(taken.id);
            }
        }
    }

    /// Stops serving consumer `id` for its group. The group's leader still logs the outstanding changes.
    fn pause_seat(&mut self, id: u32, fx: &mut dyn Effects) {
        self.divert_changes();
        let Some(replica) = &mut self.replica else { return };
        if !replica.groups.seats.get_mut(&id).is_some_and(Seat::pause) {
            return;
        }
        replica.groups.due.insert(id);
        if replica.leads {
            self.consumers.leave_to_group(id, MOVED, fx);
        } else {
            self.consumers.cease(id, MOVED, fx);
        }
    }

    fn leave_seat(&mut self, id: u32, fx: &mut dyn Effects) {
        self.pause_seat(id, fx);
        if let Some(replica) = &mut self.replica {
            replica.groups.seats.remove(&id);
        }
    }

    /// Stops serving for all groups, because this replica's role changes or its messages are replaced. Groups that this
    /// server leads resume when they can.
    pub(super) fn pause_groups(&mut self, fx: &mut dyn Effects) {
        let seats = self
            .replica
            .iter()
            .flat_map(|replica| replica.groups.seats.keys());
        for id in seats.copied().collect::<Vec<u32>>() {
            self.pause_seat(id, fx);
        }
    }

    /// Reconciles the local members with committed group records and consumer deletions. Returns whether a group has
    /// ended.
    pub(super) fn settle_groups(&mut self, fx: &mut dyn Effects) -> bool {
        let Some(replica) = &mut self.replica else {
            return false;
        };
        let summed = std::mem::take(&mut replica.consumers.groups.summed);
        for id in summed.into_iter().filter(|_| replica.leads) {
            if let Some(state) = replica.consumers.state(id) {
                self.consumers.follow_group(id, state);
            }
        }
        if !std::mem::take(&mut replica.consumers.groups.has_news) {
            return false;
        }
        let (applied, groups) = (&mut replica.consumers, &mut replica.groups);
        groups.has_news = true;
        groups.due.extend(groups.seats.keys());
        let has_ended = !applied.groups.ended.is_empty();
        groups.plans.settle(applied, replica.leads);
        let token = |id: &u32| {
            let group = applied.groups.by_consumer.get(id);
            group
                .or_else(|| groups.plans.founded.get(id))
                .map(|group| group.token)
        };
        let over = groups
            .seats
            .iter()
            .filter(|(id, seat)| token(id) != Some(seat.token));
        let over: Vec<(u32, bool)> = over.map(|(id, _)| (*id, applied.state(*id).is_none())).collect();
        let leads = replica.leads;
        for (id, is_deleted) in over {
            if !is_deleted {
                self.leave_seat(id, fx);
            } else if let Some(replica) = &mut self.replica {
                replica.groups.seats.remove(&id);
                // The stream's leader deletes its consumers itself.
                if !leads {
                    self.consumers.cease(id, "409 Consumer Deleted", fx);
                }
            }
        }
        has_ended
    }
}
