//! This server's member of one consumer's group: the applied state and, on the leader, the changes that wait to be
//! committed.

use bytes::Bytes;
use natterjack_jsapi::consumer::AckPolicy;
use natterjack_store::{LogId, LogIndex, seeded};

use super::super::log::REPLICA_CHANGES_DELAY_NS;
use super::{GroupAct, GroupEvent, GroupKey};
use crate::clock::Now;
use crate::consumer::{ConsumerGroup, FOUNDED, GroupChange, Progress, Step, Summary, put, take};
use crate::effect::Effects;

/// Tag of an entry with changes. It is followed by the stream index that they depend on, then the changes.
const CHANGES: u8 = 1;
/// Tag of the entry that ends a group.
const SEAL: u8 = 2;
/// Minimum interval between a leader's summaries, nanoseconds.
const SUMMARY_NS: u64 = 200_000_000;
/// Added to that interval per byte of a summary, to limit the cost of many pending messages, nanoseconds.
const SUMMARY_BYTE_NS: u64 = 250;
/// Time without a summary after which followers send one, nanoseconds.
const STAND_IN_NS: u64 = 1_500_000_000;
/// Maximum time that a provisional leader serves without being elected, nanoseconds.
pub(super) const FOUNDER_NS: u64 = 5_000_000_000;
/// Time after which a leader that cannot serve transfers the leadership, nanoseconds.
const STUCK_NS: u64 = 1_000_000_000;

/// Role of this server in a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Follower,
    /// This server served the consumer before the group was created. It continues without interruption if it wins the
    /// first election.
    Founder {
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
    Wanted(u64),
    Begun,
}

/// Changes for one entry, and the reply subjects of clients whose acks they confirm.
#[derive(Debug, Default)]
pub(super) struct Open {
    pub(super) changes: Vec<u8>,
    pub(super) answers: Vec<Vec<u8>>,
    is_urgent: bool,
}

impl Open {
    const fn is_empty(&self) -> bool {
        self.changes.is_empty() && self.answers.is_empty()
    }
}

/// This server's member of a consumer's group.
#[derive(Debug)]
pub(super) struct Seat {
    pub(super) token: u32,
    pub(super) role: Role,
    /// Last applied entry, and the state after it.
    pub(super) at: LogId,
    pub(super) progress: Progress,
    /// Whether the consumer is live on this server.
    pub(super) serves: bool,
    pub(super) open: Open,
    open_due: Option<u64>,
    /// The only entry in flight; its id is `last_proposal_id`.
    flying: Option<Open>,
    flights: u64,
    transfer: Option<Transfer>,
    /// Since when this server leads without serving, monotonic.
    stuck_since: Option<u64>,
    is_abandoned: bool,
    /// Earliest time of the next summary.
    report_at: u64,
    /// Position of the stream's last summary at the previous `take_report`.
    summed: LogId,
}

