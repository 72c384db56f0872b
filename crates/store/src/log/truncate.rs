//! Changes the end of a stream: skips sequences, or truncates messages.

use std::sync::Arc;

use natterjack_subject::FilterSet;

use super::drain::layout::IntactBatches;
use super::stubs::SeqRanges;
use super::{DRAIN_SLOTS, Storage, StreamLog};
use crate::ids::Seq;
use crate::seeded;
use crate::segment::{Offsets, Segment};
use crate::traits::IgnoreRemoved;

/// Longest gap that is always stored as empty slots. A longer one ends the segment.
const GAP_MAX: u64 = 1024;
/// On disk, empty slots are cheaper than a new file, so a gap may be as long as the segment size divided by this.
const GAP_SLOT_BYTES: u64 = 512;
/// Length of the tail from which any gap ends the segment, so that gaps cannot outrun the worker.
const TAIL_SLOTS_MAX: usize = 4 * DRAIN_SLOTS;

impl StreamLog {
    pub(super) fn apply_skip(&mut self, last: Seq, ts_ns: i64) {
        let last = last.min(Seq::LIMIT);
        if last < self.last() {
            return;
        }
        if ts_ns > 0 {
            self.state.last_ts_ns = ts_ns;
        }
        if last == self.last() {
            return self.mark_dirty();
        }
        let gap_max = match self.storage {
            Storage::File => GAP_MAX.max(self.segment_bytes / GAP_SLOT_BYTES),
            Storage::Memory => GAP_MAX,
        };
        if last.0.saturating_sub(self.last().0) > gap_max || self.tail.len() >= TAIL_SLOTS_MAX {
            self.detach_tail();
        }
        if self.tail.is_empty() {
            // The tail is empty and simply starts later.
            self.tail_base = last.next();
        } else {
            for _ in self.last().0..last.0 {
                self.tail.push_back(None);
            }
        }
        self.state.last_seq = last;
        if self.state.msgs == 0 {
            self.state.first_seq = last.next();
        }
        self.mark_dirty();
    }

    /// Moves the whole tail into segments at once. Records that the worker has not written yet are held in memory by
    /// their segment.
    fn detach_tail(&mut self) {
        if self.tail.is_empty() {
            return;
        }
        self.assign_tail();
        for job in &mut self.jobs.draining {
            let segment = self.segments.iter_mut().find(|s| s.base == job.segment.base);
            if let Some(segment) = segment.filter(|_| job.layout.covers > 0) {
                segment.data.extend(job.at, &job.layout.parts);
            }
            job.layout.covers = 0;
        }
        self.seal_last();
        self.tail.clear();
        self.intact_batches = IntactBatches::default();
        self.undrained.clear();
        self.tail_assigned = 0;
        self.tail_base = self.last().next();
        self.drop_empty_segments();
    }

    pub(super) fn apply_truncate(&mut self, last: Seq) {
        // Count it even if nothing is removed: a copy from another server starts here, and changes messages without a
        // log entry.
        self.jobs.truncations = self
            .jobs
            .truncations
            .saturating_add(usize::from(self.member.is_some()));
        self.offload_before(Seq::ZERO);
        if last >= self.last() {
            return;
        }
        while let Some(seq) = self.previous_live(self.last()).filter(|s| *s > last) {
            // Rebuilt counts exclude damaged messages, but a removal still subtracts those that a segment's index
            // describes.
            self.is_miscounted |= self.is_lost(seq) && !seeded::has("damage-uncounted");
            self.apply_remove(seq, false, &mut IgnoreRemoved);
        }
        if last.next() < self.tail_base {
            self.detach_tail();
        }
        let keep = usize::try_from(last.next().0.saturating_sub(self.tail_base.0)).unwrap_or(usize::MAX);
        if keep < self.tail_assigned {
            // Truncated messages are assigned to a segment already, and removed there.
            self.detach_tail();
        }
        self.tail.truncate(keep);
        self.intact_batches
            .truncate(Seq(self.tail_base.0.saturating_add(keep as u64)));
        self.state.last_seq = last;
        self.truncate_segments(last);
        if self.segments.back().is_some_and(|s| s.source.is_some()) {
            // Its file may have the truncated messages, which a salvage would take from an unsealed segment.
            self.seal_last();
        }
        // Sequences will be reused, and a truncated segment has no index.
        self.chunks.clear();
        self.read_cache.clear();
        if self.tail.is_empty() {
            self.tail_base = last.next();
        }
        self.lost.get_mut().retain(|seq, _| *seq <= last);
        self.jobs.copies.retain(|seq, _| *seq <= last);
        self.stubs
            .seqs
            .replace(last.next()..Seq(u64::MAX), SeqRanges::default());
        // The stubs that follow come from another replica.
        self.stubs.abandoned = None;
        self.pins.truncate(last);
        if self.state.msgs == 0 {
            self.state.first_seq = last.next();
            self.state.first_ts_ns = 0;
        }
        self.state.last_ts_ns = self.timestamp(last).unwrap_or(self.state.last_ts_ns);
        if std::mem::take(&mut self.is_miscounted) {
            self.recount();
            let first = self.state.first_seq;
            self.lost.get_mut().retain(|seq, _| *seq >= first);
        }
        self.mark_dirty();
    }

    /// Recounts bytes and subjects, because damaged messages were removed.
    pub(super) fn recount(&mut self) {
        let (all, mut from, mut bytes) = (FilterSet::all(), self.state.first_seq, 0_u64);
        while let Some(message) = self.find_next(&all, from) {
            bytes = bytes.saturating_add(self.accounted(message.view()));
            from = message.seq().next();
        }
        self.state.bytes = bytes;
        self.recount_subjects();
        if !self.stubs.seqs.is_empty() {
            self.recount_stubs();
        }
    }

    /// Truncates segments after `last` and drops their jobs.
    fn truncate_segments(&mut self, last: Seq) {
        while let Some(segment) = self.segments.back_mut().filter(|s| s.end() > last.next()) {
            let base = segment.base;
            let keep = usize::try_from(last.next().0.saturating_sub(base.0)).unwrap_or(0);
            truncate_segment(segment, keep);
            self.jobs.sealing.retain(|s| s.0.base != base);
            self.jobs.rewriting = self.jobs.rewriting.take().filter(|r| r.old.base != base);
            if keep > 0 {
                return;
            }
            if let Some(segment) = self.segments.pop_back().filter(|_| self.storage == Storage::File) {
                // The next segment may have the same base. Its name must differ from those of files scheduled for
                // removal, and of an interrupted rewrite.
                self.generation = self.generation.max(segment.generation.saturating_add(2));
                self.pins.keep(&segment);
                self.jobs.garbage.extend(segment.paths(&self.dir));
            }
        }
    }
}

pub(super) fn truncate_segment(segment: &mut Segment, keep: usize) {
    let offsets = (0..keep).map(|slot| {
        let offset = segment.offset(slot).and_then(|o| u32::try_from(o).ok());
        offset.unwrap_or(crate::segment::HOLE)
    });
    segment.offsets = Offsets::Ram(Arc::new(offsets.collect()));
    segment.index = None;
    segment.slots = keep;
    segment.deleted.truncate(keep);
    segment.sealed = true;
}
