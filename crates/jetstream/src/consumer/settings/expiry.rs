//! Makes dead letters of expired messages, and counts those that get none.
//!
//! The stream keeps an expired message while a consumer has yet to copy it. One that is not pending is copied where it
//! lies, and the consumer passes over it if it gets there before the removal. Which messages have expired is not stored:
//! a new server finds them again before it delivers.

use std::collections::BTreeSet;

use natterjack_jsapi::extensions::dead_letter::EXPIRED;
use natterjack_store::{Due, MsgStore};

use crate::clock::Now;
use crate::consumer::deliver::NextMessage;
use crate::consumer::persistence::delta::Change;
use crate::consumer::{Consumer, Consumers};
use crate::effect::{Effects, Level};

impl Consumer {
    /// Whether the expired message `sseq` has a dead letter, although it was not pending.
    pub(crate) fn is_copied(&self, sseq: u64) -> bool {
        self.state
            .extras
            .as_ref()
            .is_some_and(|extras| extras.copied.contains(&sseq))
    }

    /// The messages among the `expired` ones that need a dead letter first.
    fn uncopied(&self, expired: &[Due], store: &dyn MsgStore) -> BTreeSet<u64> {
        let copies = self
            .tracker
            .as_ref()
            .is_some_and(|tracker| tracker.copies_expired());
        let is_needed = |due: &&Due| {
            self.awaits_letter(due.seq.0)
                || (copies
                    && store
                        .meta(due.seq)
                        .is_ok_and(|message| self.needs(due.seq.0, message.subject())))
        };
        expired.iter().filter(is_needed).map(|due| due.seq.0).collect()
    }

    /// Starts the dead letters of the expired messages `uncopied`. One that a worker holds gets its answer first.
    fn copy_expired(&mut self, uncopied: BTreeSet<u64>) {
        for sseq in uncopied
            .iter()
            .copied()
            .filter(|_| !self.has_most_blocks())
            .collect::<Vec<_>>()
        {
            if !self.state.pending.contains(sseq) {
                self.tracker.get_or_insert_default().add_letter(sseq);
            } else if !self.is_out(sseq) {
                self.mark_dead(sseq, Some(EXPIRED));
            }
        }
        let state = &self.state;
        self.tracker
            .get_or_insert_default()
            .set_expiring(uncopied, |sseq| state.is_dead(sseq) || state.is_given_up(sseq));
    }

    /// Keeps `next` from the workers if it has expired. Returns whether it has.
    pub(in crate::consumer) fn pass_expired(&mut self, next: &NextMessage) -> bool {
        let sseq = next.message.seq().0;
        let is_copied = self.is_copied(sseq);
        if !is_copied
            && !self
                .tracker
                .as_ref()
                .is_some_and(|tracker| tracker.expiring.contains(&sseq))
        {
            return false;
        }
        if next.count == 1 {
            self.take_message(next);
        } else {
            self.pop_redelivery();
        }
        if is_copied {
            self.change(Change::Ack { sseq });
        } else {
            self.mark_dead(sseq, Some(EXPIRED));
        }
        true
    }

    /// Handles the removal of a message that may have expired.
    pub(crate) fn forget_expired(&mut self, sseq: u64) {
        self.tracker.get_or_insert_default().end_expiring(sseq);
        if self.is_copied(sseq) && !self.state.is_skipped(sseq) && !self.state.pending.contains(sseq) {
            self.change(Change::Removed { sseq });
        }
    }
}

impl Consumers {
    /// Whether a consumer that is served here makes dead letters of expired messages.
    pub(crate) fn copies_expired(&self) -> bool {
        let consumers = self.with_settings.iter().filter_map(|id| self.get(*id));
        let mut trackers = consumers
            .filter(|c| !c.is_remote)
            .filter_map(|c| c.tracker.as_ref());
        trackers.any(|tracker| tracker.copies_expired())
    }

    /// Starts the dead letters of `expired` messages, and returns the messages that must stay until these are stored.
    pub(crate) fn on_expired(&mut self, expired: &[Due], store: &dyn MsgStore, now: Now) -> BTreeSet<u64> {
        let mut kept = BTreeSet::new();
        for id in self.with_settings.clone() {
            let Some(consumer) = self.get_mut(id) else {
                continue;
            };
            let uncopied = consumer.uncopied(expired, store);
            kept.extend(&uncopied);
            let may_copy = consumer
                .tracker
                .as_ref()
                .is_some_and(|tracker| tracker.copies_expired());
            if may_copy && !consumer.is_remote {
                consumer.copy_expired(uncopied);
                self.reschedule(id, now);
            }
        }
        kept
    }

    /// Like [`Self::on_expired`], but starts no dead letters.
    pub(crate) fn kept_among(&self, expired: &[Due], store: &dyn MsgStore) -> BTreeSet<u64> {
        let consumers = self.with_settings.iter().filter_map(|id| self.get(*id));
        consumers
            .flat_map(|consumer| consumer.uncopied(expired, store))
            .collect()
    }

    /// Counts the expired message `seq` for the consumers with settings that have not processed it.
    pub(crate) fn count_expired(&mut self, seq: u64, subject: &[u8], fx: &mut dyn Effects) {
        for id in &self.with_settings {
            if let Some(consumer) = self
                .slots
                .get_mut(id)
                .filter(|c| !c.is_remote && c.needs(seq, subject))
                && let Some(tracker) = consumer
                    .tracker
                    .as_mut()
                    .filter(|tracker| !tracker.settings.is_empty())
            {
                tracker.expired = tracker.expired.saturating_add(1);
                if tracker.expired.is_power_of_two() {
                    let text = format!(
                        "has lost unprocessed messages to expiry, {} so far",
                        tracker.expired
                    );
                    consumer.log(Level::Warning, &text, fx);
                }
            }
        }
    }
}
