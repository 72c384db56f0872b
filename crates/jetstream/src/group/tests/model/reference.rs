//! The reference model of one consumer, updated from its observed output.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use natterjack_jsapi::ack::AckSubject;
use natterjack_jsapi::consumer::{AckPolicy, ConsumerConfig};
use natterjack_store::Message;
use natterjack_subject::FilterSet;

use super::recorder::text;

/// Messages that are in the stream: sequence and subject.
pub(super) type StoredMessages = BTreeMap<u64, String>;

/// A delivery as its receiver sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ObservedDelivery {
    pub(super) subject: String,
    pub(super) sseq: u64,
    pub(super) cseq: u64,
    pub(super) count: u64,
    pub(super) pending: u64,
    pub(super) reply: String,
}

impl ObservedDelivery {
    pub(super) fn new(message: &Message, reply: &[u8]) -> Self {
        let ack = AckSubject::parse(reply).unwrap();
        assert_eq!(ack.stream_seq, message.seq().0);
        Self {
            subject: text(message.subject()),
            sseq: ack.stream_seq,
            cseq: ack.consumer_seq,
            count: ack.delivered,
            pending: ack.pending,
            reply: text(reply),
        }
    }
}

/// The model of a consumer.
#[derive(Debug)]
pub(super) struct Model {
    pub(super) id: u32,
    pub(super) config: ConsumerConfig,
    pub(super) filters: FilterSet,
    /// The next sequence to consider.
    pub(super) next: u64,
    /// `last_per_subject`: undelivered sequences before `next`.
    pub(super) listed: BTreeSet<u64>,
    pub(super) last_cseq: u64,
    pub(super) counts: BTreeMap<u64, u64>,
    pub(super) pending: BTreeSet<u64>,
    /// Acknowledged, terminated or skipped messages, which must never be delivered again.
    pub(super) done: BTreeSet<u64>,
    /// Messages whose ack was confirmed.
    pub(super) confirmed: BTreeSet<u64>,
    /// Messages at `max_deliver`.
    pub(super) exceeded: BTreeSet<u64>,
    /// Deliveries that the consumer has chosen, and the client has not received yet.
    pub(super) unsent: VecDeque<ObservedDelivery>,
    /// Deliveries that the client has received.
    pub(super) deliveries: Vec<ObservedDelivery>,
}

impl Model {
    pub(super) fn new(id: u32, config: ConsumerConfig, next: u64, listed: BTreeSet<u64>) -> Self {
        Self {
            id,
            filters: crate::consumer::filter_set(&config),
            config,
            next,
            listed,
            last_cseq: 0,
            counts: BTreeMap::new(),
            pending: BTreeSet::new(),
            done: BTreeSet::new(),
            confirmed: BTreeSet::new(),
            exceeded: BTreeSet::new(),
            unsent: VecDeque::new(),
            deliveries: Vec::new(),
        }
    }

    pub(super) fn wants(&self, subject: &str) -> bool {
        self.filters.matches(subject.as_bytes())
    }

    /// Whether retention must keep the message for this consumer.
    pub(super) fn needs(&self, sseq: u64, subject: &str) -> bool {
        let coming = sseq >= self.next || self.listed.contains(&sseq);
        let held = self.pending.contains(&sseq) || self.exceeded.contains(&sseq);
        self.wants(subject) && (coming || held)
    }

    /// Number of messages that await their first delivery.
    pub(super) fn undelivered(&self, live: &StoredMessages) -> usize {
        let ahead = live.range(self.next..).filter(|(_, s)| self.wants(s)).count();
        ahead
            + self
                .listed
                .iter()
                .filter(|s| **s < self.next && live.contains_key(s))
                .count()
    }

    /// Checks and records a delivery that the consumer has chosen.
    pub(super) fn chosen(&mut self, seen: ObservedDelivery, live: &StoredMessages) -> Result<(), String> {
        let ObservedDelivery {
            sseq, cseq, count, ..
        } = seen;
        let fail = |what: &str| Err(format!("{what}: {seen:?}"));
        if !live.contains_key(&sseq) {
            return fail("delivered a removed message");
        }
        if self.done.contains(&sseq) || self.exceeded.contains(&sseq) {
            return fail("delivered an acknowledged or exhausted message");
        }
        if cseq != self.last_cseq + 1 {
            return fail("gap in consumer sequences");
        }
        if self.config.max_deliver > 0 && count > self.config.max_deliver.cast_unsigned() {
            return fail("delivered too often");
        }
        if count != self.counts.get(&sseq).copied().unwrap_or(0) + 1 {
            return fail("wrong delivery count");
        }
        if count == 1 {
            self.first_delivery(&seen, live)?;
        } else if !self.pending.contains(&sseq) {
            return fail("redelivered a message that is not pending");
        }
        if seen.pending != self.undelivered(live) as u64 {
            return Err(format!("expected {} pending: {seen:?}", self.undelivered(live)));
        }
        self.counts.insert(sseq, count);
        self.last_cseq = cseq;
        if self.config.ack_policy == AckPolicy::None {
            self.done.insert(sseq);
        } else {
            self.pending.insert(sseq);
        }
        self.unsent.push_back(seen);
        Ok(())
    }

