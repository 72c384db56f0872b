//! Removes many messages: those that match a filter, those before a sequence, or all.

pub(super) mod oldest;

use natterjack_subject::{Filter, FilterSet};

use self::oldest::{Amount, Selection};
use super::StreamLog;
use super::drain::layout::IntactBatches;
use crate::ids::Seq;
use crate::traits::{Purge, Removed};

impl StreamLog {
    pub(super) fn apply_purge(&mut self, purge: &Purge, removed: &mut dyn Removed) -> u64 {
        let filter = purge.filter.as_ref().filter(|f| !f.is_all());
        let end = purge
            .up_to
            .unwrap_or_else(|| self.last().next())
            .min(self.last().next());
        let is_all = filter.is_none() && purge.keep == 0 && end > self.last();
        let count = match filter {
            None if is_all && !removed.wants_removals() => self.purge_all(),
            None => self.remove_front(
                end,
                Amount::messages(self.state.msgs.saturating_sub(purge.keep)),
                removed,
            ),
            Some(filter) => self.purge_filtered(filter, end, purge.keep, removed),
        };
        if let Some(up_to) = purge.up_to.filter(|_| filter.is_none()) {
            // As on nats-server, purging an empty stream may move it to a future sequence.
            if up_to > self.last().next() && self.state.msgs == 0 {
                self.apply_skip(up_to.previous(), 0);
            }
        }
        count
    }

    /// Removes `amount` of the oldest messages before `end`.
    pub(super) fn remove_front(&mut self, end: Seq, amount: Amount, removed: &mut dyn Removed) -> u64 {
        let selection = Selection {
            filter: FilterSet::all(),
            seqs: self.state.first_seq..end,
            amount,
            keep_per_subject: 0,
        };
        self.remove_oldest(&selection, removed)
    }

    /// Removes all messages at once, for callers that need no notification per message.
    fn purge_all(&mut self) -> u64 {
        let count = self.state.msgs;
        if count == 0 {
            return 0;
        }
        for n in (0..self.segments.len()).rev() {
            // Seal the segment: a write that failed on a full disk is dropped only if no live message needs the
            // segment.
            self.segments[n].sealed = true;
            if self.drop_segment(n) {
                continue;
            }
            // A job is still writing to the segment, or the tail has records assigned to it.
            let segment = &mut self.segments[n];
            for slot in 0..segment.slots {
                segment.deleted.insert(slot);
            }
            (segment.live_bytes, segment.offloaded_bytes) = (0, 0);
        }
        self.tail.iter_mut().for_each(|record| *record = None);
        self.intact_batches = IntactBatches::default();
        self.undrained.clear();
        self.subjects.reset(&self.worker);
        self.ttl.clear();
        self.ttl_pages.clear();
        self.lost.get_mut().clear();
        (self.state.msgs, self.state.bytes, self.stubs.bytes) = (0, 0, 0);
        self.advance_first(self.last().next());
        self.jobs.removed = true;
        self.mark_dirty();
        count
    }

    fn purge_filtered(&mut self, filter: &Filter, end: Seq, keep: u64, removed: &mut dyn Removed) -> u64 {
        let set = FilterSet::new(vec![filter.clone()]);
        if keep > 0 && self.has_lost() {
            // Other replicas may count a message that is damaged here.
            self.mark_diverged();
        }
        let count = match keep {
            0 => u64::MAX,
            keep => self.count_pending(&set, Seq(1), false).count.saturating_sub(keep),
        };
        let mut seqs = self.state.first_seq..end;
        if filter.is_literal() {
            let Some(state) = self.subject(filter.as_bytes()) else {
                return 0;
            };
            seqs = seqs.start.max(state.first_bound)..end.min(state.last.next());
        }
        let selection = Selection {
            filter: set,
            seqs,
            amount: Amount::messages(count),
            keep_per_subject: 0,
        };
        self.remove_oldest(&selection, removed)
    }
}
