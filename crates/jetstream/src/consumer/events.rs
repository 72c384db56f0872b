//! Events that consumers react to: stored and removed messages, pulls, acknowledgements, subscribers.

use natterjack_jsapi::ack::AckSubject;
use natterjack_store::{MsgStore, Seq};
use natterjack_subject::{Filter, FilterSet};

use super::Consumers;
use super::ack::AckEffects;
use crate::clock::Now;
use crate::effect::Effects;

impl Consumers {
    /// Wakes the consumers whose filters match a newly stored message.
    pub fn on_stored(&mut self, seq: Seq, subject: &[u8]) {
        let (slots, runnable) = (&mut self.slots, &mut self.runnable);
        #[cfg(test)]
        let visits = &mut self.visits;
        let mut is_needed = false;
        let mut wake = |id: u32| {
            #[cfg(test)]
            {
                *visits += 1;
            }
            let slot = slots.get_mut(&id);
            let Some(consumer) = slot else { return };
            // A consumer that starts at a later sequence ignores this message.
            if seq.0 < consumer.cursor() {
                return;
            }
            is_needed = true;
            if consumer.is_remote {
                return;
            }
            consumer.num_pending = consumer.num_pending.saturating_add(1);
            consumer.runnable = true;
            if !consumer.queued {
                consumer.queued = true;
                runnable.push_back(id);
            }
        };
        self.unfiltered.iter().copied().for_each(&mut wake);
        self.filtered.for_each_match(subject, wake);
        if !is_needed {
            self.mark_unchecked(seq.0);
        }
    }

    /// Records that messages from `seq` on may be unneeded, although nothing has released them.
    pub(crate) fn mark_unchecked(&mut self, seq: u64) {
        self.checked_before = self.checked_before.min(seq);
    }

    /// Returns the sequence from which the caller has to check for unneeded messages.
    pub(crate) const fn take_unchecked(&mut self) -> u64 {
        std::mem::replace(&mut self.checked_before, u64::MAX)
    }

    /// Handles the removal of a message from the stream. `quiet` suppresses advisories.
    pub fn on_removed(&mut self, now: Now, seq: Seq, subject: &[u8], quiet: bool, fx: &mut dyn Effects) {
        if self.is_empty() {
            return;
        }
        let mut affected = self.unfiltered.clone();
        self.filtered.for_each_match(subject, |id| affected.push(id));
        for id in std::mem::take(&mut self.stale_pending) {
            let Some(consumer) = self.get(id) else { continue };
            let has_pending = !consumer.state.pending.is_empty() || !consumer.state.redelivered.is_empty();
            if has_pending && !consumer.filters.matches(subject) {
                affected.push(id);
            }
            if has_pending {
                self.stale_pending.insert(id);
            }
        }
        for id in affected {
            #[cfg(test)]
            {
                self.visits += 1;
            }
            if let Some(consumer) = self.local_mut(id) {
                consumer.on_removed(now, seq.0, subject, quiet, fx);
                self.reschedule(id, now);
            }
        }
    }

    /// The sequences for which a consumer has state, such as pending acks, in ascending order.
    pub(crate) fn tracked_seqs(&self) -> Vec<u64> {
        let mut seqs = Vec::new();
        for consumer in self
            .ids()
            .filter_map(|id| self.get(id))
            .filter(|consumer| !consumer.is_remote)
        {
            let state = &consumer.state;
            seqs.extend(state.pending.iter().map(|pending| pending.sseq));
            seqs.extend(
                state
                    .redelivered
                    .keys()
                    .chain(&consumer.last_list.seqs)
                    .chain(&state.extras().copied),
            );
            seqs.extend(consumer.overwritten.stored_seqs());
            seqs.extend(state.held.iter().flat_map(|held| held.skipped()));
            seqs.extend(consumer.tracker.iter().flat_map(|tracker| &tracker.expiring));
        }
        seqs.sort_unstable();
        seqs
    }

    /// Handles removals that were reported only if they were [tracked](Self::tracked_seqs).
    pub(crate) fn on_many_removed(&mut self, store: &mut dyn MsgStore, now: Now) {
        for id in Vec::from_iter(self.ids()) {
            if let Some(consumer) = self.local_mut(id) {
                consumer.recount(store);
                consumer.runnable = true;
                self.reschedule(id, now);
            }
        }
    }

