//! The durable record of the messages that a consumer holds back: skipped ones, and dead letters.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use natterjack_store::{LoadError, MsgStore, Seq};
use natterjack_subject::FilterSet;

use crate::key::{mask_like, tail_filter};

/// Messages before a consumer's cursor that are not delivered yet, and pending ones that are dead letters.
#[derive(Debug, Clone, Default)]
pub struct Held {
    skipped: BTreeSet<u64>,
    /// Patterns by sequence: no message that matches, from that sequence up to the cursor, is delivered yet. The
    /// sequence belonged to such a message, and patterns are disjoint, so it is unique.
    tails: BTreeMap<u64, Box<[u8]>>,
    /// The inverse of `tails`.
    starts: BTreeMap<Box<[u8]>, u64>,
    /// A pattern with wildcards. All of them have theirs in the same places, since the tails of an earlier `order_by`
    /// are drained before new ones are opened.
    shape: Option<Box<[u8]>>,
    /// Dead letters, each with the text of its term, or `None` if it has exhausted `max_deliver`.
    dead: BTreeMap<u64, Option<Box<[u8]>>>,
    /// Consumer and stream sequences of first deliveries, in their order. May include settled ones. Not stored.
    deliveries: VecDeque<(u64, u64)>,
}

impl Held {
    /// Starts a record for a consumer whose pending messages have these consumer and stream sequences.
    pub fn new(pending: impl Iterator<Item = (u64, u64)>) -> Self {
        let mut deliveries: Vec<_> = pending.collect();
        deliveries.sort_unstable();
        Self {
            deliveries: deliveries.into(),
            ..Self::default()
        }
    }

    pub fn skip(&mut self, seq: u64) {
        self.skipped.insert(seq);
    }

    pub fn open_tail(&mut self, from: u64, pattern: &[u8]) {
        if pattern.ends_with(b".>") {
            self.shape = Some(pattern.into());
        }
        self.tails.insert(from, pattern.into());
        self.starts.insert(pattern.into(), from);
    }

    /// Moves the start of the tail at `from` to `to`; 0 closes it.
    pub fn move_tail(&mut self, from: u64, to: u64) {
        let Some(pattern) = self.tails.remove(&from) else {
            return;
        };
        self.starts.remove(&pattern);
        if to != 0 {
            self.open_tail(to, &pattern);
        }
    }

    pub fn mark_dead(&mut self, seq: u64, term: Option<&[u8]>) {
        self.dead.insert(seq, term.map(Box::from));
    }

    #[inline]
    pub fn unmark_dead(&mut self, seq: u64) {
        self.dead.remove(&seq);
    }

    /// Returns whether the message was skipped.
    pub fn unskip(&mut self, seq: u64) -> bool {
        self.skipped.remove(&seq)
    }

    /// Records the first delivery of a message that is not skipped.
    #[inline]
    pub fn deliver(&mut self, seq: u64, consumer_seq: u64) {
        self.deliveries.push_back((consumer_seq, seq));
    }

    /// Forgets a message that is acknowledged, given up or removed.
    pub fn settle(&mut self, seq: u64) {
        self.unskip(seq);
        self.unmark_dead(seq);
    }

    /// Forgets the messages before `first`. Tails move on when they are read next.
    pub fn purge(&mut self, first: u64) {
        self.skipped = self.skipped.split_off(&first);
        self.dead = self.dead.split_off(&first);
    }

    /// Stream sequence of the oldest pending delivery, as of the last call of [`Self::first_consumer_seq`]. Returns `None`
    /// if the list of deliveries is much longer than `pending`, so that another call has to compact it.
    #[inline]
    #[must_use]
    pub fn oldest_delivery(&self, pending: usize) -> Option<u64> {
        let oldest = self
            .deliveries
            .front()
            .filter(|_| !self.is_mostly_settled(pending));
        oldest.map(|(_, seq)| *seq)
    }

    #[inline]
    fn is_mostly_settled(&self, pending: usize) -> bool {
        self.deliveries.len() > pending.saturating_mul(4).saturating_add(64)
    }

    /// The lowest consumer sequence among the `pending` messages, which `is_pending` recognizes by stream sequence.
    pub fn first_consumer_seq(&mut self, pending: usize, is_pending: impl Fn(u64) -> bool) -> Option<u64> {
        if self.is_mostly_settled(pending) {
            self.deliveries.retain(|(_, seq)| is_pending(*seq));
        }
        while self
            .deliveries
            .pop_front_if(|(_, seq)| !is_pending(*seq))
            .is_some()
        {}
        self.deliveries.front().map(|(consumer_seq, _)| *consumer_seq)
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.first_waiting().is_none() && self.dead.is_empty()
    }

