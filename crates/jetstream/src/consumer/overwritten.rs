//! Keeps a watcher's initial values that are overwritten before their delivery.
//!
//! The official clients take the first `num_pending` deliveries for the content of a bucket. If an overwritten value were left
//! out, the update of another key could take its place, and a list of keys would lack one that has existed all the time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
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

/// One watcher's copies by sequence, each with whether the stream has evicted the message.
#[derive(Debug, Default)]
pub(crate) struct Overwritten(BTreeMap<u64, (Arc<Kept>, bool)>);

impl Overwritten {
    /// Message `seq`, if only its copy is left.
    pub(super) fn evicted(&self, seq: u64) -> Option<&Message> {
        let (kept, is_evicted) = self.0.get(&seq)?;
        is_evicted.then_some(&kept.message)
    }

    pub(super) fn forget(&mut self, seq: u64) {
        self.0.remove(&seq);
    }
}

impl Consumer {
    /// Gives up the evicted values on the subjects of a purge, or all.
    pub(super) fn purge_overwritten(&mut self, purged: Option<&Filter>) {
        let is_purged = |_: &u64, (kept, is_evicted): &mut (Arc<Kept>, bool)| {
            *is_evicted && purged.is_none_or(|purged| purged.matches(kept.message.subject()))
        };
        for (seq, _) in self.overwritten.0.extract_if(.., is_purged) {
            self.last_list.remove(seq);
        }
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
        if is_ordered_reader(&consumer.config) && !consumer.last_list.seqs.is_empty() {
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
    /// Copies the undelivered initial values that `batch` is about to supersede.
    pub(crate) fn copy_initial_values(&mut self, batch: &Batch, store: &mut dyn MsgStore) {
        let (slots, watchers) = (&mut self.slots, &mut self.watchers);
        let is_listing = |id: &u32| slots.get(id).is_some_and(|c| !c.last_list.seqs.is_empty());
        watchers.ids.retain(is_listing);
        if watchers.ids.is_empty() || seeded::has("overwritten-skipped") {
            return;
        }
        let superseded = batch.records().filter_map(|(_, r)| store.last_for(r.subject()));
        for seq in superseded.collect::<BTreeSet<_>>() {
            let mut copy = None;
            for id in &watchers.ids {
                if let Some(consumer) = slots.get_mut(id).filter(|c| !c.is_remote)
                    && consumer.last_list.seqs.binary_search(&seq.0).is_ok()
                    && let Some(kept) = copy.get_or_insert_with(|| watchers.copy(store, seq))
                {
                    consumer.overwritten.0.insert(seq.0, (Arc::clone(kept), false));
                }
            }
        }
    }

    /// Records that new messages have evicted message `seq`. Must precede [`Self::on_removed`], after which a watcher skips a
    /// message that was removed in any other way.
    pub(crate) fn on_evicted(&mut self, seq: Seq) {
        for id in &self.watchers.ids {
            let copy = self
                .slots
                .get_mut(id)
                .and_then(|c| c.overwritten.0.get_mut(&seq.0));
            if let Some((_, is_evicted)) = copy {
                *is_evicted = true;
            }
        }
    }
}
