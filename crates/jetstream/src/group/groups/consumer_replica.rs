//! This server's member of one consumer's group: the applied state and, on the leader, the changes that wait to be
//! committed.

use bytes::Bytes;
use natterjack_jsapi::consumer::AckPolicy;
use natterjack_store::{LogId, LogIndex, seeded};

use super::super::log::REPLICA_CHANGES_DELAY_NS;
use super::{GroupAction, GroupEvent, GroupKey};
use crate::clock::Now;
use crate::codec::{put, take};
use crate::consumer::{ConsumerGroup, GroupChange, GroupState, GroupStep, INITIAL_LOG_ID, Summary};

/// Tag of an entry with changes. It is followed by the stream index that they depend on, then the changes.
const CHANGES: u8 = 1;
/// Tag of the entry that ends a group.
const SEAL: u8 = 2;
/// Minimum interval between a leader's summaries, nanoseconds.
const SUMMARY_INTERVAL_NS: u64 = 200_000_000;
/// Added to that interval per byte of a summary, to limit the cost of many pending messages, nanoseconds.
const SUMMARY_INTERVAL_PER_BYTE_NS: u64 = 250;
/// Time without a summary after which followers send one, nanoseconds.
const FOLLOWER_SUMMARY_DELAY_NS: u64 = 1_500_000_000;
/// Maximum time that a provisional leader serves without being elected, nanoseconds.
pub(super) const PROVISIONAL_TIMEOUT_NS: u64 = 5_000_000_000;
/// Time after which a leader that cannot serve transfers the leadership, nanoseconds.
const STUCK_TIMEOUT_NS: u64 = 1_000_000_000;

/// Role of this server in a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Follower,
    /// This server served the consumer before the group was created. It continues without interruption if it wins the
    /// first election.
    Provisional {
        until: u64,
    },
    Leader {
        term: u64,
    },
}

/// State of a leadership transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Transfer {
    /// Waits for the last changes to commit. Holds the target, 0 for any server.
    Requested(u64),
    Started,
}

/// Changes for one entry, and the reply subjects of clients whose acks they confirm.
#[derive(Debug, Default)]
pub(super) struct ChangeBatch {
    pub(super) changes: Vec<u8>,
    pub(super) ack_replies: Vec<Vec<u8>>,
    is_urgent: bool,
}

impl ChangeBatch {
    const fn is_empty(&self) -> bool {
        self.changes.is_empty() && self.ack_replies.is_empty()
    }
}

/// This server's member of a consumer's group.
#[derive(Debug)]
pub(super) struct ConsumerReplica {
    pub(super) token: u32,
    pub(super) role: Role,
    /// Last applied entry, and the state after it.
    pub(super) at: LogId,
    pub(super) state: GroupState,
    /// Whether the consumer is live on this server.
    pub(super) serves: bool,
    pub(super) open: ChangeBatch,
    open_due: Option<u64>,
    /// The only entry in flight; its id is `last_proposal_id`.
    in_flight: Option<ChangeBatch>,
    last_proposal_id: u64,
    transfer: Option<Transfer>,
    /// Since when this server leads without serving, monotonic.
    stuck_since: Option<u64>,
    is_inactive: bool,
    /// Earliest time of the next summary.
    report_at: u64,
    /// Position of the stream's last summary at the previous `take_report`.
    last_summary: LogId,
}

impl ConsumerReplica {
    pub(super) fn new(token: u32) -> Self {
        Self {
            token,
            role: Role::Follower,
            at: INITIAL_LOG_ID,
            state: GroupState::default(),
            serves: false,
            open: ChangeBatch::default(),
            open_due: None,
            in_flight: None,
            last_proposal_id: 0,
            transfer: None,
            stuck_since: None,
            is_inactive: false,
            report_at: 0,
            last_summary: LogId::default(),
        }
    }

    const fn key(&self, consumer: u32) -> GroupKey {
        GroupKey {
            consumer,
            token: self.token,
        }
    }

    const fn leads(&self) -> bool {
        matches!(self.role, Role::Leader { .. })
    }

    /// Whether all changes of this server are applied.
    const fn is_settled(&self) -> bool {
        self.open.is_empty() && self.in_flight.is_none()
    }

