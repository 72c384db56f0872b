//! The live state of a consumer that has settings, or still holds messages back under earlier ones.

use std::collections::BTreeSet;

use natterjack_jsapi::GoTime;
use natterjack_jsapi::extensions::redrive::Location;
use natterjack_jsapi::extensions::{
    ConsumerSettings, ConsumerStatus, DeadLetterStatus, DelayedStatus, LOOK_AHEAD, OrderBy, OrderingStatus,
};
use natterjack_jsapi::extensions::{OnDeadLetter, OnDisconnect, WorkerStatus};

use crate::Workers;
use crate::{Barrier, Held, Lanes, Letters};

/// Dead letters that may wait for their target without counting against `max_ack_pending`.
const DEAD_UNCOUNTED_MAX: usize = 10_000;

#[derive(Debug, Default)]
pub struct Tracker {
    pub settings: ConsumerSettings,
    pub barrier: Barrier,
    /// `None` until the next turn rebuilds them.
    pub lanes: Option<Lanes>,
    /// The barrier that first deliveries wait for, because it is unknown which keys have uncommitted acks.
    resume_after: u64,
    /// Skipped messages, including those in tails.
    pub waiting: u64,
    pub letters: Letters,
    /// Messages whose delay has ended, and that wait for room under `max_ack_pending`.
    pub resumed: BTreeSet<u64>,
    /// `None` unless a setting depends on what the workers hold.
    pub workers: Option<Workers>,
    /// Messages that are due, and wait for a worker without other deliveries.
    pub isolated: BTreeSet<u64>,
    /// Messages whose latest delivery a live worker has passed over.
    pub ignored: BTreeSet<u64>,
    /// Expired messages that are to become dead letters.
    pub expiring: BTreeSet<u64>,
    /// Messages that have expired unprocessed, without a dead letter.
    pub expired: u64,
    /// Locations of the dead letters whose redriven messages are finished.
    pub finished: Vec<Location>,
    /// The id of a redriven message that arrives in parts, and these.
    pub parts: (u64, Vec<u8>),
    /// Whether the consumer is queued to start a barrier or send dead letters.
    pub is_queued: bool,
}

impl Tracker {
    /// Adopts new settings, under which the messages `letters` are to be copied.
    pub fn configure(&mut self, settings: ConsumerSettings, letters: &BTreeSet<u64>) {
        if settings.order_by != self.settings.order_by {
            self.drop_lanes();
        }
        if settings.dead_letter != self.settings.dead_letter {
            // The backoff was for another target.
            self.letters.retain(|_| false);
        }
        self.settings = settings;
        self.expiring.clear();
        self.letters.retain(|seq| letters.contains(&seq));
        for seq in letters {
            self.add_letter(*seq);
        }
    }

    /// Whether a setting depends on what the workers hold.
    #[must_use]
    pub fn needs_workers(&self) -> bool {
        self.settings.order_by.is_some()
            || self.settings.dead_letter.is_some()
            || self.redelivers_on_disconnect()
    }

    #[must_use]
    pub fn redelivers_on_disconnect(&self) -> bool {
        self.settings.on_disconnect == Some(OnDisconnect::Redeliver)
    }

    #[must_use]
    pub fn blocks_keys(&self) -> bool {
        self.settings.on_dead_letter == Some(OnDeadLetter::Block) && self.settings.order_by.is_some()
    }

    #[must_use]
    pub fn copies_expired(&self) -> bool {
        self.settings.dead_letter_expired != Some(false) && self.settings.dead_letter.is_some()
    }

    /// Adopts the `expired` messages that are to become dead letters, beside those that are for another reason.
    pub fn set_expiring(&mut self, expired: BTreeSet<u64>, is_dead: impl Fn(u64) -> bool) {
        self.letters.retain(|seq| expired.contains(&seq) || is_dead(seq));
        self.expiring = expired;
    }

    /// Forgets that `seq` has expired, because it is copied or removed.
    pub fn end_expiring(&mut self, seq: u64) {
        if self.expiring.remove(&seq) {
            self.letters.remove(seq);
        }
    }

    /// Drops the lanes, because the durable state has changed in bulk.
    pub fn drop_lanes(&mut self) {
        if self.lanes.take().is_some() {
            self.resume_after = self.barrier.upcoming();
        }
    }

    pub fn add_letter(&mut self, seq: u64) {
        self.letters.add(seq, self.barrier.upcoming());
    }

