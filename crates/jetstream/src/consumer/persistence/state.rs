//! Durable state of a consumer: position, pending messages, delivery counts. Every change goes through
//! [`State::apply`], on the leader and when a log is replayed.

use std::collections::BTreeMap;

use natterjack_jsapi::consumer::AckPolicy;
use natterjack_ordering::Held;

use super::checkpoint::decode_state;
use super::delta::Change;
use super::extras::Extras;
use super::pending::{Pending, PendingMap};
use crate::consumer::replication::owner::Owner;

/// A pair of consumer and stream sequence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SequencePair {
    /// Consumer sequence.
    pub consumer: u64,
    /// Stream sequence.
    pub stream: u64,
}

/// Durable state of a consumer.
#[derive(Debug, Clone, Default)]
pub struct State {
    /// Consumer sequence of the next delivery.
    pub(crate) next_cseq: u64,
    /// Stream sequence of the next message to consider.
    pub(crate) next_sseq: u64,
    /// Ack floor: everything up to here is acknowledged.
    pub(crate) floor: SequencePair,
    pub(crate) pending: PendingMap,
    /// Delivery counts of messages that were delivered more than once.
    pub(crate) redelivered: BTreeMap<u64, u64>,
    /// The server that serves the consumer.
    pub(crate) owner: Owner,
    /// Skipped messages and dead letters. Set from the first of them until nothing is held or pending.
    pub(crate) held: Option<Box<Held>>,
    /// Locks, redriven messages and the like, from the first of them on.
    pub(crate) extras: Option<Box<Extras>>,
}

impl State {
    /// A consumer that starts at stream sequence `next`.
    #[must_use]
    pub fn starting_at(next: u64) -> Self {
        let floor = SequencePair {
            consumer: 0,
            stream: next.saturating_sub(1),
        };
        Self {
            next_cseq: 1,
            next_sseq: next,
            floor,
            ..Self::default()
        }
    }

    /// Sequences of the last delivery.
    #[must_use]
    pub const fn delivered(&self) -> SequencePair {
        SequencePair {
            consumer: self.next_cseq.saturating_sub(1),
            stream: self.next_sseq.saturating_sub(1),
        }
    }

    /// Delivery count of message `sseq`.
    pub(crate) fn count(&self, sseq: u64) -> u64 {
        self.redelivered
            .get(&sseq)
            .copied()
            .unwrap_or_else(|| u64::from(self.pending.contains(sseq)))
    }

    /// Applies a change.
    pub(crate) fn apply(&mut self, policy: AckPolicy, change: Change<'_>) {
        match change {
            Change::Replace { state } => (*self, ..) = decode_state(state),
            Change::Redrive {
                id,
                location_len,
                bytes,
            } => self.apply_redrive(policy, id, location_len, bytes),
            Change::Skip { .. } | Change::OpenTail { .. } | Change::DeadLetter { .. } => {
                self.apply_held(policy, change)
            }
            _ if self.held.is_some() && !matches!(change, Change::Sent { .. }) => {
                self.apply_held(policy, change)
            }
            _ => self.apply_in_order(policy, change),
        }
        if let Some(extras) = &mut self.extras {
            extras.follow(change);
        }
    }

    /// Applies a change to everything but `held`.
    pub(super) fn apply_in_order(&mut self, policy: AckPolicy, change: Change<'_>) {
        match change {
            Change::Deliver { sseq, cseq, count } => self.deliver(policy, sseq, cseq, count),
            Change::Next { sseq } => self.next_sseq = self.next_sseq.max(sseq),
            Change::Ack { sseq } => self.ack(sseq),
            Change::AckAll { sseq, cseq } => self.ack_all(sseq, cseq),
            Change::MaxDeliverReached { sseq, count } => {
                self.pending.remove(sseq);
                if self.is_redriven(sseq) {
                    self.redelivered.remove(&sseq);
                } else {
                    self.redelivered.insert(sseq, count);
                }
            }
            Change::Removed { sseq } => self.ack(sseq),
            Change::Purged { first } => self.purged(first),
            Change::Handover { server, epoch } => {
                self.owner = Owner {
                    server,
                    epoch,
                    last_report: 0,
                }
            }
            Change::ReportAccepted { n } => self.owner.last_report = n,
            Change::Delay { sseq, until } => self.delay(sseq, until),
            Change::Skip { sseq } if self.is_redriven(sseq) => {}
            Change::Skip { sseq } | Change::OpenTail { sseq, .. } => {
                self.next_sseq = self.next_sseq.max(sseq.saturating_add(1));
            }
            Change::MoveTail { .. } => {}
            Change::DeadLetter { sseq, .. } => self.delay(sseq, 0),
            Change::Reset { next } => {
                *self = Self {
                    next_cseq: 1,
                    owner: self.owner,
                    extras: self.extras.as_mut().map(|extras| Box::new(extras.after_reset())),
                    ..Self::starting_at(next)
                }
            }
            _ => drop(self.apply_extra(change)),
        }
    }