    /// Handles an event. Appends the replies of committed acks to `confirmed`. Returns whether this server has to stop
    /// serving.
    pub(super) fn on_event(
        &mut self,
        event: GroupEvent<'_>,
        policy: AckPolicy,
        confirmed: &mut Vec<Vec<u8>>,
    ) -> bool {
        match event {
            GroupEvent::Committed {
                at,
                entry,
                flight: proposal_id,
            } => {
                let takes_effect = !self.state.is_sealed;
                self.at = at;
                if takes_effect {
                    self.apply(entry, policy);
                }
                let committed = self
                    .in_flight
                    .take_if(|_| proposal_id == Some(self.last_proposal_id));
                if let Some(mut committed) = committed.filter(|_| takes_effect) {
                    confirmed.append(&mut committed.ack_replies);
                }
                self.state.is_sealed
            }
            GroupEvent::Elected { at, is_mine } => {
                let keeps_serving = is_mine && matches!(self.role, Role::Provisional { .. });
                self.at = at;
                if !keeps_serving {
                    self.become_follower();
                }
                if is_mine {
                    self.role = Role::Leader { term: at.term };
                }
                !keeps_serving
            }
            GroupEvent::Refused(proposal_id) => {
                if let Some(mut refused) = self.in_flight.take_if(|_| proposal_id == self.last_proposal_id) {
                    refused.changes.append(&mut self.open.changes);
                    refused.ack_replies.append(&mut self.open.ack_replies);
                    self.open = refused;
                }
                false
            }
            GroupEvent::Deposed => {
                self.become_follower();
                true
            }
        }
    }

    fn apply(&mut self, entry: &[u8], policy: AckPolicy) {
        match entry.split_first() {
            Some((&CHANGES, mut rest)) => {
                let min_stream_index = LogIndex(take(&mut rest).unwrap_or(0));
                self.state.min_stream_index = self.state.min_stream_index.max(min_stream_index);
                if self.leads() || !seeded::has("group-changes-ignored") {
                    self.state.apply(policy, rest);
                }
            }
            Some((&SEAL, _)) => {
                self.state.is_sealed = true;
                self.report_at = if self.leads() { 0 } else { self.report_at };
            }
            _ => {}
        }
    }

    /// Becomes a follower and drops the unapplied changes. Their clients get no reply, since the entry in flight may
    /// still be committed.
    fn become_follower(&mut self) {
        self.role = Role::Follower;
        (self.open, self.in_flight) = (ChangeBatch::default(), None);
        (self.open_due, self.transfer, self.stuck_since) = (None, None, None);
    }

    /// Adds changes of the live consumer.
    pub(super) fn add(&mut self, mut changes: Vec<u8>, is_urgent: bool) {
        self.open.changes.append(&mut changes);
        self.open.is_urgent |= is_urgent;
    }

    pub(super) const fn mark_inactive(&mut self) {
        self.is_inactive = true;
    }

    /// Whether this server should serve the consumer in its current role.
    pub(super) fn wants_to_serve(&self, group: Option<&ConsumerGroup>, now: Now) -> bool {
        match self.role {
            Role::Follower => false,
            Role::Provisional { until } => {
                now.mono_ns < until && group.is_none_or(|group| group.at == INITIAL_LOG_ID)
            }
            Role::Leader { .. } => {
                let is_open = group.is_some_and(|group| group.closing.is_none());
                is_open && !self.state.is_sealed && self.transfer.is_none()
            }
        }
    }

    /// Whether this leader may start to deliver: its changes are committed, and the stream has applied the entries they
    /// refer to.
    pub(super) fn is_ready(&self, applied: LogIndex) -> bool {
        !self.serves && self.leads() && self.is_settled() && applied >= self.state.min_stream_index
    }

    pub(super) const fn start_serving(&mut self) {
        self.serves = true;
        // Report at once: the stream's leader forwards requests to the server that reported last.
        self.report_at = 0;
    }

    /// Marks the consumer as not served here. Returns whether it was.
    pub(super) fn pause(&mut self) -> bool {
        if !self.leads() {
            self.become_follower();
        }
        self.is_inactive = false;
        std::mem::take(&mut self.serves)
    }

    pub(super) fn request_transfer(&mut self, to: u64) -> bool {
        let may_lead = self.role != Role::Follower;
        if may_lead && self.transfer.is_none() {
            self.transfer = Some(Transfer::Requested(to));
        }
        may_lead
    }

