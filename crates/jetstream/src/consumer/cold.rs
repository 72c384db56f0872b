//! Waits for offloaded messages. A read that returns [`Cold`] changes nothing: the consumer keeps its position and its
//! pending messages, and reads again in its next turn. A finished fetch or a timer gives it that turn.

use std::ops::ControlFlow;

use natterjack_store::{Cold, LoadError, Message, Meta, MsgStore, Seq, seeded};

use super::persistence::delta::Change;
use super::{Consumer, Consumers};
use crate::clock::Now;
use crate::limits::{COLD_RETRY_NS, COLD_TIMEOUT_NS};

/// Number of messages that a waiting reader names, so that they can be fetched in parallel however far apart they lie.
const PREFETCHED_MAX: usize = 16;

/// Names the first of the ascending `seqs`, which a waiting reader needs next.
pub(super) fn prefetch(store: &dyn MsgStore, seqs: impl Iterator<Item = Seq>) {
    store.prefetch(&Vec::from_iter(seqs.take(PREFETCHED_MAX)));
}

/// The offloaded message at which a consumer's last turn has stopped.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ColdWait {
    pub(super) seq: Seq,
    /// When to read it again, monotonic. Only a read starts a fetch, so a failed one needs this.
    pub(super) retry_at: u64,
}

impl Consumer {
    /// Reads a pending, listed or skipped message.
    pub(crate) fn try_load(
        &self,
        store: &dyn MsgStore,
        number: u64,
    ) -> Result<Result<Message, LoadError>, Cold> {
        if let Some(redriven) = self.state.redriven(number) {
            return Ok(Ok(redriven.message.clone()));
        }
        match store.try_load(Seq(number)) {
            Err(_) if seeded::has("cold-deleted") => Ok(Err(LoadError::Deleted)),
            loaded => loaded,
        }
    }

    /// The facts about a pending or skipped message.
    pub(crate) fn meta(&self, store: &dyn MsgStore, number: u64) -> Result<Meta, LoadError> {
        match self.state.redriven(number) {
            Some(redriven) => Ok(redriven.message.clone().into()),
            None => store.meta(Seq(number)),
        }
    }

    /// Ends this turn at an offloaded message. Always returns `None`.
    #[cold]
    pub(super) fn wait_for<T>(&mut self, now: Now, cold: Cold) -> Option<T> {
        self.cold = Some(ColdWait {
            seq: cold.seq,
            retry_at: now.mono_ns.saturating_add(COLD_RETRY_NS),
        });
        None
    }

    /// Like [`Self::wait_for`], for the first match after the cursor.
    #[cold]
    pub(super) fn wait_for_next<T>(&mut self, now: Now, store: &dyn MsgStore, cold: Cold) -> Option<T> {
        if seeded::has("cold-deleted") {
            let sseq = cold.seq.next().0;
            self.change(Change::Next { sseq });
            (self.num_pending, self.runnable) = (self.num_pending.saturating_sub(1), true);
            return None;
        }
        if seeded::has("cold-end") {
            self.reach_end(store);
            return None;
        }
        if self.no_match_before != cold.seq.0 && !self.filters.is_all() {
            self.prefetch_matches(store, cold.seq);
        }
        self.no_match_before = cold.seq.0;
        self.wait_for(now, cold)
    }

    fn prefetch_matches(&self, store: &dyn MsgStore, from: Seq) {
        // Stopping at the last match saves a scan to the stream's end.
        let count =
            usize::try_from(self.num_pending).map_or(PREFETCHED_MAX, |count| count.min(PREFETCHED_MAX));
        let mut seqs = Vec::new();
        store.scan_meta(&self.filters, from, &mut |meta| {
            seqs.push(meta.seq());
            if seqs.len() < count {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        });
        store.prefetch(&seqs);
    }

    /// Limits the wait of `no_wait` requests without an expiry. A 404 would tell them that there are no messages.
    pub(super) fn limit_cold_pulls(&mut self, now: Now) {
        let until = now.mono_ns.saturating_add(COLD_TIMEOUT_NS);
        for pull in self
            .waiting
            .iter_mut()
            .filter(|w| w.no_wait && w.expires.is_none())
        {
            pull.cold_until.get_or_insert(until);
        }
    }

    /// Schedules another read if its timer is due.
    pub(super) fn retry_cold(&mut self, now: Now) {
        if let Some(wait) = self.cold.as_mut().filter(|wait| wait.retry_at <= now.mono_ns) {
            wait.retry_at = now.mono_ns.saturating_add(COLD_RETRY_NS);
            self.runnable = true;
        }
    }
}

impl Consumers {
    /// Lets the consumers that wait for offloaded messages read again.
    pub(crate) fn on_fetched(&mut self, now: Now) {
        for id in std::mem::take(&mut self.cold) {
            let Some(consumer) = self.local_mut(id) else {
                continue;
            };
            consumer.runnable |= consumer.cold.is_some();
            if let Some(tracker) = &mut consumer.tracker {
                tracker.letters.resume();
            }
            self.reschedule(id, now);
        }
    }
}
