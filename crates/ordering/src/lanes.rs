//! The keys that are locked or have skipped messages, each with its lane of waiting messages.
//!
//! A key gets a lane with a delivery, and skipped messages go before new ones, so there are no more lanes than keys
//! were in flight at a time.

use std::collections::{BTreeSet, VecDeque};
use std::hash::BuildHasher as _;

use foldhash::fast::RandomState;
use hashbrown::{HashMap, HashTable};
use natterjack_jsapi::extensions::{LOOK_AHEAD, OrderBy};
use natterjack_store::Message;
use natterjack_subject::FilterSet;

use crate::key::{is_pattern, tail_filter, write_key};

/// Skipped messages of a subject key that are known by sequence; the rest is its tail.
pub const QUEUE_MAX: usize = 16;
/// Messages that a consumer may skip in one turn, so that a long backlog does not hold up its stream.
const TURN_STEPS: usize = 2048;
/// With this many keys that have a backlog, the scan is ahead of the workers. While their acks are about to unlock
/// keys, it skips only [`CROWDED_SKIPS`] messages per commit, since reading on is cheaper than an index lookup per key.
const CROWDED_LANES: usize = 1024;
const CROWDED_SKIPS: usize = 256;
/// Settled keys from which a commit is due at once.
const SETTLED_MAX: usize = 2048;
/// Longest wait for a commit if a settled key has a backlog, and if none has, nanoseconds.
const CONTESTED_DELAY_NS: u64 = 2_000_000;
const UNCONTESTED_DELAY_NS: u64 = 10_000_000;

#[derive(Debug, Default)]
struct Lane {
    key: Vec<u8>,
    hash: u64,
    /// Pending messages; more than one only if they were delivered under another `order_by`.
    pending: u32,
    /// Settled messages whose commit is outstanding.
    settled: u32,
    queue: VecDeque<u64>,
    tail: Option<u64>,
}

impl Lane {
    const fn is_locked(&self) -> bool {
        self.pending > 0 || self.settled > 0
    }

    fn has_backlog(&self) -> bool {
        !self.queue.is_empty() || self.tail.is_some()
    }

    /// The message that may be delivered.
    fn ready(&self) -> Option<u64> {
        self.queue.front().copied().filter(|_| !self.is_locked())
    }

    fn needs_refill(&self) -> bool {
        self.queue.is_empty() && self.tail.is_some()
    }
}

/// Numbers of lanes by their state.
#[derive(Debug, Default)]
struct Counts {
    locked: usize,
    with_backlog: usize,
    with_tail: usize,
    /// Lanes whose backlog waits for a commit.
    contested: usize,
}

impl Counts {
    fn apply(&mut self, lane: &Lane, change: fn(usize, usize) -> usize) {
        self.locked = change(self.locked, lane.is_locked().into());
        self.with_backlog = change(self.with_backlog, lane.has_backlog().into());
        self.with_tail = change(self.with_tail, lane.tail.is_some().into());
        self.contested = change(self.contested, (lane.settled > 0 && lane.has_backlog()).into());
    }
}

/// What to do with the message at the cursor.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    Deliver,
    Skip,
    /// Skip it and all later messages with this pattern.
    OpenTail(Vec<u8>),
    /// Stay before it.
    Wait,
}

#[derive(Debug, Default)]
pub struct Lanes {
    /// `None` while the backlog of a consumer that is no longer ordered is delivered.
    order: Option<OrderBy>,
    hasher: RandomState,
    by_key: HashTable<usize>,
    /// The lanes of pending and skipped messages.
    by_seq: HashMap<u64, usize, RandomState>,
    lanes: Vec<Lane>,
    unused: Vec<usize>,
    counts: Counts,
    /// Skipped messages that may be delivered.
    ready: BTreeSet<u64>,
    /// Lanes with a settled message, each after the barrier that commits it.
    settled: VecDeque<(u64, usize)>,
    refills: Vec<usize>,
    /// The key that was last looked up.
    key: Vec<u8>,
    crowded_skips: usize,
    /// Messages that may still be skipped in this turn.
    pub steps: usize,
    /// Whether the tails date from another `order_by`. They are then turned into skipped messages in stream order, and
    /// the cursor waits.
    pub is_draining: bool,
    /// Whether a client waits and no message may be delivered.
    pub is_starved: bool,
    /// Whether the look-ahead limit stopped the scan when it was last tested.
    pub is_at_look_ahead: bool,
}