    /// A lower bound of the skipped messages, including those in tails.
    #[must_use]
    pub fn first_waiting(&self) -> Option<u64> {
        let tail = self.tails.keys().next();
        self.skipped.first().into_iter().chain(tail).min().copied()
    }

    /// Whether message `seq` on `subject`, which lies before the cursor, was skipped.
    #[must_use]
    pub fn is_waiting(&self, seq: u64, subject: &[u8]) -> bool {
        let by_shape = || self.starts.get(&*mask_like(subject, self.shape.as_deref()?)?);
        let is_in_tail = || {
            self.starts
                .get(subject)
                .or_else(by_shape)
                .is_some_and(|from| *from <= seq)
        };
        self.skipped.contains(&seq) || (!self.tails.is_empty() && is_in_tail())
    }

    /// The skipped messages that are not in tails.
    #[must_use]
    pub const fn skipped(&self) -> &BTreeSet<u64> {
        &self.skipped
    }

    /// Starts and patterns of the tails, ascending.
    pub fn tails(&self) -> impl Iterator<Item = (u64, &[u8])> {
        self.tails.iter().map(|(from, pattern)| (*from, &**pattern))
    }

    #[must_use]
    pub const fn dead(&self) -> &BTreeMap<u64, Option<Box<[u8]>>> {
        &self.dead
    }

    /// Counts the skipped messages that are still stored and match `filters`.
    pub fn count_waiting(&self, filters: &FilterSet, cursor: u64, store: &mut dyn MsgStore) -> u64 {
        let is_wanted = |seq: &&u64| match store.meta(Seq(**seq)) {
            Ok(message) => filters.matches(message.subject()),
            Err(error) => error == LoadError::Lost,
        };
        let mut count = self.skipped.iter().filter(is_wanted).count() as u64;
        for (from, pattern) in self.tails() {
            if let Some(filter) = tail_filter(pattern, filters) {
                let mut count_from = |seq| store.num_pending(&filter, Seq(seq), false).count;
                count = count.saturating_add(count_from(from).saturating_sub(count_from(cursor)));
            }
        }
        count
    }

    /// Appends three lists, each after its length: skipped sequences, tails, and dead letters.
    pub fn encode(&self, out: &mut Vec<u8>) {
        put(out, self.skipped.len() as u64);
        self.skipped.iter().for_each(|seq| put(out, *seq));
        put(out, self.tails.len() as u64);
        for (from, pattern) in self.tails() {
            put(out, from);
            put_bytes(out, pattern);
        }
        put(out, self.dead.len() as u64);
        for (seq, term) in &self.dead {
            put(out, *seq);
            put(out, u64::from(term.is_some()));
            put_bytes(out, term.as_deref().unwrap_or_default());
        }
    }

    /// Whether the record fits a consumer with these skipped and pending messages. An archive may hold anything.
    pub fn is_consistent(&self, may_wait: impl Fn(u64) -> bool, is_pending: impl Fn(u64) -> bool) -> bool {
        let mut waiting = self.skipped.iter().chain(self.tails.keys());
        waiting.all(|seq| may_wait(*seq) && !is_pending(*seq))
            && self.dead.keys().all(|seq| is_pending(*seq))
            && self.tails.len() == self.starts.len()
    }

    /// Adds what [`Self::encode`] wrote; `None` if it is malformed.
    pub fn decode(mut self, bytes: &mut &[u8]) -> Option<Self> {
        for _ in 0..take(bytes)? {
            self.skip(take(bytes)?);
        }
        for _ in 0..take(bytes)? {
            self.open_tail(take(bytes)?, take_bytes(bytes)?);
        }
        for _ in 0..take(bytes)? {
            let (seq, is_term, text) = (take(bytes)?, take(bytes)? != 0, take_bytes(bytes)?);
            self.mark_dead(seq, is_term.then_some(text));
        }
        Some(self)
    }
}

fn put(out: &mut Vec<u8>, n: u64) {
    out.extend_from_slice(&n.to_le_bytes());
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

fn take(bytes: &mut &[u8]) -> Option<u64> {
    Some(u64::from_le_bytes(bytes.split_off(..8)?.try_into().ok()?))
}

fn take_bytes<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = usize::try_from(take(bytes)?).ok()?;
    bytes.split_off(..len)
}
