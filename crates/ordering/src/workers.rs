//! The deliveries that each worker holds, in the order in which it got them.
//!
//! Clients prefetch, so most of them lie in a buffer. A worker is taken to begin a delivery when it answers the one
//! before, and that is when the ack wait starts. Its pace also limits how many it gets.

use std::collections::{BTreeMap, VecDeque};

/// Deliveries for a worker whose pace is unknown.
const FIRST_WINDOW: u64 = 16;
/// A worker gets what it finishes in this fraction of the ack wait.
const WINDOW_SHARE: u64 = 4;
/// A silent worker may be collecting a batch, so its window doubles after each such fraction of the time that it can wait.
const GROWTH_SHARE: u64 = 32;
/// The most that is assumed for that time, nanoseconds.
const PATIENCE_MAX_NS: u64 = 16_000_000_000;
/// Answers that a pace is averaged over, at most.
const PACE_ANSWERS_MAX: u64 = 1024;
/// Workers without deliveries that are remembered in any case.
const IDLE_KEPT: usize = 64;

/// A delivery without an answer.
#[derive(Debug, Clone, Copy)]
struct Slot {
    /// Its consumer sequence.
    delivery: u64,
    /// The stream sequence of its message.
    seq: u64,
    /// When it was sent, or a later time at which the worker was still before it, monotonic.
    since: u64,
}

/// The recent gaps between a worker's answers. The time before its first answer is left out, since a worker that handles
/// a whole batch at once needs that for any number of messages.
#[derive(Debug, Clone, Copy, Default)]
struct Pace {
    busy_ns: u64,
    answers: u64,
}

impl Pace {
    fn add(&mut self, gap_ns: u64, ack_wait_ns: u64) {
        if self.answers >= PACE_ANSWERS_MAX || self.busy_ns > ack_wait_ns / WINDOW_SHARE {
            let kept = self.answers / 2;
            (self.busy_ns, self.answers) = (self.gap_ns().unwrap_or(0).saturating_mul(kept), kept);
        }
        (self.busy_ns, self.answers) = (
            self.busy_ns.saturating_add(gap_ns),
            self.answers.saturating_add(1),
        );
    }

    const fn gap_ns(self) -> Option<u64> {
        self.busy_ns.checked_div(self.answers)
    }
}

#[derive(Debug, Default)]
struct Worker {
    slots: VecDeque<Slot>,
    /// The worker has begun all deliveries up to this one.
    passed: u64,
    /// The worker has gone silent before it reached the deliveries below this one.
    stalled_before: u64,
    /// Its last answer, or the delivery that ended its idleness, monotonic.
    quiet_since: u64,
    /// Whether `quiet_since` is an answer.
    has_answered: bool,
    /// Whether its first slot was to have no other beside it.
    is_alone: bool,
    pace: Pace,
}

impl Worker {
    fn position(&self, delivery: u64) -> Option<usize> {
        if self.slots.front()?.delivery == delivery {
            return Some(0);
        }
        self.slots
            .binary_search_by_key(&delivery, |slot| slot.delivery)
            .ok()
    }

    /// Index of the delivery that the worker is assumed to be processing.
    fn current(&self) -> usize {
        match self.slots.front() {
            Some(first) if first.delivery > self.passed => 0,
            _ => self.slots.partition_point(|slot| slot.delivery <= self.passed),
        }
    }

    /// Deliveries that the worker has not got past.
    fn load(&self) -> usize {
        self.slots.len().saturating_sub(self.current())
    }

    /// Removes a slot. The later ones cannot have begun before `since`.
    fn remove(&mut self, at: usize, since: u64) {
        let since = self.slots.remove(at).map_or(since, |slot| slot.since.max(since));
        if let Some(next) = self.slots.get_mut(at) {
            next.since = next.since.max(since);
        }
        self.is_alone &= !self.slots.is_empty();
    }
}

/// Why a delivery has ended without an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    /// The worker went silent before it reached the delivery.
    NotBegun,
    /// The worker went silent after it may have begun, and held other deliveries too.
    Shared,
    /// The same, but the worker held nothing else.
    Alone,
    /// The worker went on with later deliveries.
    Ignored,
}

/// The workers of a consumer, by [id](natterjack_jsapi::extensions::worker::id). Id 0 stands for unknown workers.
#[derive(Debug, Default)]
pub struct Workers {
    by_id: BTreeMap<u64, Worker>,
    /// The pace of the worker that answered last. A new one starts with it, since each fetch may have a new inbox.
    pace: Pace,
    /// The number of workers at which idle ones are forgotten.
    sweep_at: usize,
    /// When the window of a worker that was refused a delivery grows, monotonic.
    pub grows_at: Option<u64>,
    /// Whether a worker was refused a delivery, so that an answer may make one possible.
    pub is_limiting: bool,
}

impl Workers {
    /// Records that `worker` got `delivery` of message `seq`.
    pub fn add(&mut self, worker: u64, delivery: u64, seq: u64, is_alone: bool, now_ns: u64) {
        if self.by_id.len() > self.sweep_at {
            self.by_id.retain(|_, worker| !worker.slots.is_empty());
            self.sweep_at = self.by_id.len().saturating_mul(2).saturating_add(IDLE_KEPT);
        }
        let worker = self.by_id.entry(worker).or_insert_with(|| Worker {
            pace: self.pace,
            ..Worker::default()
        });
        if worker.load() == 0 {
            (worker.quiet_since, worker.has_answered) = (now_ns, false);
        }
        worker.is_alone = is_alone && worker.slots.is_empty();
        let slot = Slot {
            delivery,
            seq,
            since: now_ns,
        };
        if worker.slots.back().is_none_or(|last| last.delivery < delivery) {
            worker.slots.push_back(slot);
        } else if let Err(at) = worker.slots.binary_search_by_key(&delivery, |slot| slot.delivery) {
            worker.slots.insert(at, slot);
        }
    }

