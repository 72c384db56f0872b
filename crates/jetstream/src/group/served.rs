//! Consumers served by a follower. The follower delivers from its own replica and reports deliveries and acks to the
//! stream's leader, which logs them.
//!
//! ```text
//!   follower: deliver, ack ─▶ take_report ─▶ leader: on_report ─▶ log ─▶ follower: reconcile_served ─▶ confirm acks
//! ```
//!
//! - Start: a follower that the log names as owner sends an empty first report with a random number, and starts serving
//!   when that is committed. Reports from before a restart are then logged already or out of sequence.
//! - Serving: one report is outstanding at a time, and is resent until its number appears in the log. The leader
//!   accepts only the next number from the current owner and epoch, so a resend has no effect.
//! - Stop: a committed handover or deletion ends the epoch. A follower also pauses deliveries while its report has been
//!   outstanding for `REPORT_TIMEOUT_NS`, since it may have been replaced.
//!
//! An ack is confirmed only after its report is committed, and only the leader removes messages. If the follower
//! crashes, its unreported deliveries and acks are lost and those messages are delivered again.

use std::collections::{BTreeMap, BTreeSet};

use natterjack_jsapi::stream::Retention;
use natterjack_store::seeded;

use super::StreamGroup;
use super::log::REPLICA_CHANGES_DELAY_NS;
use crate::clock::Now;
use crate::command::{Command, put_ranges, take_ranges};
use crate::consumer::{ConsumerReport, Consumers, MOVED, put, put_bytes, take, take_bytes};
use crate::effect::Effects;

/// Delay before an uncommitted report is resent, nanoseconds.
const AGAIN_NS: u64 = 250_000_000;
/// A follower stops delivering when its report stays uncommitted for this long, since another server may have taken
/// over, nanoseconds.
const SILENCE_NS: u64 = 2_000_000_000;

/// A follower's report to the leader of its stream.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Report {
    told: Vec<ConsumerReport>,
    /// Messages that the follower's consumers have released, as inclusive sequence ranges.
    let_go: Vec<(u64, u64)>,
    /// Inactive consumers to be deleted.
    abandoned: Vec<u32>,
}

impl Report {
    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_ranges(&mut out, &self.let_go);
        put(&mut out, self.abandoned.len() as u64);
        self.abandoned.iter().for_each(|id| put(&mut out, u64::from(*id)));
        for told in &self.told {
            put(&mut out, u64::from(told.consumer));
            put(&mut out, told.epoch);
            put(&mut out, told.n);
            put(&mut out, u64::from(told.begins));
            put_bytes(&mut out, &told.changes);
        }
        out
    }

    fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let mut report = Self {
            let_go: take_ranges(bytes)?,
            ..Self::default()
        };
        for _ in 0..take(bytes)? {
            report.abandoned.push(u32::try_from(take(bytes)?).ok()?);
        }
        while !bytes.is_empty() {
            report.told.push(ConsumerReport {
                consumer: u32::try_from(take(bytes)?).ok()?,
                epoch: take(bytes)?,
                n: take(bytes)?,
                begins: take(bytes)? != 0,
                changes: take_bytes(bytes)?.to_vec(),
            });
        }
        Some(report)
    }
}

/// A report that was sent and is not committed yet.
#[derive(Debug)]
struct OpenReport {
    report: Report,
    /// Consumer and reply subject of clients that want their acks confirmed.
    answers: Vec<(u32, Vec<u8>)>,
    since: u64,
    again_at: u64,
}

/// Consumers that this server serves as a follower.
#[derive(Debug, Default)]
pub(super) struct Served {
    /// This server's id.
    pub(super) me: u64,
    /// Epochs of the consumers that this server serves.
    epochs: BTreeMap<u32, u64>,
    sent: Option<OpenReport>,
    let_go: Vec<(u64, u64)>,
    abandoned: Vec<u32>,
    answers: Vec<(u32, Vec<u8>)>,
    /// Consumers to include in the next report even without changes.
    touched: BTreeSet<u32>,
}

impl Served {
    /// Resets everything except the server id.
    pub(super) fn clear(&mut self) {
        *self = Self {
            me: self.me,
            ..Self::default()
        };
    }

