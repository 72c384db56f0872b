//! Collects the messages that the store removes while an entry is applied, for the consumers.
//!
//! A purge, a rollup or a lower limit can remove millions. Beyond [`LISTED_MAX`] only those are collected that a
//! consumer tracks by their sequence. For the others, the consumers count their pending messages again.

use std::collections::HashMap;
use std::ops::Range;

use natterjack_store::{Removed, Seq};

use crate::consumer::Consumers;

const LISTED_MAX: usize = if cfg!(test) { 4 } else { 32 * 1024 };

#[derive(Default)]
pub(super) struct RemovedMessages {
    pub(super) messages: Vec<(Seq, Vec<u8>)>,
    /// Whether to fill `messages`.
    pub(super) records_subjects: bool,
    /// Whether `messages` must be complete. For callers that remove a bounded number.
    pub(super) lists_all: bool,
    /// The ascending sequences that consumers track, once only these are added to `messages`.
    tracked: Option<Vec<u64>>,
    /// The last message stored.
    newest: Seq,
    /// Maps some messages to the message that evicted them. Only for republishing.
    evicted_by: HashMap<Seq, Option<Seq>>,
}

impl RemovedMessages {
    pub(super) fn new(records_subjects: bool) -> Self {
        Self {
            records_subjects,
            ..Self::default()
        }
    }

    /// Whether `messages` may lack some.
    pub(super) const fn is_partial(&self) -> bool {
        self.tracked.is_some()
    }

    /// Prepares [`Self::was_removed_before`] for `seqs`.
    pub(super) fn watch(&mut self, seqs: &[Seq]) {
        self.evicted_by.extend(seqs.iter().map(|seq| (*seq, None)));
    }

    /// Whether `seq` was already evicted when message `stored` was added.
    pub(super) fn was_removed_before(&self, seq: Seq, stored: Seq) -> bool {
        self.evicted_by
            .get(&seq)
            .copied()
            .flatten()
            .is_some_and(|cause| cause < stored)
    }

    /// Returns the listener to pass to the store.
    pub(super) const fn listener<'a>(&'a mut self, consumers: &'a Consumers) -> Listener<'a> {
        Listener {
            removed: self,
            consumers,
        }
    }

    fn needs_any(&self, seqs: Range<Seq>) -> bool {
        let has_any = |tracked: &Vec<u64>| {
            let next = tracked.get(tracked.partition_point(|seq| *seq < seqs.start.0));
            next.is_some_and(|seq| *seq < seqs.end.0)
        };
        self.records_subjects && self.tracked.as_ref().is_none_or(has_any)
    }
}

pub(super) struct Listener<'a> {
    removed: &'a mut RemovedMessages,
    consumers: &'a Consumers,
}

impl Removed for Listener<'_> {
    fn removed(&mut self, seq: Seq, subject: &[u8]) {
        let removed = &mut *self.removed;
        if let Some(cause) = removed.evicted_by.get_mut(&seq) {
            *cause = Some(removed.newest);
        }
        if removed.messages.len() == LISTED_MAX && !removed.lists_all && !removed.is_partial() {
            removed.tracked = Some(self.consumers.tracked_seqs());
        }
        if removed.needs_any(seq..seq.next()) {
            removed.messages.push((seq, subject.to_vec()));
        }
    }

    fn storing(&mut self, seq: Seq) {
        self.removed.newest = seq;
    }

    fn wants_removals(&self) -> bool {
        self.removed.records_subjects || !self.removed.evicted_by.is_empty()
    }

    fn wants_removals_in(&self, seqs: Range<Seq>) -> bool {
        self.removed.evicted_by.keys().any(|seq| seqs.contains(seq)) || self.removed.needs_any(seqs)
    }
}