    /// Forgets a message that is acknowledged, given up or removed.
    pub fn settle(&mut self, seq: u64) {
        self.resumed.remove(&seq);
        self.isolated.remove(&seq);
        self.ignored.remove(&seq);
        self.expiring.remove(&seq);
        self.letters.remove(seq);
        match &mut self.lanes {
            Some(lanes) => lanes.settle(seq, self.barrier.upcoming()),
            None if self.settings.order_by.is_some() => self.resume_after = self.barrier.upcoming(),
            None => {}
        }
    }

    /// Whether first deliveries wait for a commit.
    #[must_use]
    pub const fn is_suspended(&self) -> bool {
        self.resume_after > self.barrier.confirmed()
    }

    /// Whether a commit that is under way will make a message deliverable.
    #[must_use]
    pub fn awaits_commit(&self) -> bool {
        self.is_suspended() || self.lanes.as_ref().is_some_and(Lanes::is_contested)
    }

    /// Handles the commit of barrier `number`.
    pub fn confirm(&mut self, number: u64) {
        self.barrier.confirm(number);
        self.letters.confirm(self.barrier.confirmed());
        if let Some(lanes) = &mut self.lanes {
            lanes.confirm(self.barrier.confirmed());
        }
    }

    /// Schedules a barrier if something waits for one. Returns whether the consumer has to be queued now.
    pub fn plan(&mut self, now_ns: u64) -> bool {
        let upcoming = self.barrier.upcoming();
        if self.resume_after == upcoming || self.letters.awaits(upcoming) {
            self.barrier.want(now_ns);
        } else if let Some(delay) = self
            .lanes
            .as_ref()
            .and_then(|lanes| lanes.commit_delay_ns(upcoming))
        {
            self.barrier.want(now_ns.saturating_add(delay));
        }
        let is_due = self.deadline().is_some_and(|at| at <= now_ns);
        self.is_queued |= is_due;
        is_due
    }

    /// When the consumer has to be queued, monotonic.
    #[must_use]
    pub fn deadline(&self) -> Option<u64> {
        let deadlines = self.barrier.deadline().into_iter().chain(self.letters.deadline());
        let deletions = (!self.finished.is_empty()).then_some(0);
        deadlines.chain(deletions).min().filter(|_| !self.is_queued)
    }

    /// How many of the `delayed` messages and `dead` letters do not count against `max_ack_pending`.
    #[must_use]
    pub fn uncounted(&self, delayed: usize, dead: usize) -> usize {
        delayed
            .min(self.settings.max_delayed.unwrap_or(0) as usize)
            .saturating_add(dead.min(DEAD_UNCOUNTED_MAX))
    }

    /// The state for operators, with `delayed` messages, at the monotonic time `now_ns` and the wall clock time `wall`.
    #[must_use]
    pub fn status(&self, held: Option<&Held>, delayed: usize, now_ns: u64, wall: GoTime) -> ConsumerStatus {
        let mut status = ConsumerStatus::default();
        status.expired = self.expired;
        if let Some(workers) = &self.workers {
            let status = status.workers.insert(WorkerStatus::default());
            (status.busy, status.isolated) = (workers.busy() as u64, self.isolated.len() as u64);
        }
        if let Some(order) = &self.settings.order_by {
            let ordering = status.ordering.insert(OrderingStatus::default());
            ordering.order_by = order.to_string();
            ordering.waiting = self.waiting;
            ordering.first_waiting_seq = held.and_then(Held::first_waiting).unwrap_or(0);
            if matches!(order, OrderBy::Header(_)) {
                ordering.look_ahead = LOOK_AHEAD as u64;
            }
            if let Some(lanes) = &self.lanes {
                let key = lanes.key_of(ordering.first_waiting_seq).unwrap_or_default();
                ordering.first_waiting_key = String::from_utf8_lossy(key).into_owned();
                ordering.keys_locked = lanes.locked() as u64;
                ordering.look_ahead_reached =
                    lanes.is_at_look_ahead && held.is_some_and(|held| held.skipped().len() >= LOOK_AHEAD);
            }
        }
        if let Some(subject) = &self.settings.dead_letter {
            let letters = status.dead_letters.insert(DeadLetterStatus::default());
            letters.subject.clone_from(subject);
            letters.waiting = held.map_or(0, |held| held.dead().len() as u64);
            (letters.stored, letters.failed_attempts) = (self.letters.stored, self.letters.failed_attempts);
            letters.last_error = self.letters.last_error().to_owned();
            let left = self.letters.next_attempt().map(|at| at.saturating_sub(now_ns));
            letters.next_attempt = left.map(|left| GoTime(wall.0.saturating_add_unsigned(left)));
        }
        if let Some(max) = self.settings.max_delayed {
            let retries = status.delayed.insert(DelayedStatus::default());
            (retries.max_delayed, retries.waiting) = (max.into(), delayed as u64);
        }
        status
    }
}