    pub(super) const fn resume(&mut self) {
        (self.transfer, self.stuck_since) = (None, None);
    }

    /// Whether this member must be polled again before the next tick or event.
    pub(super) const fn has_work(&self) -> bool {
        !self.open.is_empty() || self.leads() && !self.serves && !self.state.is_sealed
    }

    pub(super) fn deadline_ns(&self) -> Option<u64> {
        self.open_due.filter(|_| self.in_flight.is_none())
    }

    /// Returns the next proposal: the outstanding changes, tagged with the stream index `applied`, or else the seal of
    /// a closing group.
    pub(super) fn take_entry(
        &mut self,
        consumer: u32,
        group: &ConsumerGroup,
        applied: LogIndex,
        now: Now,
    ) -> Option<GroupAction> {
        let Role::Leader { term } = self.role else {
            return None;
        };
        if self.in_flight.is_some() {
            return None;
        }
        let entry = if self.open.is_empty() {
            let seals = group.closing.is_some() && !self.serves && !self.state.is_sealed;
            seals.then(|| vec![SEAL])?
        } else {
            let is_urgent = self.open.is_urgent || !self.open.ack_replies.is_empty() || !self.serves;
            let due = now.mono_ns.saturating_add(REPLICA_CHANGES_DELAY_NS);
            if !is_urgent && *self.open_due.get_or_insert(due) > now.mono_ns {
                return None;
            }
            let mut entry = vec![CHANGES];
            put(&mut entry, applied.0);
            entry.extend_from_slice(&self.open.changes);
            entry
        };
        self.open_due = None;
        self.in_flight = Some(std::mem::take(&mut self.open));
        self.last_proposal_id = self.last_proposal_id.saturating_add(1);
        Some(GroupAction::Propose {
            key: self.key(consumer),
            term,
            flight: self.last_proposal_id,
            entry: Bytes::from(entry),
        })
    }

    /// Returns a leadership transfer if one was requested, or if this leader has been unable to serve for too long.
    pub(super) fn take_transfer(&mut self, consumer: u32, now: Now) -> Option<GroupAction> {
        if !self.leads() || self.serves || self.state.is_sealed || !self.is_settled() {
            self.stuck_since = None;
            return None;
        }
        let since = *self.stuck_since.get_or_insert(now.mono_ns);
        let to = match self.transfer {
            Some(Transfer::Requested(to)) => to,
            None if now.mono_ns.saturating_sub(since) >= STUCK_TIMEOUT_NS => 0,
            Some(Transfer::Started) | None => return None,
        };
        self.transfer = Some(Transfer::Started);
        Some(GroupAction::Transfer {
            key: self.key(consumer),
            to,
        })
    }

    /// Returns a summary if the stream's copy is out of date. Every member has valid committed state, so followers send
    /// it when the leader does not.
    pub(super) fn take_report(
        &mut self,
        consumer: u32,
        group: &ConsumerGroup,
        me: u64,
        now: Now,
    ) -> Option<GroupAction> {
        let is_unannounced = self.serves && group.leader != me;
        let needs_summary = self.at > group.at || self.state.is_sealed || self.is_inactive || is_unannounced;
        let has_new_summary = std::mem::replace(&mut self.last_summary, group.at) != group.at;
        if !self.leads() && (has_new_summary || !needs_summary) {
            self.report_at = now.mono_ns.saturating_add(FOLLOWER_SUMMARY_DELAY_NS);
        }
        if !needs_summary || self.report_at > now.mono_ns {
            return None;
        }
        let summary = Summary {
            at: self.at,
            leader: if self.serves { me } else { 0 },
            state: self.state.encode(),
        };
        let pause = SUMMARY_INTERVAL_NS
            .saturating_add(SUMMARY_INTERVAL_PER_BYTE_NS.saturating_mul(summary.state.len() as u64));
        self.report_at = now.mono_ns.saturating_add(pause);
        let mut report = Vec::new();
        put(&mut report, u64::from(consumer));
        put(&mut report, u64::from(std::mem::take(&mut self.is_inactive)));
        let change = GroupChange {
            token: self.token,
            step: GroupStep::Summary(summary),
        };
        report.append(&mut change.encode());
        Some(GroupAction::Report(report))
    }
}
