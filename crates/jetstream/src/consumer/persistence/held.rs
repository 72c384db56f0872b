//! The state of a consumer that holds messages back. Its deliveries are out of stream order, so its ack floor is
//! computed from what is left instead of being advanced by acks.

use natterjack_jsapi::consumer::AckPolicy;
use natterjack_ordering::Held;
use natterjack_ordering::REDRIVEN_MIN;

use super::delta::Change;
use super::state::{SequencePair, State};

impl State {
    pub(super) fn new_held(&self) -> Held {
        Held::new(self.pending.iter().map(|pending| (pending.cseq, pending.sseq)))
    }

    /// Applies the usual changes that leave the ack floor where it is. Returns `None` for any other, without applying it.
    fn apply_above_floor(&mut self, policy: AckPolicy, change: Change<'_>) -> Option<()> {
        let held = self.held.as_deref_mut()?;
        let oldest = held.oldest_delivery(self.pending.len())?;
        match change {
            Change::Deliver { sseq, cseq, .. } if sseq >= REDRIVEN_MIN && held.unskip(sseq) => {
                held.deliver(sseq, cseq)
            }
            Change::Deliver { sseq, .. } if sseq >= REDRIVEN_MIN => return None,
            Change::Skip { sseq } if sseq >= self.next_sseq => held.skip(sseq),
            Change::Deliver { sseq, cseq, .. } if sseq >= self.next_sseq => held.deliver(sseq, cseq),
            Change::Deliver { sseq, cseq, .. } if held.unskip(sseq) => held.deliver(sseq, cseq),
            Change::Ack { sseq } if sseq != oldest && sseq.saturating_sub(1) > self.floor.stream => {
                self.pending.remove(sseq)?;
                self.redelivered.remove(&sseq);
                held.unmark_dead(sseq);
                return Some(());
            }
            _ => return None,
        }
        self.apply_in_order(policy, change);
        Some(())
    }

    pub(super) fn apply_held(&mut self, policy: AckPolicy, change: Change<'_>) {
        if policy == AckPolicy::Explicit && self.apply_above_floor(policy, change).is_some() {
            return;
        }
        let mut held = self.held.take().unwrap_or_else(|| Box::new(self.new_held()));
        match change {
            Change::Skip { sseq } => held.skip(sseq),
            Change::OpenTail { sseq, pattern } => held.open_tail(sseq, pattern),
            Change::MoveTail { from, to } => held.move_tail(from, to),
            Change::DeadLetter { sseq, term } if self.pending.contains(sseq) => held.mark_dead(sseq, term),
            Change::Deliver { sseq, cseq, .. } if !self.pending.contains(sseq) => {
                held.unskip(sseq);
                held.deliver(sseq, cseq);
            }
            Change::Ack { sseq } | Change::Removed { sseq } | Change::MaxDeliverReached { sseq, .. } => {
                held.settle(sseq)
            }
            Change::Purged { first } => held.purge(first),
            Change::Reset { .. } => return self.apply_in_order(policy, change),
            _ => {}
        }
        self.apply_in_order(policy, change);
        let pending = &self.pending;
        let first_cseq = held.first_consumer_seq(pending.len(), |sseq| pending.contains(sseq));
        let first_sseq = pending
            .first()
            .map(|first| first.sseq)
            .into_iter()
            .chain(held.first_waiting())
            .min();
        self.floor = SequencePair {
            consumer: first_cseq.unwrap_or(self.next_cseq).saturating_sub(1),
            stream: first_sseq
                .map_or(self.next_sseq, |first| first.min(self.next_sseq))
                .saturating_sub(1),
        };
        self.held = Some(held).filter(|held| !held.is_empty() || !self.pending.is_empty());
    }

    /// Whether `sseq` is a skipped message outside the tails.
    pub(crate) fn is_skipped(&self, sseq: u64) -> bool {
        let held = self
            .held
            .as_ref()
            .filter(|_| sseq < self.next_sseq || self.is_redriven(sseq));
        held.is_some_and(|held| held.skipped().contains(&sseq))
    }

    pub(crate) fn is_dead(&self, sseq: u64) -> bool {
        self.held
            .as_ref()
            .is_some_and(|held| held.dead().contains_key(&sseq))
    }

    /// Whether `sseq` was given up without a dead letter. Its stream keeps it until it is acknowledged.
    pub(crate) fn is_given_up(&self, sseq: u64) -> bool {
        self.redelivered.contains_key(&sseq)
            && !self.pending.contains(sseq)
            && !self.extras().copied.contains(&sseq)
    }

    pub(crate) fn given_up(&self) -> impl Iterator<Item = u64> {
        self.redelivered
            .keys()
            .copied()
            .filter(|sseq| self.is_given_up(*sseq))
    }

    pub(crate) fn dead_count(&self) -> usize {
        self.held.as_ref().map_or(0, |held| held.dead().len())
    }

    /// The text of the term that made `sseq` a dead letter.
    pub(crate) fn term_of(&self, sseq: u64) -> Option<&[u8]> {
        self.held.as_ref()?.dead().get(&sseq)?.as_deref()
    }

    /// The state for nats-server, which knows no skipped messages: it continues at the first of them, and so repeats
    /// the later deliveries.
    pub(super) fn rewound(&self) -> std::borrow::Cow<'_, Self> {
        let waiting = self.held.as_deref().and_then(Held::first_waiting);
        // Redriven messages lie beyond the cursor, and are left out. Their dead letters still exist.
        let Some(first) = waiting.or_else(|| self.extras().redriven.keys().next().copied()) else {
            return std::borrow::Cow::Borrowed(self);
        };
        let first = first.min(self.next_sseq);
        let mut state = Self {
            next_sseq: first,
            held: None,
            ..self.clone()
        };
        for later in self.pending.iter().filter(|pending| pending.sseq >= first) {
            state.pending.remove(later.sseq);
        }
        state.redelivered.retain(|sseq, _| *sseq < first);
        let first_cseq = state.pending.iter().map(|pending| pending.cseq).min();
        state.floor.consumer = first_cseq.unwrap_or(state.next_cseq).saturating_sub(1);
        std::borrow::Cow::Owned(state)
    }
}
