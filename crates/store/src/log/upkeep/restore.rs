//! Restores damaged messages from another replica's copies. Their segment is [rewritten](super::rewrite) with the copies,
//! so the old file stays until a checkpoint refers to the new one.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::batch::Batch;
use crate::ids::Seq;
use crate::log::{CHECKPOINT_BYTES, StreamLog};
use crate::segment::Segment;

impl StreamLog {
    /// Whether message `seq` is damaged, and still has its slot in a segment.
    fn is_restorable(&self, seq: Seq) -> bool {
        self.is_lost(seq) && seq < self.tail_base && self.next_live(seq) == Some(seq)
    }

    /// Keeps the copies of damaged messages for the next rewrite. Returns `false` if one cannot be restored.
    pub(in crate::log) fn stage_copies(&mut self, copies: &[Batch]) -> bool {
        let mut are_restorable = true;
        for batch in copies {
            for (at, record) in batch.records() {
                if self.is_restorable(record.seq()) {
                    self.jobs
                        .copies
                        .insert(record.seq(), batch.body.slice(at..at + record.stride()));
                } else {
                    are_restorable &= !self.is_lost(record.seq());
                }
            }
        }
        if self.segments.back().is_some_and(|last| self.has_copies(last)) {
            self.seal_last();
        }
        are_restorable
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
    pub(super) fn finish_restore(&mut self, n: usize, slots: &[usize]) {
        for &slot in slots {
            let seq = Seq(self.segments[n].base.0 + slot as u64);
            self.jobs.copies.remove(&seq);
            if self.is_restorable(seq) {
                self.lost.get_mut().remove(&seq);
                if let Ok(message) = self.read(seq) {
                    self.track_ttl(seq, message.view());
                }
            } else {
                // It was removed meanwhile, perhaps with a secure erase.
                self.erase(n, slot);
            }
        }
        if !slots.is_empty() {
            self.jobs.needs_recount = true;
            self.bytes_since_checkpoint = self.bytes_since_checkpoint.max(CHECKPOINT_BYTES + 1);
        }
    }

    /// Drops the copies of removed messages, and corrects the totals after the last repair.
    pub(super) fn settle_repairs(&mut self) {
        let mut copies = std::mem::take(&mut self.jobs.copies);
        copies.retain(|seq, _| self.is_restorable(*seq));
        self.jobs.copies = copies;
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
