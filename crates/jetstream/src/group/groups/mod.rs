//! Consumers with raft groups of their own, on some of their stream's servers. The leader of such a group serves its
//! consumer from its replica of the stream, and logs deliveries and acks in the group alone.
//!
//! ```text
//!   stream's log:  found ─────────▶ summary ─────▶ summary ─▶ close ───────▶ last summary
//!   group's log:        └▶ changes ─┴─▶ changes ──┴───────────────└▶ seal ──┘
//! ```
//!
//! A group never changes its members. It ends, and the stream's leader founds another from its last state.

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

/// Names the group of a consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct GroupKey {
    /// The consumer.
    pub consumer: u32,
    /// See [`ConsumerGroup::token`].
    pub token: u32,
}

/// A consumer with a group of its own.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct Grouped<'a> {
    /// Names the group.
    pub key: GroupKey,
    /// Name of the consumer.
    pub name: &'a str,
    /// Its configuration.
    pub config: &'a ConsumerConfig,
    /// Its group.
    pub group: &'a ConsumerGroup,
}

/// An event of this server's member of a consumer's group.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub enum GroupEvent<'a> {
    /// An entry was committed.
    Committed {
        /// Its position.
        at: LogId,
        /// Its content.
        entry: &'a [u8],
        /// Its number, if it was proposed here.
        flight: Option<u64>,
    },
    /// A leader's first entry was committed.
    Elected {
        /// Its position.
        at: LogId,
        /// Whether this server leads from here on.
        is_mine: bool,
    },
    /// The log did not take the proposal with this number, and may take the next.
    Refused(u64),
    /// This server does not lead any more.
    Deposed,
}

/// Work for the driver of the consumers' groups.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum GroupAct {
    /// Propose an entry.
    Propose {
        /// The group.
        key: GroupKey,
        /// Term in which this server leads it.
        term: u64,
        /// Number of the proposal.
        flight: u64,
        /// Its content.
        entry: Bytes,
    },
    /// Pass these bytes to [`StreamGroup::on_summary`] at the stream's leader. They are repeated if they are lost.
    Report(Vec<u8>),
    /// Hand the leadership over, and then call [`StreamGroup::resume_group`].
    Transfer {
        /// The group.
        key: GroupKey,
        /// The next leader; 0 for any.
        to: u64,
    },
}

/// A replica's part in the groups of its consumers.
#[derive(Debug, Default)]
pub(super) struct Groups {
    /// Groups with a member on this server, by consumer.
    seats: BTreeMap<u32, Seat>,
    /// Seats that may have work.
    due: BTreeSet<u32>,
    /// Decisions of this server while it leads the stream.
    plans: founding::Plans,
    /// Whether the driver has to compare its members with the groups.
    has_news: bool,
}

impl Groups {
    /// Whether this server serves consumer `id` for its group.
    pub(super) fn serves(&self, id: u32) -> bool {
        self.seats.get(&id).is_some_and(|seat| seat.serves)
    }

    /// Notes a client that wants its ack for consumer `id` confirmed.
    pub(super) fn acked(&mut self, id: u32, reply: Option<&[u8]>) {
        if let (Some(seat), Some(reply)) = (self.seats.get_mut(&id), reply) {
            seat.open.answers.push(reply.to_vec());
            self.due.insert(id);
        }
    }

    /// Notes that consumer `id` is inactive. Returns `false` if it is not served for a group.
    pub(super) fn abandon(&mut self, id: u32) -> bool {
        let seat = self.seats.get_mut(&id).filter(|seat| seat.serves);
        seat.is_some_and(|seat| {
            seat.abandon();
            self.due.insert(id);
            true
        })
    }

    /// Size of changes that wait for their groups, bytes, and the number of confirmations that wait with them.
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
    /// Consumers that have groups, as committed entries leave them.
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

    /// The group of a consumer. The stream's leader also knows one that it has just founded.
    #[must_use]
    pub fn consumer_group(&self, id: u32) -> Option<&ConsumerGroup> {
        let replica = self.replica.as_ref()?;
        let applied = replica.consumers.groups.by_consumer.get(&id);
        applied.or_else(|| replica.groups.plans.founded.get(&id))
    }

    /// Whether groups have begun, ended or changed their leaders since the last call.
    pub fn take_group_news(&mut self) -> bool {
        let replica = self.replica.as_mut();
        replica.is_some_and(|replica| std::mem::take(&mut replica.groups.has_news))
    }

    /// Prepares for a new member of a group, from the later of the member's `checkpoint` and the last summary. Returns the
    /// position after which the member continues, and the state there.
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

    /// Has this server hand the leadership of a consumer's group to `to`, once its changes are logged. Returns `false` if
    /// it does not lead the group.
    pub fn yield_group(&mut self, id: u32, to: u64) -> bool {
        let Some(groups) = self.replica.as_mut().map(|replica| &mut replica.groups) else {
            return false;
        };
        let is_led = groups.seats.get_mut(&id).is_some_and(|seat| seat.yield_to(to));
        groups.due.extend(is_led.then_some(id));
        is_led
    }

    /// Ends a [`GroupAct::Transfer`]: this server serves again if it still leads.
    pub fn resume_group(&mut self, key: GroupKey) {
        if let Some(seat) = self.replica.as_mut().and_then(|replica| replica.groups.seat(key)) {
            seat.resume();
        }
    }

    /// Has all groups look for due work in the next [`Self::run_groups`]; to be called four times a second.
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

    /// Takes the work of all groups. This server begins or stops to serve their consumers; `may_serve` says whether it is
    /// able to.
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

    /// Begins or stops to serve consumer `id`, as the role of its seat demands.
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

    /// Moves the changes of consumers that are served for their groups out of the way to the stream's log.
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

    /// Stops serving consumer `id` for its group. A leader still logs its changes.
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

    /// Stops serving for all groups, because the stream's role changes or its messages are replaced. Their leaders begin
    /// again when they can.
    pub(super) fn pause_groups(&mut self, fx: &mut dyn Effects) {
        let seats = self
            .replica
            .iter()
            .flat_map(|replica| replica.groups.seats.keys());
        for id in seats.copied().collect::<Vec<u32>>() {
            self.pause_seat(id, fx);
        }
    }

    /// Follows committed records about groups, and deletions of their consumers. Returns whether a group has ended.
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