    pub(super) fn has(&self, id: u32) -> bool {
        self.epochs.contains_key(&id)
    }

    /// Queues the released messages `first..=last` for the next report.
    pub(super) fn let_go(&mut self, first: u64, last: u64) {
        match self.let_go.last_mut() {
            Some((_, end)) if end.checked_add(1) == Some(first) => *end = last,
            _ => self.let_go.push((first, last)),
        }
    }

    /// Includes consumer `id` in the next report, and queues the reply to its ack.
    pub(super) fn acked(&mut self, id: u32, reply: Option<&[u8]>) {
        self.touched.insert(id);
        self.answers.extend(reply.map(|reply| (id, reply.to_vec())));
    }

    /// Number of confirmations that wait for the next report.
    pub(super) const fn unconfirmed(&self) -> usize {
        self.answers.len()
    }

    fn is_urgent(&self) -> bool {
        !self.let_go.is_empty() || !self.abandoned.is_empty() || !self.answers.is_empty()
    }
}

/// Picks a random number for the first report, so that reports from before a restart do not match the expected number.
fn first_number(told: u64, fx: &mut dyn Effects) -> u64 {
    let n = fx.random() >> 1;
    n + u64::from(n == told)
}

impl StreamGroup {
    /// Sets this server's id. Call after the stream has become a replica.
    pub fn set_server(&mut self, me: u64) {
        if let Some(replica) = &mut self.replica {
            replica.served.me = me;
        }
        self.consumers.set_server(me);
    }

    /// Stops serving consumers as a follower, and ends their pull requests. Serving resumes when the next report is
    /// committed.
    pub fn forsake(&mut self, fx: &mut dyn Effects) {
        self.pause_groups(fx);
        let Some(replica) = self.replica.as_mut().filter(|r| !r.leads) else {
            return;
        };
        let served = std::mem::take(&mut replica.served.epochs);
        replica.served.clear();
        for id in served.into_keys() {
            self.consumers.cease(id, MOVED, fx);
        }
    }

    /// Hands a consumer over to `server`, which must have a replica; 0 stands for the stream's leader. Does nothing on
    /// a follower.
    pub fn hand_over(&mut self, id: u32, server: u64, now: Now, fx: &mut dyn Effects) {
        if let Some(replica) = self.replica.as_ref().filter(|r| r.leads) {
            let server = if server == replica.served.me { 0 } else { server };
            self.consumers.hand_over(id, server, now, fx);
        }
    }

    /// Whether this follower serves consumers.
    #[must_use]
    pub fn serves_as_follower(&self) -> bool {
        let replica = self.replica.as_ref().filter(|r| !r.leads);
        replica.is_some_and(|r| !r.served.epochs.is_empty())
    }

