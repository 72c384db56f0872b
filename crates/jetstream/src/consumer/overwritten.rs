//! Keeps a watcher's initial values that are overwritten before their delivery.
//!
//! The official clients take the first `num_pending` deliveries for the content of a bucket. If an overwritten value were left
//! out, the update of another key could take its place, and a list of keys would lack one that has existed all the time.

mod handover;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{ControlFlow, RangeInclusive};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use natterjack_jsapi::consumer::DeliverPolicy;
use natterjack_store::{Batch, Cold, Message, Meta, MsgStore, Seq, Storage, seeded};
use natterjack_subject::Filter;

use super::Consumers;
use super::config::is_ordered_reader;
use super::machine::Consumer;
use crate::clock::Now;

/// Limit of a stream's copies, bytes. Beyond it, watchers get only the new value.
const BYTES_MAX: usize = 64 << 20;
/// How long a watcher waits for an offloaded value that the stream no longer has, nanoseconds. The tier may have dropped it.
const FETCH_TIMEOUT_NS: u64 = 60_000_000_000;

/// The copy of a message, which watchers share.
#[derive(Debug)]
struct Kept {
    meta: Meta,
    /// Set once the message is at hand. For an offloaded one, that is after its fetch.
    body: OnceLock<Option<Message>>,
    /// [`Watchers::bytes`], which counts the copy while it exists.
    total: Arc<AtomicUsize>,
}

impl Kept {
    fn load(&self, store: &dyn MsgStore) -> Result<Option<&Message>, Cold> {
        if self.body.get().is_none() {
            let body = store.try_body(&self.meta)?;
            self.body.get_or_init(|| body.as_ref().and_then(detach));
        }
        Ok(self.body.get().and_then(Option::as_ref))
    }
}

impl Drop for Kept {
    fn drop(&mut self) {
        self.total.fetch_sub(size(&self.meta), Ordering::Relaxed);
    }
}

fn size(meta: &Meta) -> usize {
    usize::try_from(meta.accounted(Storage::File)).unwrap_or(usize::MAX)
}

/// Copies `message` to the heap. Holding the original would keep its whole segment file mapped.
fn detach(message: &Message) -> Option<Message> {
    Message::check(Bytes::copy_from_slice(&message.encoded()))
}

/// One watcher's copies, by sequence.
#[derive(Debug, Default)]
pub(crate) struct Overwritten {
    /// Of values that have a successor, and are still in their key's history.
    stored: BTreeMap<u64, Arc<Kept>>,
    /// Of values that the stream no longer has. They still count as pending.
    evicted: BTreeMap<u64, Arc<Kept>>,
    /// The sequence of the evicted value that is being fetched, and the monotonic deadline of that wait.
    awaited: Option<(u64, u64)>,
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

    fn keeps_waiting(&mut self, seq: u64, now: Now) -> bool {
        self.awaited.take_if(|(awaited, _)| *awaited != seq);
        let until = now.mono_ns.saturating_add(FETCH_TIMEOUT_NS);
        now.mono_ns < self.awaited.get_or_insert((seq, until)).1
    }