    fn deliver(&mut self, policy: AckPolicy, sseq: u64, cseq: u64, count: u64) {
        self.next_cseq = self.next_cseq.max(cseq.saturating_add(1));
        if sseq >= self.next_sseq && !self.is_redriven(sseq) {
            self.next_sseq = sseq.saturating_add(1);
        }
        if count > 1 {
            self.redelivered.insert(sseq, count);
        }
        if policy == AckPolicy::None {
            self.floor = SequencePair {
                consumer: cseq,
                stream: sseq,
            };
        } else if let Some(pending) = self.pending.get_mut(sseq) {
            pending.worker = 0;
            self.pending.set_delay(sseq, 0);
        } else {
            self.pending.insert(Pending::new(sseq, cseq, 0));
        }
    }

    /// Sets the end of a NAK's delay, if the message is pending.
    pub(super) fn delay(&mut self, sseq: u64, until: u64) {
        self.pending.set_delay(sseq, until);
    }

    fn ack(&mut self, sseq: u64) {
        self.redelivered.remove(&sseq);
        // A message at `max_deliver` is no longer pending and does not move the floor.
        if let Some(removed) = self.pending.remove(sseq) {
            let acked = SequencePair {
                consumer: removed.cseq,
                stream: removed.sseq,
            };
            self.move_floor(acked);
        }
    }

    /// Advances the ack floor if `acked` is the delivery right above it. The floor lies just before the first pending
    /// message.
    fn move_floor(&mut self, acked: SequencePair) {
        if self.pending.is_empty() {
            self.floor = self.delivered();
            return;
        }
        if acked.consumer != self.floor.consumer.saturating_add(1) {
            return;
        }
        let first = self.pending.first().copied();
        // With `ack_policy: all`, messages older than a removed one may still be pending.
        if first.is_some_and(|first| first.sseq < acked.stream) {
            return;
        }
        self.floor = acked;
        if let Some(first) = first {
            self.floor = SequencePair {
                consumer: first.cseq.saturating_sub(1),
                stream: first.sseq.saturating_sub(1),
            };
        }
    }

    fn ack_all(&mut self, sseq: u64, cseq: u64) {
        while let Some(first) = self.pending.first().filter(|p| p.sseq <= sseq) {
            let first = first.sseq;
            self.pending.remove(first);
        }
        self.redelivered = self.redelivered.split_off(&sseq.saturating_add(1));
        self.floor = SequencePair {
            consumer: cseq.max(self.floor.consumer),
            stream: sseq.max(self.floor.stream),
        };
    }

    fn purged(&mut self, first: u64) {
        self.next_sseq = self.next_sseq.max(first);
        if self.floor.stream < first {
            self.floor.stream = first.saturating_sub(1);
            while let Some(removed) = self.pending.first().copied().filter(|p| p.sseq < first) {
                self.pending.remove(removed.sseq);
                self.floor.consumer = self.floor.consumer.max(removed.cseq);
            }
        }
        // Messages at `max_deliver` that are still stored can still be acknowledged.
        self.redelivered = self.redelivered.split_off(&first);
        if self.pending.is_empty() {
            self.floor = self.delivered();
        }
    }

    /// Appends the state for a checkpoint.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let mut put = |n: u64| out.extend_from_slice(&n.to_le_bytes());
        for n in [
            self.next_cseq,
            self.next_sseq,
            self.floor.consumer,
            self.floor.stream,
        ] {
            put(n);
        }
        put(self.pending.len() as u64);
        for p in self.pending.iter() {
            put(p.sseq);
            put(p.cseq);
        }
        put(self.redelivered.len() as u64);
        for (sseq, count) in &self.redelivered {
            put(*sseq);
            put(*count);
        }
    }

    /// Reads what [`Self::encode`] wrote.
    pub(crate) fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let mut take = || -> Option<u64> {
            let (head, rest) = bytes.split_first_chunk::<8>()?;
            *bytes = rest;
            Some(u64::from_le_bytes(*head))
        };
        let mut state = Self {
            next_cseq: take()?,
            next_sseq: take()?,
            ..Self::default()
        };
        state.floor = SequencePair {
            consumer: take()?,
            stream: take()?,
        };
        let pending: Option<Vec<_>> = (0..take()?).map(|_| take().zip(take())).collect();
        let mut pending = pending?;
        // A backup may list them in any order, and each insertion before the end would move the others.
        pending.sort_unstable();
        for (sseq, cseq) in pending {
            state.pending.insert(Pending::new(sseq, cseq, 0));
        }
        for _ in 0..take()? {
            let (sseq, count) = (take()?, take()?);
            state.redelivered.insert(sseq, count);
        }
        Some(state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Inserted in the given order, each of these would land in the middle, and move terabytes in all.
    #[test]
    fn pending_messages_are_decoded_in_any_order() {
        const COUNT: u64 = 500_000;
        let pending = (1..=COUNT / 2).flat_map(|n| [n, 1, COUNT + 1 - n, 1]);
        let numbers = [2, COUNT + 1, 0, 0, COUNT].into_iter().chain(pending).chain([0]);
        let bytes: Vec<u8> = numbers.flat_map(u64::to_le_bytes).collect();
        let state = State::decode(&mut &bytes[..]).unwrap();
        assert!(state.pending.iter().map(|pending| pending.sseq).eq(1..=COUNT));
    }
}