    /// Whether all of this server's changes are committed to the stream's log, so that a successor repeats no delivery.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        let is_reported = |served: &Served| served.sent.is_none() && !served.is_urgent();
        self.is_settled()
            && !self.consumers.has_changes()
            && self.answers.is_empty()
            && self.remove.is_empty()
            && self.replica.as_ref().is_none_or(|r| is_reported(&r.served))
    }

    /// Returns the report to send to the stream's leader, if a new one or a resend is due.
    pub fn take_report(&mut self, now: Now, fx: &mut dyn Effects) -> Option<Vec<u8>> {
        self.divert_changes();
        let replica = self.replica.as_mut().filter(|r| !r.leads)?;
        let served = &mut replica.served;
        if let Some(sent) = &mut served.sent {
            if sent.again_at > now.mono_ns {
                return None;
            }
            sent.again_at = now.mono_ns.saturating_add(AGAIN_NS);
            return Some(sent.report.encode());
        }
        let named = replica.consumers.led_by(served.me);
        let begun: Vec<ConsumerReport> = named
            .filter(|(id, _)| !served.epochs.contains_key(id))
            .map(|(consumer, lead)| ConsumerReport {
                consumer,
                epoch: lead.epoch,
                n: first_number(lead.told, fx),
                begins: true,
                changes: Vec::new(),
            })
            .collect();
        let is_urgent = !begun.is_empty() || served.is_urgent() || self.consumers.has_urgent_changes();
        if !is_urgent {
            if !self.consumers.has_changes() {
                self.changes_due = None;
                return None;
            }
            let due = now.mono_ns.saturating_add(REPLICA_CHANGES_DELAY_NS);
            if *self.changes_due.get_or_insert(due) > now.mono_ns {
                return None;
            }
        }
        self.changes_due = None;
        let mut changes: BTreeMap<u32, Vec<u8>> = self.consumers.take_changes().into_iter().collect();
        for id in std::mem::take(&mut served.touched) {
            changes.entry(id).or_default();
        }
        let told = changes.into_iter().filter_map(|(consumer, changes)| {
            Some(ConsumerReport {
                consumer,
                epoch: *served.epochs.get(&consumer)?,
                n: replica.consumers.lead(consumer)?.told.wrapping_add(1),
                begins: false,
                changes,
            })
        });
        let report = Report {
            told: told.chain(begun).collect(),
            let_go: std::mem::take(&mut served.let_go),
            abandoned: std::mem::take(&mut served.abandoned),
        };
        let bytes = report.encode();
        served.sent = Some(OpenReport {
            report,
            answers: std::mem::take(&mut served.answers),
            since: now.mono_ns,
            again_at: now.mono_ns.saturating_add(AGAIN_NS),
        });
        Some(bytes)
    }

    /// Handles a report from follower `from`. Call on the stream's leader.
    pub fn on_report(&mut self, from: u64, mut report: &[u8], now: Now) {
        if self.replica.is_none() || self.is_following() {
            return;
        }
        let Some(report) = Report::decode(&mut report) else {
            return;
        };
        let mut is_news = false;
        for told in &report.told {
            is_news |= self.consumers.take_told(from, told, now);
        }
        if !is_news {
            return;
        }
        let state = self.stream.store.state();
        for (first, last) in report.let_go {
            // A message that another consumer needs stays stored.
            self.let_go(first.max(state.first_seq.0), last.min(state.last_seq.0));
        }
        let abandoned = report.abandoned.into_iter();
        let abandoned = abandoned.filter(|id| self.consumers.served_by(*id) == Some(from));
        let gone = abandoned.map(|id| (Command::ConsumerDelete { id }, None));
        self.commands.extend(gone);
    }

    /// Whether a follower may deliver: its last report is committed, or has not timed out.
    pub(super) fn is_heard(&self, now: Now) -> bool {
        let sent = self.replica.as_ref().and_then(|r| r.served.sent.as_ref());
        sent.is_none_or(|sent| sent.since.saturating_add(SILENCE_NS) > now.mono_ns)
    }

    /// Runs due timers of consumers that a follower serves.
    pub(super) fn tick_served(&mut self, now: Now, fx: &mut dyn Effects) {
        if self.consumers.is_empty() {
            return;
        }
        let mut abandoned = self.consumers.on_tick(now, fx);
        if let Some(replica) = &mut self.replica {
            abandoned.retain(|id| !replica.groups.abandon(*id));
            replica.served.touched.extend(abandoned.iter().copied());
            replica.served.abandoned.extend(abandoned);
        }
    }

    /// When a follower's next timer is due, monotonic.
    pub(super) fn served_deadline_ns(&self) -> Option<u64> {
        let served = &self.replica.as_ref()?.served;
        let report = match &served.sent {
            Some(sent) => Some(sent.again_at),
            None => self.changes_due,
        };
        report.into_iter().chain(self.consumers.next_deadline_ns()).min()
    }

    /// Reconciles this follower's consumers with the committed state: stops those it no longer owns, and completes a
    /// committed report. Pull requests of stopped consumers end with the status `line`.
    pub(super) fn settle_served(&mut self, line: &str, now: Now, fx: &mut dyn Effects) {
        let Some(replica) = &mut self.replica else { return };
        let (served, applied) = (&mut replica.served, &replica.consumers);
        let me = served.me;
        let is_mine = |id: u32, epoch: u64| {
            applied
                .lead(id)
                .is_some_and(|lead| (lead.server, lead.epoch) == (me, epoch))
        };
        let consumers = &mut self.consumers;
        served.epochs.retain(|id, epoch| {
            let stays = is_mine(*id, *epoch);
            if !stays {
                consumers.cease(*id, line, fx);
                // These acks were never reported, and must not be confirmed if the consumer comes back.
                served
                    .answers
                    .retain(|(other, _)| other != id || seeded::has("former-server-confirms"));
            }
            stays
        });
        let is_open = |told: &ConsumerReport| {
            let lead = applied.lead(told.consumer);
            let is_awaited = told.begins || !seeded::has("report-unawaited");
            is_awaited && is_mine(told.consumer, told.epoch) && lead.is_some_and(|lead| lead.told != told.n)
        };
        let Some(sent) = served.sent.take_if(|sent| !sent.report.told.iter().any(is_open)) else {
            return;
        };
        for told in sent.report.told.iter().filter(|told| told.begins) {
            if is_mine(told.consumer, told.epoch)
                && let Some(created) = applied.created(told.consumer)
            {
                served.epochs.insert(told.consumer, told.epoch);
                consumers.begin(&created, self.stream.store.as_mut(), now);
            }
        }
        for (id, reply) in sent.answers {
            if served.has(id) || seeded::has("former-server-confirms") {
                fx.send(&reply, None, &[], &[]);
            }
        }
    }

    /// Applies a committed command to a consumer that this follower serves.
    pub(super) fn administer_served(&mut self, command: &Command, now: Now) {
        let (id, fx) = match command {
            Command::ConsumerUpdate { id, .. } | Command::ConsumerPause { id, .. } => {
                (*id, &mut crate::effect::Silent)
            }
            _ => return,
        };
        if !self
            .replica
            .as_ref()
            .is_some_and(|r| r.served.has(id) || r.groups.serves(id))
        {
            return;
        }
        // The stream's leader publishes the advisory.
        match command {
            Command::ConsumerUpdate { config, .. } => {
                let store = self.stream.store.as_mut();
                self.consumers
                    .apply_update(id, (**config).clone(), store, now, fx);
            }
            Command::ConsumerPause { until, .. } => self.consumers.apply_pause(id, *until, now, fx),
            _ => {}
        }
    }

    /// Applies the committed handovers of the consumers in `moved`. Runs on the stream's leader.
    pub(super) fn follow_leads(&mut self, moved: Vec<u32>, now: Now) {
        let Some(replica) = &self.replica else { return };
        for id in moved {
            if let (Some(lead), Some(created)) = (replica.consumers.lead(id), replica.consumers.created(id)) {
                let store = self.stream.store.as_mut();
                self.consumers.follow_lead(lead, &created, store, now);
            }
        }
    }

    /// Whether there are no live consumers to notify of stored and removed messages: during replay, or on a follower
    /// that serves none.
    pub(super) fn is_deaf(&self) -> bool {
        self.restoring && (self.replica.is_none() || self.consumers.is_empty())
    }

    /// Whether retention removes acknowledged messages.
    pub(super) fn removes_finished(&self) -> bool {
        self.stream.config.retention != Retention::Limits
    }
}

/// Creates an empty consumer set for server `me`.
pub(super) fn none(names: crate::consumer::Names, me: u64) -> Consumers {
    let mut consumers = Consumers::new(names);
    consumers.set_server(me);
    consumers
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn reports_read_back() {
        let told = |consumer, begins| ConsumerReport {
            consumer,
            epoch: 3,
            n: u64::MAX,
            begins,
            changes: vec![1, 2, 3],
        };
        let report = Report {
            told: vec![told(1, true), told(2, false)],
            let_go: vec![(1, 5), (7, 7)],
            abandoned: vec![9],
        };
        assert_eq!(Report::decode(&mut report.encode().as_slice()), Some(report));
    }

    proptest! {
        #[test]
        fn any_bytes_are_read(bytes in proptest::collection::vec(any::<u8>(), 0..120)) {
            let _kept = Report::decode(&mut bytes.as_slice());
        }
    }
}
