//! Restores damaged messages from another replica's copies. Their segment is [rewritten](super::rewrite) with the copies,
//! so the old file stays until a checkpoint refers to the new one. Stubs are replaced with their messages in the same way.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::batch::Batch;
use crate::ids::Seq;
use crate::log::{Storage, StreamLog};
use crate::record::RecordView;
use crate::segment::Segment;

/// What a copy replaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Replaced {
    Damage,
    /// An intact stub, so that no total changes.
    Stub,
}

impl StreamLog {
    /// Whether message `seq` is damaged, and still has its slot in a segment. An abandoned stub is about to get one.
    fn is_restorable(&self, seq: Seq) -> bool {
        self.is_lost(seq)
            && (seq < self.tail_base || self.stubs.seqs.contains(seq))
            && self.next_live(seq) == Some(seq)
    }

    /// Whether `copy` is better than what the stream has.
    fn is_wanted(&self, copy: RecordView<'_>) -> bool {
        let seq = copy.seq();
        if copy.is_stub() {
            return self.stubs.abandoned.is_none() && self.is_restorable(seq);
        }
        self.is_restorable(seq)
            || seq >= self.offload.before && self.stubs.seqs.contains(seq) && self.next_live(seq) == Some(seq)
    }

    /// Keeps the copies of damaged and offloaded messages for the next rewrite. Returns `false` if one cannot be restored.
    pub(in crate::log) fn stage_copies(&mut self, copies: &[Batch]) -> bool {
        let mut are_restorable = true;
        for batch in copies {
            for (at, record) in batch.records() {
                let seq = record.seq();
                if !self.is_wanted(record) {
                    // Another peer may still have the message of an abandoned stub.
                    are_restorable &= !self.is_lost(seq) || self.is_restorable(seq);
                } else if self.read(seq).is_ok_and(|stub| !record.has_facts_of(stub.view())) {
                    are_restorable = false;
                } else {
                    self.jobs
                        .copies
                        .insert(seq, batch.body.slice(at..at + record.stride()));
                }
            }
        }
        if self.jobs.copies.range(self.first_unassigned()..).next().is_some() {
            self.assign_tail();
        }
        if self.segments.back().is_some_and(|last| self.has_copies(last)) {
            self.seal_last();
        }
        if !self.jobs.copies.is_empty() {
            self.worker.wake();
        }
        are_restorable
    }

    /// What the copy for `slot` of `segment` replaces.
    pub(super) fn replaced(&self, segment: &Segment, slot: usize) -> Replaced {
        let seq = Seq(segment.base.0 + slot as u64);
        // An abandoned stub is part of the totals, unless they were recounted after it was marked.
        let is_counted = || {
            let is_abandoned = self.stubs.abandoned.is_some() && seq > self.unindexed_through;
            is_abandoned && segment.view(slot).is_some_and(|stored| stored.is_stub())
        };
        if !self.is_lost(seq) || is_counted() {
            Replaced::Stub
        } else {
            Replaced::Damage
        }
    }

    pub(super) fn has_copies(&self, segment: &Segment) -> bool {
        self.jobs
            .copies
            .range(segment.base..segment.end())
            .next()
            .is_some()
    }

    /// The copies for `segment`, by slot.
    pub(super) fn copies_for(&self, segment: &Segment) -> BTreeMap<usize, Bytes> {
        let copies = self.jobs.copies.range(segment.base..segment.end());
        copies
            .filter_map(|(seq, record)| Some((segment.slot(*seq)?, record.clone())))
            .collect()
    }

    /// Records that the rewritten segment `n` has the copies for `slots`.
    pub(super) fn finish_restore(&mut self, n: usize, slots: &[(usize, Replaced)]) {
        for &(slot, replaced) in slots {
            let seq = Seq(self.segments[n].base.0 + slot as u64);
            self.jobs.copies.remove(&seq);
            self.jobs.needs_recount |= replaced == Replaced::Damage;
            if self.segments[n].deleted.contains(slot) {
                // It was removed meanwhile, perhaps with a secure erase that could not locate the damaged record.
                if replaced == Replaced::Damage {
                    self.erase(n, slot);
                }
            } else if self.lost.get_mut().remove(&seq).is_some() {
                self.jobs.needs_recount |= seq <= self.unindexed_through;
                if let Ok(message) = self.read(seq) {
                    self.track_ttl(seq, message.view());
                }
                if seq == self.state.first_seq {
                    self.advance_first(seq);
                }
            }
        }
        if self.storage == Storage::File && slots.iter().any(|(_, replaced)| *replaced == Replaced::Stub) {
            self.jobs.downloads += 1;
        }
        if !slots.is_empty() {
            self.request_checkpoint();
        }
    }

    /// Drops the copies of removed messages, and corrects the totals after the last repair.
    pub(super) fn settle_repairs(&mut self) {
        // There may be very many, and only the next rewrite depends on it.
        if self.jobs.rewriting.is_none() {
            let mut copies = std::mem::take(&mut self.jobs.copies);
            copies.retain(|_, copy| self.is_wanted(RecordView::trusted(copy)));
            self.jobs.copies = copies;
        }
        if !self.jobs.copies.is_empty() || !std::mem::take(&mut self.jobs.needs_recount) {
            return;
        }
        self.recount();
        self.chunks.clear();
        self.mark_dirty();
        if self.exceeds_limits() {
            self.mark_diverged();
        }
    }

    /// Whether the stream has messages that other replicas have evicted, because they counted the damaged ones.
    fn exceeds_limits(&mut self) -> bool {
        let mut exceeds = self.limits.max_bytes.is_some_and(|max| self.state.bytes > max);
        if let Some(max) = self.limits.max_per_subject {
            self.each_subject(&natterjack_subject::Filter::all(), &mut |_, state| {
                exceeds |= state.count > max;
                std::ops::ControlFlow::Continue(())
            });
        }
        exceeds
    }

    /// Records that this replica may have evicted other messages than its peers, so that everything from the first message on
    /// must be copied again.
    pub(in crate::log) fn mark_diverged(&mut self) {
        if self.member.is_some() {
            self.is_miscounted = true;
            self.lost.get_mut().insert(self.state.first_seq.previous(), 0);
        }
    }
}