    /// Gives up the evicted values on the subjects of a purge, or all.
    pub(super) fn purge(&mut self, purged: Option<&Filter>) {
        self.evicted
            .retain(|_, kept| purged.is_some_and(|purged| !purged.matches(kept.meta.subject())));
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
    fn first_evicted(&self, store: &dyn MsgStore) -> Option<Arc<Kept>> {
        let (seq, kept) = self.overwritten.evicted.first_key_value()?;
        let unlisted = || Some(store.next_meta(&self.filters, Seq(self.scan_start()))?.seq().0);
        let stored = self.last_list.seqs.front().copied().or_else(unlisted);
        stored
            .is_none_or(|stored| *seq < stored)
            .then(|| Arc::clone(kept))
    }

    /// Returns `Break(Some(value))` if an evicted value is the next to deliver, and `Break(None)` while that value is still
    /// being fetched from the tier. `Continue` means that the next delivery comes from the store.
    pub(super) fn next_overwritten(
        &mut self,
        now: Now,
        store: &dyn MsgStore,
    ) -> ControlFlow<Option<Message>> {
        while let Some(kept) = self.first_evicted(store) {
            let seq = kept.meta.seq().0;
            match kept.load(store) {
                Ok(Some(message)) => return ControlFlow::Break(Some(message.clone())),
                Err(cold) if self.overwritten.keeps_waiting(seq, now) => {
                    return ControlFlow::Break(self.wait_for(now, cold));
                }
                Ok(None) | Err(_) => self.overwritten.forget(seq),
            }
            self.num_pending = self.num_pending.saturating_sub(1);
        }
        ControlFlow::Continue(())
    }
}

/// A stream's watchers that may still have initial values to deliver.
#[derive(Debug, Default)]
pub(super) struct Watchers {
    ids: BTreeSet<u32>,
    bytes: Arc<AtomicUsize>,
    /// The copies of offloaded messages that are being fetched.
    fetching: Vec<Weak<Kept>>,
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

    /// Copies message `seq`, unless it is damaged or there is no room. Starts to fetch one that is offloaded.
    fn copy(&mut self, store: &dyn MsgStore, seq: Seq) -> Option<Arc<Kept>> {
        match store.try_load(seq) {
            Ok(loaded) => {
                let original = loaded
                    .ok()
                    .filter(|message| self.has_room(&message.clone().into()))?;
                let message = detach(&original)?;
                self.keep(message.clone().into(), Some(message))
            }
            Err(_) => self.keep(store.meta(seq).ok()?, None),
        }
    }

    fn has_room(&self, meta: &Meta) -> bool {
        self.bytes.load(Ordering::Relaxed).saturating_add(size(meta)) <= BYTES_MAX
    }

    /// Counts a copy against the limit, unless there is no room. One without a `body` is still offloaded.
    fn keep(&mut self, meta: Meta, body: Option<Message>) -> Option<Arc<Kept>> {
        if !self.has_room(&meta) {
            return None;
        }
        self.bytes.fetch_add(size(&meta), Ordering::Relaxed);
        let kept = Arc::new(Kept {
            meta,
            body: body.map_or_else(OnceLock::new, |body| Some(body).into()),
            total: Arc::clone(&self.bytes),
        });
        if kept.body.get().is_none() {
            self.fetching.push(Arc::downgrade(&kept));
        }
        Some(kept)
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
        let (slots, watchers) = (&mut self.slots, &mut self.watchers);
        let subjects = batch.records().map(|(_, record)| record.subject());
        let superseded = subjects.filter_map(|subject| Some((store.last_for(subject)?, subject)));
        for (seq, subject) in superseded.collect::<BTreeMap<_, _>>() {
            let is_waiting = |c: &Consumer| !c.is_remote && c.awaits_initial(seq.0, subject);
            let ids = Vec::from_iter(
                watchers
                    .ids
                    .iter()
                    .copied()
                    .filter(|id| slots.get(id).is_some_and(|c| is_waiting(c))),
            );
            let Some(kept) = ids.first().and_then(|_| watchers.copy(store, seq)) else {
                continue;
            };
            for id in ids {
                if let Some(consumer) = slots.get_mut(&id) {
                    consumer.overwritten.stored.insert(seq.0, Arc::clone(&kept));
                }
            }
        }
    }

    /// Keeps the overwritten initial values that have arrived from the tier, so that watchers can still deliver them.
    pub(crate) fn complete_initial_values(&mut self, store: &dyn MsgStore) {
        let is_fetching = |kept: &Weak<Kept>| kept.upgrade().is_some_and(|kept| kept.load(store).is_err());
        self.watchers.fetching.retain(is_fetching);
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