    /// Handles a purge of the subjects that match `purged`, or of the whole stream.
    pub fn on_purged(&mut self, purged: Option<&Filter>, store: &mut dyn MsgStore, now: Now) {
        let state = store.state();
        let first_remaining = purged.map(|filter| {
            let only = FilterSet::new(vec![filter.clone()]);
            let next = store.next_meta(&only, state.first_seq);
            next.map_or_else(|| state.last_seq.next(), |m| m.seq()).0
        });
        let ids: Vec<u32> = self.ids().collect();
        for id in ids {
            let Some(consumer) = self.local_mut(id) else {
                continue;
            };
            consumer.overwritten.purge(purged);
            match (purged, first_remaining) {
                (Some(purged), Some(first_remaining)) if consumer.filters_within(purged) => {
                    consumer.skip_to_keeping_pending(first_remaining, now)
                }
                // A consumer whose filter only overlaps with the purged subjects keeps its position, as on nats-server.
                (Some(purged), _) if !consumer.filters_cover(purged) => {}
                _ => consumer.skip_to(state.first_seq.0, now),
            }
            consumer.recount(store);
            consumer.runnable = true;
            self.reschedule(id, now);
        }
    }

    /// Handles a rollup of `subject`, or of the whole stream, by message `seq`. `first` is the stream's new first
    /// sequence.
    pub fn on_rolled_up(&mut self, seq: Seq, subject: Option<&[u8]>, first: Seq, now: Now) {
        let mut affected = self.unfiltered.clone();
        match subject {
            Some(subject) => self.filtered.for_each_match(subject, |id| affected.push(id)),
            None => affected = self.ids().collect(),
        }
        for id in affected {
            let Some(consumer) = self.local_mut(id) else {
                continue;
            };
            let is_only_filter =
                subject.is_some_and(|s| consumer.filters.filters().iter().all(|f| f.as_bytes() == s));
            let covers_all_filters = is_only_filter && !consumer.filters.is_all();
            let from = if covers_all_filters { seq.0 } else { first.0 };
            if from > consumer.state.floor.stream.saturating_add(1) {
                consumer.skip_to_keeping_pending(from, now);
                self.reschedule(id, now);
            }
        }
    }

    /// Handles a pull request.
    pub fn on_pull(&mut self, id: u32, now: Now, reply: &[u8], body: &[u8], fx: &mut dyn Effects) {
        if let Some(consumer) = self.slots.get_mut(&id).filter(|c| !c.is_remote) {
            consumer.on_pull(now, reply, body, &mut self.outgoing.gate(id, false, fx));
        }
        self.reschedule(id, now);
    }

    /// Handles an acknowledgement, if the consumer is served here.
    pub(crate) fn on_ack(
        &mut self,
        id: u32,
        now: Now,
        ack: &AckSubject<'_>,
        body: &[u8],
        reply: Option<&[u8]>,
        fx: &mut dyn Effects,
    ) -> AckEffects {
        let consumer = self.slots.get_mut(&id).filter(|c| !c.is_remote);
        let outcome = consumer
            .map(|c| c.on_ack(now, ack, body, reply, &mut self.outgoing.gate(id, false, fx)))
            .unwrap_or_default();
        self.reschedule(id, now);
        outcome
    }

    /// Handles a client's reply to a flow control request.
    pub fn on_flow_reply(&mut self, id: u32, subject: &[u8], now: Now) {
        if let Some(consumer) = self.local_mut(id) {
            consumer.on_flow_reply(subject);
        }
        self.reschedule(id, now);
    }

    /// Drops pull requests whose reply subject has no interest.
    pub fn drop_pulls_without_interest(&mut self, id: u32, now: Now, fx: &dyn Effects) {
        if let Some(consumer) = self.local_mut(id) {
            consumer.drop_pulls_without_interest(now, fx);
        }
        self.reschedule(id, now);
    }

    /// Handles a change of interest in a push consumer's deliver subject.
    pub fn on_interest(&mut self, id: u32, now: Now, has_interest: bool) {
        if let Some(consumer) = self.local_mut(id) {
            consumer.on_interest(now, has_interest);
        }
        self.reschedule(id, now);
    }

    /// Whether any consumer wants messages on `subject`.
    pub fn interest_in(&mut self, subject: &[u8]) -> bool {
        let mut any = !self.unfiltered.is_empty();
        self.filtered.for_each_match(subject, |_| any = true);
        any
    }

    /// Whether any consumer still needs message `seq` on `subject`.
    pub fn needed(&mut self, seq: u64, subject: &[u8]) -> bool {
        let needs = |id: &u32| {
            natterjack_subject::effort::spend(1);
            self.slots.get(id).is_some_and(|c| c.needs(seq, subject))
        };
        let mut found = [self.last_needing]
            .iter()
            .chain(&self.unfiltered)
            .copied()
            .find(needs);
        if found.is_none() {
            self.filtered
                .for_each_match(subject, |id| found = found.or_else(|| Some(id).filter(needs)));
        }
        self.last_needing = found.unwrap_or(self.last_needing);
        found.is_some()
    }

    /// Whether the filters of any consumer match `subject`.
    pub(crate) fn matches_any(&mut self, subject: &[u8]) -> bool {
        let mut found = !self.unfiltered.is_empty();
        self.filtered.for_each_match(subject, |_| found = true);
        found
    }
}