impl Seat {
    pub(super) fn new(token: u32) -> Self {
        Self {
            token,
            role: Role::Follower,
            at: FOUNDED,
            progress: Progress::default(),
            serves: false,
            open: Open::default(),
            open_due: None,
            flying: None,
            flights: 0,
            transfer: None,
            stuck_since: None,
            is_abandoned: false,
            report_at: 0,
            summed: LogId::default(),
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
        self.open.is_empty() && self.flying.is_none()
    }

    /// Handles an event. Returns whether this server has to stop serving.
    pub(super) fn on_event(
        &mut self,
        event: GroupEvent<'_>,
        policy: AckPolicy,
        fx: &mut dyn Effects,
    ) -> bool {
        match event {
            GroupEvent::Committed { at, entry, flight } => {
                let counts = !self.progress.is_sealed;
                self.at = at;
                if counts {
                    self.apply(entry, policy);
                }
                let landed = self.flying.take_if(|_| flight == Some(self.flights));
                for reply in landed
                    .filter(|_| counts)
                    .into_iter()
                    .flat_map(|landed| landed.answers)
                {
                    fx.send(&reply, None, &[], &[]);
                }
                self.progress.is_sealed
            }
            GroupEvent::Elected { at, is_mine } => {
                let goes_on = is_mine && matches!(self.role, Role::Founder { .. });
                self.at = at;
                if !goes_on {
                    self.follow();
                }
                if is_mine {
                    self.role = Role::Leader { term: at.term };
                }
                !goes_on
            }
            GroupEvent::Refused(flight) => {
                if let Some(mut refused) = self.flying.take_if(|_| flight == self.flights) {
                    refused.changes.append(&mut self.open.changes);
                    refused.answers.append(&mut self.open.answers);
                    self.open = refused;
                }
                false
            }
            GroupEvent::Deposed => {
                self.follow();
                true
            }
        }
    }

    fn apply(&mut self, entry: &[u8], policy: AckPolicy) {
        match entry.split_first() {
            Some((&CHANGES, mut rest)) => {
                let needs = LogIndex(take(&mut rest).unwrap_or(0));
                self.progress.needs = self.progress.needs.max(needs);
                if self.leads() || !seeded::has("group-changes-ignored") {
                    self.progress.apply(policy, rest);
                }
            }
            Some((&SEAL, _)) => {
                self.progress.is_sealed = true;
                self.report_at = if self.leads() { 0 } else { self.report_at };
            }
            _ => {}
        }
    }

    /// Becomes a follower and drops the unapplied changes. Their clients get no reply, since the entry in flight may
    /// still be committed.
    fn follow(&mut self) {
        self.role = Role::Follower;
        (self.open, self.flying) = (Open::default(), None);
        (self.open_due, self.transfer, self.stuck_since) = (None, None, None);
    }

    /// Adds changes of the live consumer.
    pub(super) fn add(&mut self, mut changes: Vec<u8>, is_urgent: bool) {
        self.open.changes.append(&mut changes);
        self.open.is_urgent |= is_urgent;
    }

    pub(super) const fn abandon(&mut self) {
        self.is_abandoned = true;
    }

    /// Whether this server should serve the consumer in its current role.
    pub(super) fn wants_to_serve(&self, group: Option<&ConsumerGroup>, now: Now) -> bool {
        match self.role {
            Role::Follower => false,
            Role::Founder { until } => now.mono_ns < until && group.is_none_or(|group| group.at == FOUNDED),
            Role::Leader { .. } => {
                let is_open = group.is_some_and(|group| group.closing.is_none());
                is_open && !self.progress.is_sealed && self.transfer.is_none()
            }
        }
    }

    /// Whether this leader may start to deliver: its changes are committed, and the stream has applied the entries they
    /// refer to.
    pub(super) fn is_ready(&self, applied: LogIndex) -> bool {
        !self.serves && self.leads() && self.is_settled() && applied >= self.progress.needs
    }

    pub(super) const fn begin(&mut self) {
        self.serves = true;
        // Report at once: the stream's leader forwards requests to the server that reported last.
        self.report_at = 0;
    }

    /// Marks the consumer as not served here. Returns whether it was.
    pub(super) fn pause(&mut self) -> bool {
        if !self.leads() {
            self.follow();
        }
        self.is_abandoned = false;
        std::mem::take(&mut self.serves)
    }

    pub(super) fn yield_to(&mut self, to: u64) -> bool {
        let may_lead = self.role != Role::Follower;
        if may_lead && self.transfer.is_none() {
            self.transfer = Some(Transfer::Wanted(to));
        }
        may_lead
    }

    pub(super) const fn resume(&mut self) {
        (self.transfer, self.stuck_since) = (None, None);
    }

    /// Whether this member must be polled again before the next tick or event.
    pub(super) const fn has_work(&self) -> bool {
        !self.open.is_empty() || self.leads() && !self.serves && !self.progress.is_sealed
    }

    pub(super) fn deadline_ns(&self) -> Option<u64> {
        self.open_due.filter(|_| self.flying.is_none())
    }

    /// Returns the next proposal: the outstanding changes, tagged with the stream index `applied`, or else the seal of
    /// a closing group.
    pub(super) fn take_entry(
        &mut self,
        consumer: u32,
        group: &ConsumerGroup,
        applied: LogIndex,
        now: Now,
    ) -> Option<GroupAct> {
        let Role::Leader { term } = self.role else {
            return None;
        };
        if self.flying.is_some() {
            return None;
        }
        let entry = if self.open.is_empty() {
            let seals = group.closing.is_some() && !self.serves && !self.progress.is_sealed;
            seals.then(|| vec![SEAL])?
        } else {
            let is_urgent = self.open.is_urgent || !self.open.answers.is_empty() || !self.serves;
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
        self.flying = Some(std::mem::take(&mut self.open));
        self.flights += 1;
        Some(GroupAct::Propose {
            key: self.key(consumer),
            term,
            flight: self.flights,
            entry: Bytes::from(entry),
        })
    }

    /// Returns a leadership transfer if one was requested, or if this leader has been unable to serve for too long.
    pub(super) fn take_transfer(&mut self, consumer: u32, now: Now) -> Option<GroupAct> {
        if !self.leads() || self.serves || self.progress.is_sealed || !self.is_settled() {
            self.stuck_since = None;
            return None;
        }
        let since = *self.stuck_since.get_or_insert(now.mono_ns);
        let to = match self.transfer {
            Some(Transfer::Wanted(to)) => to,
            None if now.mono_ns.saturating_sub(since) >= STUCK_NS => 0,
            Some(Transfer::Begun) | None => return None,
        };
        self.transfer = Some(Transfer::Begun);
        Some(GroupAct::Transfer {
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
    ) -> Option<GroupAct> {
        let is_unnamed = self.serves && group.leader != me;
        let has_news =
            self.at.index > group.at.index || self.progress.is_sealed || self.is_abandoned || is_unnamed;
        let has_moved = std::mem::replace(&mut self.summed, group.at) != group.at;
        if !self.leads() && (has_moved || !has_news) {
            self.report_at = now.mono_ns.saturating_add(STAND_IN_NS);
        }
        if !has_news || self.report_at > now.mono_ns {
            return None;
        }
        let summary = Summary {
            at: self.at,
            leader: if self.serves { me } else { 0 },
            progress: self.progress.encode(),
        };
        let pause = SUMMARY_NS + SUMMARY_BYTE_NS * summary.progress.len() as u64;
        self.report_at = now.mono_ns.saturating_add(pause);
        let mut report = Vec::new();
        put(&mut report, u64::from(consumer));
        put(&mut report, u64::from(std::mem::take(&mut self.is_abandoned)));
        let change = GroupChange {
            token: self.token,
            step: Step::Sum(summary),
        };
        report.append(&mut change.encode());
        Some(GroupAct::Report(report))
    }
}