    #[must_use]
    pub fn holds(&self, worker: u64, delivery: u64) -> bool {
        self.by_id
            .get(&worker)
            .is_some_and(|worker| worker.position(delivery).is_some())
    }

    /// Records an ack, a nak or a term. Returns `None` if the worker does not hold the delivery.
    pub fn answer(&mut self, worker: u64, delivery: u64, now_ns: u64, ack_wait_ns: u64) -> Option<()> {
        let worker = self.by_id.get_mut(&worker)?;
        worker.remove(worker.position(delivery)?, now_ns);
        if worker.has_answered {
            worker
                .pace
                .add(now_ns.saturating_sub(worker.quiet_since), ack_wait_ns);
            self.pace = worker.pace;
        }
        (worker.quiet_since, worker.has_answered) = (now_ns, true);
        (worker.passed, worker.stalled_before) = (worker.passed.max(delivery), 0);
        Some(())
    }

    /// Records a progress ack. Returns `None` if the worker does not hold the delivery.
    pub fn progress(&mut self, worker: u64, delivery: u64, now_ns: u64) -> Option<()> {
        let worker = self.by_id.get_mut(&worker)?;
        let at = worker.position(delivery)?;
        worker.slots[at].since = now_ns;
        (worker.passed, worker.stalled_before) = (worker.passed.max(delivery.saturating_sub(1)), 0);
        Some(())
    }

    /// Ends a delivery that has no answer. An answer since `alive_since` shows that the worker is alive.
    pub fn fail(&mut self, worker: u64, delivery: u64, alive_since: u64) -> Option<Failure> {
        let is_known = worker != 0;
        let worker = self.by_id.get_mut(&worker)?;
        let (at, current) = (worker.position(delivery)?, worker.current());
        let failure = if !is_known || worker.is_alone {
            Failure::Alone
        } else if at < current && worker.has_answered && worker.quiet_since > alive_since {
            Failure::Ignored
        } else if at < current || (at == current && delivery >= worker.stalled_before) {
            Failure::Shared
        } else {
            Failure::NotBegun
        };
        if at == current && failure == Failure::Shared {
            worker.stalled_before = worker.slots.back()?.delivery.saturating_add(1);
        }
        worker.remove(at, 0);
        Some(failure)
    }

    /// The deliveries of `worker`, each with its message's sequence.
    #[must_use]
    pub fn held_by(&self, worker: u64) -> Vec<(u64, u64)> {
        let slots = self
            .by_id
            .get(&worker)
            .into_iter()
            .flat_map(|worker| &worker.slots);
        slots.map(|slot| (slot.delivery, slot.seq)).collect()
    }

    /// Every delivery with its message's sequence, and the start of its ack wait.
    pub fn starts(&self) -> impl Iterator<Item = (u64, u64, u64)> {
        self.by_id.values().flat_map(|worker| {
            worker.slots.iter().scan(0, |since: &mut u64, slot| {
                *since = slot.since.max(*since);
                Some((slot.delivery, slot.seq, *since))
            })
        })
    }

    /// The number of deliveries that `worker` holds.
    #[must_use]
    pub fn count(&self, worker: u64) -> usize {
        self.by_id.get(&worker).map_or(0, |worker| worker.slots.len())
    }

    pub(crate) fn busy(&self) -> usize {
        self.by_id
            .values()
            .filter(|worker| !worker.slots.is_empty())
            .count()
    }

    /// Whether `worker` may get another delivery for a request that ends at `request_end`.
    pub fn has_room(&mut self, worker: u64, now_ns: u64, ack_wait_ns: u64, request_end: u64) -> bool {
        let Some(worker) = self.by_id.get(&worker) else {
            return true;
        };
        if worker.is_alone {
            return false;
        }
        let patience = request_end.saturating_sub(worker.quiet_since);
        let mut step = patience.min(ack_wait_ns).min(PATIENCE_MAX_NS) / GROWTH_SHARE;
        let mut window = FIRST_WINDOW;
        if let Some(gap) = worker.pace.gap_ns() {
            // Two deliveries are needed to measure a gap, and a usual gap is no silence.
            window = (ack_wait_ns / WINDOW_SHARE)
                .checked_div(gap)
                .unwrap_or(u64::MAX)
                .max(2);
            step = step.max(gap.saturating_mul(4).min(ack_wait_ns / 8));
        }
        let Some(steps) = now_ns.saturating_sub(worker.quiet_since).checked_div(step) else {
            return true;
        };
        let has_room = (worker.load() as u64) < window.saturating_mul(1 << steps.min(32));
        if !has_room {
            let at = worker
                .quiet_since
                .saturating_add(step.saturating_mul(steps.saturating_add(1)));
            self.grows_at = Some(self.grows_at.map_or(at, |earlier| earlier.min(at)));
        }
        has_room
    }
}
