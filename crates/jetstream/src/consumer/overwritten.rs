//! Keeps a watcher's initial values that are overwritten before their delivery.
//!
//! The official clients take the first `num_pending` deliveries for the content of a bucket. If an overwritten value were left
//! out, the update of another key could take its place, and a list of keys would lack one that has existed all the time.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use natterjack_jsapi::consumer::DeliverPolicy;
use natterjack_store::{Batch, Message, MsgStore, Seq, seeded};
use natterjack_subject::Filter;

use super::Consumers;
use super::config::is_ordered_reader;
use super::machine::Consumer;

/// Limit of a stream's copies, bytes. Beyond it, watchers get only the new value.
const BYTES_MAX: usize = 64 << 20;

/// The copy of a message, which watchers share.
#[derive(Debug)]
struct Kept {
    message: Message,
    /// [`Watchers::bytes`], which counts the copy while it exists.
    total: Arc<AtomicUsize>,
}

impl Drop for Kept {
    fn drop(&mut self) {
        self.total
            .fetch_sub(self.message.encoded().len(), Ordering::Relaxed);
    }
}

/// One watcher's copies, by sequence.
#[derive(Debug, Default)]
pub(crate) struct Overwritten {
    /// Of values that have a successor, and are still in their key's history.
    stored: BTreeMap<u64, Arc<Kept>>,
    /// Of values that the stream no longer has. They still count as pending.
    evicted: BTreeMap<u64, Arc<Kept>>,
}

impl Overwritten {
    /// Number of values that only this watcher can deliver.
    pub(super) fn count(&self) -> u64 {
        self.evicted.len() as u64
    }

    /// The copied values that the stream still has.
    pub(super) fn stored_seqs(&self) -> impl Iterator<Item = u64> {
        self.stored.keys().copied()
    }

    /// Handles the removal of message `seq` from the stream. Returns whether it is delivered all the same.
    pub(super) fn on_removed(&mut self, seq: u64) -> bool {
        self.stored.remove(&seq);
        self.evicted.contains_key(&seq)
    }

    pub(super) fn forget(&mut self, seq: u64) {
        self.stored.remove(&seq);
        self.evicted.remove(&seq);
    }

    /// Gives up the evicted values on the subjects of a purge, or all.
    pub(super) fn purge(&mut self, purged: Option<&Filter>) {
        self.evicted
            .retain(|_, kept| purged.is_some_and(|purged| !purged.matches(kept.message.subject())));
    }
}

impl Consumer {
    /// The sequences that may have undelivered initial values besides the listed ones. A bucket without history has no list.
    fn unlisted_initial(&self) -> RangeInclusive<u64> {
        self.scan_start()..=self.replay_end
    }

    fn has_initial_values(&self) -> bool {
        !self.last_list.seqs.is_empty() || !self.unlisted_initial().is_empty()
    }

    fn awaits_initial(&self, seq: u64, subject: &[u8]) -> bool {
        self.last_list.seqs.binary_search(&seq).is_ok()
            || (self.unlisted_initial().contains(&seq) && self.filters.matches(subject))
    }

    /// The first evicted value, if no stored message comes before it.
    pub(super) fn next_overwritten(&self, store: &dyn MsgStore) -> Option<Message> {
        let (seq, kept) = self.overwritten.evicted.first_key_value()?;
        let unlisted = || Some(store.next_meta(&self.filters, Seq(self.scan_start()))?.seq().0);
        let stored = self.last_list.seqs.front().copied().or_else(unlisted);
        stored
            .is_none_or(|stored| *seq < stored)
            .then(|| kept.message.clone())
    }
}

/// A stream's watchers that may still have initial values to deliver.
#[derive(Debug, Default)]
pub(super) struct Watchers {
    ids: BTreeSet<u32>,
    bytes: Arc<AtomicUsize>,
}

impl Watchers {
    pub(super) fn add(&mut self, consumer: &Consumer) {
        let config = &consumer.config;
        if config.deliver_policy == DeliverPolicy::LastPerSubject && is_ordered_reader(config) {
            self.ids.insert(consumer.id);
        }
    }

    pub(super) fn remove(&mut self, id: u32) {
        self.ids.remove(&id);
    }

    /// Copies message `seq`, unless it is offloaded or damaged, or there is no room.
    fn copy(&self, store: &dyn MsgStore, seq: Seq) -> Option<Arc<Kept>> {
        let record = store.try_load(seq).ok()?.ok()?.encoded();
        if self.bytes.load(Ordering::Relaxed).saturating_add(record.len()) > BYTES_MAX {
            return None;
        }
        // The original would keep its whole segment mapped.
        let message = Message::check(Bytes::copy_from_slice(&record))?;
        self.bytes.fetch_add(record.len(), Ordering::Relaxed);
        let total = Arc::clone(&self.bytes);
        Some(Arc::new(Kept { message, total }))
    }
}

impl Consumers {
    /// Forgets the watchers that have delivered their initial values. Returns whether any is left.
    pub(crate) fn prune_watchers(&mut self) -> bool {
        let is_listing = |id: &u32| self.slots.get(id).is_some_and(|c| c.has_initial_values());
        self.watchers.ids.retain(is_listing);
        !self.watchers.ids.is_empty()
    }

    /// Copies the undelivered initial values that `batch` is about to supersede.
    pub(crate) fn copy_initial_values(&mut self, batch: &Batch, store: &mut dyn MsgStore) {
        if seeded::has("overwritten-skipped") {
            return;
        }
        let (slots, watchers) = (&mut self.slots, &self.watchers);
        let subjects = batch.records().map(|(_, record)| record.subject());
        let superseded = subjects.filter_map(|subject| Some((store.last_for(subject)?, subject)));
        for (seq, subject) in superseded.collect::<BTreeMap<_, _>>() {
            let mut copy = None;
            for id in &watchers.ids {
                if let Some(consumer) = slots.get_mut(id).filter(|c| !c.is_remote)
                    && consumer.awaits_initial(seq.0, subject)
                    && let Some(kept) = copy.get_or_insert_with(|| watchers.copy(store, seq))
                {
                    consumer.overwritten.stored.insert(seq.0, Arc::clone(kept));
                }
            }
        }
    }

    /// Records that new messages have evicted message `seq`. Must precede [`Self::on_removed`], after which a watcher skips a
    /// message that was removed in any other way.
    pub(crate) fn on_evicted(&mut self, seq: Seq) {
        for id in &self.watchers.ids {
            if let Some(consumer) = self.slots.get_mut(id)
                && let Some(kept) = consumer.overwritten.stored.remove(&seq.0)
            {
                consumer.last_list.remove(seq.0);
                consumer.overwritten.evicted.insert(seq.0, kept);
            }
        }
    }
}