impl Lanes {
    /// Creates the lanes of the consumer's `tails`, by start and pattern.
    pub fn new<'a>(order: Option<OrderBy>, tails: impl Iterator<Item = (u64, &'a [u8])>) -> Self {
        let mut lanes = Self {
            order,
            ..Self::default()
        };
        let tails: Vec<_> = tails.collect();
        lanes.is_draining = !tails.iter().all(|(_, pattern)| lanes.is_own_pattern(pattern));
        if !lanes.is_draining {
            for (from, pattern) in tails {
                lanes.set_tail(pattern, Some(from));
            }
        }
        lanes
    }

    fn is_own_pattern(&mut self, pattern: &[u8]) -> bool {
        self.write_key(pattern, &[])
            && self.key == pattern
            && self
                .order
                .as_ref()
                .is_some_and(|order| is_pattern(order, pattern))
    }

    pub const fn start_turn(&mut self) {
        self.steps = TURN_STEPS;
    }

    fn write_key(&mut self, subject: &[u8], headers: &[u8]) -> bool {
        let order = self.order.as_ref();
        order.is_some_and(|order| write_key(order, subject, headers, &mut self.key))
    }

    /// The lane of the key that was last written.
    fn find(&self, hash: u64) -> Option<usize> {
        self.by_key
            .find(hash, |at| self.lanes[*at].key == self.key)
            .copied()
    }

    fn lane_of(&mut self, subject: &[u8], headers: &[u8]) -> Option<&Lane> {
        self.write_key(subject, headers).then_some(())?;
        Some(&self.lanes[self.find(self.hasher.hash_one(&self.key))?])
    }

    /// Returns the lane of a message, a new one if necessary; `None` if it has no key.
    fn open(&mut self, subject: &[u8], headers: &[u8]) -> Option<usize> {
        self.write_key(subject, headers).then_some(())?;
        let hash = self.hasher.hash_one(&self.key);
        if let Some(at) = self.find(hash) {
            return Some(at);
        }
        let at = self.unused.pop().unwrap_or_else(|| {
            self.lanes.push(Lane::default());
            self.lanes.len() - 1
        });
        self.lanes[at].key.clone_from(&self.key);
        self.lanes[at].hash = hash;
        self.by_key.insert_unique(hash, at, |at| self.lanes[*at].hash);
        Some(at)
    }

    /// Changes a lane, updates everything that is derived from it, and closes it if it is idle.
    fn update(&mut self, at: usize, change: impl FnOnce(&mut Lane)) {
        let lane = &mut self.lanes[at];
        let (was_ready, needed_refill) = (lane.ready(), lane.needs_refill());
        self.counts.apply(lane, usize::wrapping_sub);
        change(lane);
        self.counts.apply(lane, usize::wrapping_add);
        if was_ready != lane.ready() {
            if let Some(seq) = was_ready {
                self.ready.remove(&seq);
            }
            self.ready.extend(lane.ready());
        }
        if lane.needs_refill() && !needed_refill {
            self.refills.push(at);
        }
        if !lane.is_locked()
            && !lane.has_backlog()
            && let Ok(entry) = self.by_key.find_entry(lane.hash, |other| *other == at)
        {
            entry.remove();
            lane.queue.shrink_to(QUEUE_MAX);
            self.unused.push(at);
        }
    }

    /// Locks the key of a message that is delivered for the first time.
    pub fn lock(&mut self, message: &Message) {
        let seq = message.seq().0;
        let Some(at) = self.open(message.subject(), message.headers()) else {
            self.ready.remove(&seq);
            return;
        };
        self.by_seq.insert(seq, at);
        self.update(at, |lane| {
            lane.pending += 1;
            lane.queue.pop_front_if(|first| *first == seq);
        });
    }

    /// Adds a skipped message to its lane. The `headers` matter only for header keys.
    pub fn enqueue(&mut self, seq: u64, subject: &[u8], headers: &[u8]) {
        let Some(at) = self.open(subject, headers) else {
            self.ready.insert(seq);
            return;
        };
        let is_new = self.by_seq.try_insert(seq, at).is_ok();
        self.update(at, |lane| {
            if is_new {
                lane.queue
                    .insert(lane.queue.partition_point(|other| *other < seq), seq);
            }
        });
    }

    pub fn set_tail(&mut self, pattern: &[u8], from: Option<u64>) {
        if let Some(at) = self.open(pattern, &[]) {
            self.update(at, |lane| lane.tail = from);
        }
    }

    /// Forgets a pending or skipped message. The key of a pending one stays locked until `barrier` is confirmed.
    pub(crate) fn settle(&mut self, seq: u64, barrier: u64) {
        let Some(at) = self.by_seq.remove(&seq) else {
            self.ready.remove(&seq);
            return;
        };
        if let Ok(position) = self.lanes[at].queue.binary_search(&seq) {
            return self.update(at, |lane| {
                lane.queue.remove(position);
            });
        }
        self.settled.push_back((barrier, at));
        self.update(at, |lane| {
            (lane.pending, lane.settled) = (lane.pending - 1, lane.settled + 1)
        });
    }

    /// Unlocks the keys whose messages were settled before `barrier`.
    pub(crate) fn confirm(&mut self, barrier: u64) {
        self.crowded_skips = 0;
        while let Some((_, at)) = self.settled.pop_front_if(|(needed, _)| *needed <= barrier) {
            self.update(at, |lane| lane.settled -= 1);
        }
    }

    /// How long the `upcoming` barrier may wait for more acks; `None` if no key needs it.
    pub(crate) fn commit_delay_ns(&self, upcoming: u64) -> Option<u64> {
        self.settled.back().filter(|(needed, _)| *needed == upcoming)?;
        Some(match self.is_contested() {
            _ if self.settled.len() >= SETTLED_MAX => 0,
            true if self.is_starved => 0,
            true => CONTESTED_DELAY_NS,
            false => UNCONTESTED_DELAY_NS,
        })
    }

    /// Whether a commit will make a skipped message deliverable.
    pub(crate) const fn is_contested(&self) -> bool {
        self.counts.contested > 0
    }

    pub(crate) const fn locked(&self) -> usize {
        self.counts.locked
    }

    pub(crate) fn key_of(&self, seq: u64) -> Option<&[u8]> {
        Some(&self.lanes[*self.by_seq.get(&seq)?].key)
    }

    /// The oldest skipped message that may be delivered.
    #[must_use]
    pub fn first_ready(&self) -> Option<u64> {
        self.ready.first().copied()
    }

    /// Start and pattern of a tail whose lane has no other skipped message.
    pub fn next_refill(&mut self) -> Option<(u64, Vec<u8>)> {
        while self
            .refills
            .pop_if(|at| !self.lanes[*at].needs_refill())
            .is_some()
        {}
        let lane = &self.lanes[*self.refills.last()?];
        Some((lane.tail?, lane.key.clone()))
    }

    /// Whether a tail covers the messages on `subject` from the cursor on.
    pub fn has_tail(&mut self, subject: &[u8]) -> bool {
        self.counts.with_tail > 0 && self.lane_of(subject, &[]).is_some_and(|lane| lane.tail.is_some())
    }

    /// Decides on the message at the cursor, which no tail covers, while `skipped` messages are known by sequence.
    /// `filters` are the consumer's; `None` forbids a tail, because not all later messages of the key are wanted.
    pub fn decide(&mut self, message: &Message, skipped: usize, filters: Option<&FilterSet>) -> Verdict {
        let Some(queued) = self
            .lane_of(message.subject(), message.headers())
            .map(|lane| lane.queue.len())
        else {
            return Verdict::Deliver;
        };
        if self.counts.with_backlog >= CROWDED_LANES && self.is_contested() {
            if self.crowded_skips >= CROWDED_SKIPS {
                return Verdict::Wait;
            }
            self.crowded_skips += 1;
        }
        if queued < QUEUE_MAX && skipped < LOOK_AHEAD {
            return Verdict::Skip;
        }
        let is_indexed = self
            .order
            .as_ref()
            .is_some_and(|order| is_pattern(order, &self.key));
        if is_indexed && filters.is_some_and(|filters| tail_filter(&self.key, filters).is_some()) {
            return Verdict::OpenTail(self.key.clone());
        }
        self.is_at_look_ahead = skipped >= LOOK_AHEAD;
        if self.is_at_look_ahead {
            Verdict::Wait
        } else {
            Verdict::Skip
        }
    }
}