    /// Checks and records a delivery that the client has received.
    pub(super) fn received(&mut self, seen: ObservedDelivery) -> Result<(), String> {
        let expected = self.unsent.pop_front();
        if expected.as_ref() != Some(&seen) {
            return Err(format!(
                "sent {seen:?}, but {expected:?} was waiting for its commit"
            ));
        }
        if self.confirmed.contains(&seen.sseq) {
            return Err(format!("sent after its ack was confirmed: {seen:?}"));
        }
        self.deliveries.push(seen);
        Ok(())
    }

    fn first_delivery(&mut self, seen: &ObservedDelivery, live: &StoredMessages) -> Result<(), String> {
        let sseq = seen.sseq;
        if !self.wants(&seen.subject) {
            return Err(format!("does not match the filters: {seen:?}"));
        }
        let limit = usize::try_from(self.config.max_ack_pending).unwrap_or(0);
        let waiting = self.pending.iter().filter(|s| live.contains_key(s)).count();
        if limit > 0 && waiting >= limit {
            return Err(format!("exceeds max_ack_pending: {seen:?}"));
        }
        if self.listed.remove(&sseq) {
            return Ok(());
        }
        let skipped = live.range(self.next..sseq).find(|(_, s)| self.wants(s));
        if let Some((skipped, _)) = skipped {
            return Err(format!("{skipped} was skipped: {seen:?}"));
        }
        if sseq < self.next {
            return Err(format!("redelivered with count 1: {seen:?}"));
        }
        self.next = sseq + 1;
        Ok(())
    }

    /// Records that an ack was sent. Returns the messages that it covers.
    pub(super) fn acked(&mut self, sseq: u64) -> Vec<u64> {
        let released: Vec<u64> = match self.config.ack_policy {
            AckPolicy::None => Vec::new(),
            AckPolicy::All => self
                .pending
                .range(..=sseq)
                .chain(self.exceeded.range(..=sseq))
                .copied()
                .collect(),
            _ if self.pending.contains(&sseq) || self.exceeded.contains(&sseq) => vec![sseq],
            _ => Vec::new(),
        };
        for sseq in &released {
            self.pending.remove(sseq);
            self.exceeded.remove(sseq);
            self.done.insert(*sseq);
        }
        released
    }

    /// Checks and records a `MAX_DELIVERIES` advisory.
    pub(super) fn max_deliver_reached(&mut self, sseq: u64) -> Result<(), String> {
        let count = self.counts.get(&sseq).copied().unwrap_or(0);
        if !self.pending.remove(&sseq) || count.cast_signed() != self.config.max_deliver {
            return Err(format!("{sseq} reported at max_deliver after {count} deliveries"));
        }
        self.exceeded.insert(sseq);
        Ok(())
    }

    /// Records that the server has confirmed an ack as durable.
    pub(super) fn confirm(&mut self, sseq: u64) {
        if self.config.ack_policy == AckPolicy::All {
            self.confirmed.extend(self.done.range(..=sseq));
        } else if self.done.contains(&sseq) {
            self.confirmed.insert(sseq);
        }
    }

    /// Applies a reset to `next`.
    pub(super) fn reset(&mut self, next: u64) {
        self.next = next;
        self.last_cseq = 0;
        self.listed.clear();
        self.counts.clear();
        self.pending.clear();
        self.exceeded.clear();
        self.deliveries.clear();
        self.done = self.done.range(..next).copied().collect();
        self.confirmed = self.confirmed.range(..next).copied().collect();
    }

    /// Applies new filters. Skipped messages stay skipped.
    pub(super) fn refilter(&mut self, config: ConsumerConfig, live: &StoredMessages) {
        // An update that changes nothing does not settle the messages that a reset has passed.
        if config == self.config {
            return;
        }
        let passed = live.range(..self.next).map(|(s, _)| *s);
        let over: Vec<u64> = passed
            .filter(|s| !self.pending.contains(s) && !self.listed.contains(s) && !self.exceeded.contains(s))
            .collect();
        self.done.extend(over);
        self.filters = crate::consumer::filter_set(&config);
        let filters = &self.filters;
        self.listed
            .retain(|s| live.get(s).is_some_and(|t| filters.matches(t.as_bytes())));
        self.config = config;
    }
}
