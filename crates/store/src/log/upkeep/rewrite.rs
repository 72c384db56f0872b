//! Compaction: rewrites sealed segments without their deleted messages, one at a time. The same job merges small
//! compressed blocks, encrypts segments from before the store had a key, [restores](super::restore) damaged messages,
//! and [offloads](super::offload).
//!
//! 1. The owner picks a segment, and passes its data and a copy of its deleted set to the worker.
//! 2. The worker writes the live records to a file of the next generation, syncs it, and writes its index. Every
//!    sequence keeps its slot, and the owner keeps reading the old file.
//! 3. The owner switches to the new file. Messages deleted in the meantime stay deleted, and their pending secure
//!    erases are repeated for the new file.
//! 4. The old files are removed once the next checkpoint, which refers to the new generation, is durable.
//!
//! A crash before that checkpoint leaves the old generation in use, and the new files are removed as strays after the
//! stream is opened. A crash after it leaves the old files as strays instead.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::offload::{Converted, Written};
use super::restore::Replaced;
use crate::disk::is_full;
use crate::ids::Seq;
use crate::log::checkpoint::Erase;
use crate::log::drain::RETRY_NS;
use crate::log::read::spans::slot_of;
use crate::log::{COMPACT_BYTES_MIN, COMPACT_LIVE_DIVISOR, DRAIN_IDLE_NS, Storage, StreamLog};
use crate::record::RecordView;
use crate::segment::data::Data;
use crate::segment::write::{self, Sealed, Target};
use crate::segment::{HOLE, RECORDS_AT, Segment, SegmentId, index, packed};
use crate::traits::MsgStore as _;
use crate::worker::Outcome;

/// The first segment is not rewritten while its deleted bytes are less than the stream's size divided by this.
const FIRST_SEGMENT_DIVISOR: u64 = 4;

/// Maximum extra free space that a rewrite requires for its index and the next checkpoint, bytes.
const MARGIN_BYTES_MAX: u64 = 1024 * 1024;

/// A segment that is being rewritten.
#[derive(Debug)]
pub(crate) struct RewriteJob {
    /// The segment before the rewrite.
    pub(crate) old: SegmentId,
    new: SegmentId,
    /// Free space that the job needs, bytes.
    space: u64,
    /// The slots of the copies that it writes.
    restored: Vec<(usize, Replaced)>,
    /// The messages that it turns into stubs.
    pub(crate) offloads: Range<Seq>,
    /// The new files, and their records if stubs are involved.
    outcome: Outcome<io::Result<(Sealed, Option<Vec<Written>>)>>,
}

/// The worker's part of a rewrite.
struct Rewrite {
    /// `None` for a memory segment.
    target: Option<Target>,
    segment: Segment,
    copies: BTreeMap<usize, Bytes>,
    /// Number of leading slots that become stubs; `None` if no stubs are involved.
    offloaded: Option<usize>,
}

impl Rewrite {
    fn run(mut self) -> io::Result<(Sealed, Option<Vec<Written>>)> {
        let segment = &self.segment;
        let mut slots = None;
        if let Some(offloaded) = self.offloaded {
            let mut converted = Converted::of(segment, &self.copies, offloaded);
            if let Some(target) = self.target.as_ref().filter(|_| !converted.has_full) {
                let packed = packed::write(target, converted.packer, segment.slots)?;
                return Ok((packed, Some(converted.slots)));
            }
            converted.add_stubs_to(&mut self.copies, segment.base)?;
            slots = Some(converted.slots);
        }
        let offset = |slot| segment.offset(slot).and_then(|at| u32::try_from(at).ok());
        let offsets: Vec<u32> = (0..segment.slots).map(|n| offset(n).unwrap_or(HOLE)).collect();
        let Some(target) = &self.target else {
            return Ok((rewrite_memory(segment, &offsets, &self.copies)?, slots));
        };
        let sealed = write::rewrite(target, &segment.data, &offsets, &segment.deleted, &self.copies);
        let sealed = sealed.inspect_err(|_| {
            // The partial file may have filled the disk. If this fails, it is removed at the next open.
            let _ignored = target.disk.remove(&target.data_path());
        })?;
        Ok((sealed, slots))
    }
}

/// Returns the id of the segment that replaces `old`.
pub(super) const fn rewritten(old: SegmentId) -> SegmentId {
    SegmentId {
        base: old.base,
        generation: old.generation + 1,
    }
}

impl StreamLog {
    /// Seals the last segment early if it is sparse and space is low, since only sealed segments are rewritten.
    pub(super) fn seal_sparse_last(&mut self) {
        let is_sparse =
            |s: &Segment| s.len >= COMPACT_BYTES_MIN && s.live_bytes * COMPACT_LIVE_DIVISOR < s.len;
        if self.context.journal.is_low()
            && self.jobs.draining.is_empty()
            && self.segments.back().is_some_and(is_sparse)
        {
            self.seal_last();
        }
    }

    /// Whether `segment` is the first of a file stream, and either its `dead` bytes are few compared with the stream's
    /// size, or a large copy would delay the syncs of an active stream. Limits and acks remove messages from the front,
    /// so a rewritten copy would soon be deleted.
    fn expires_soon(&self, segment: &Segment, dead: u64, now_ns: i64) -> bool {
        let is_active = now_ns.saturating_sub(self.last_append_ns) <= DRAIN_IDLE_NS;
        let is_costly = is_active && segment.live_bytes >= COMPACT_BYTES_MIN;
        let frees_little =
            dead.saturating_mul(FIRST_SEGMENT_DIVISOR) < self.state.bytes && !self.context.journal.is_low();
        self.storage == Storage::File && segment.base <= self.state.first_seq && (is_costly || frees_little)
    }

    /// Starts to rewrite one segment that is sparse, offloaded, split into small blocks, or unencrypted in an encrypted store.
    pub(super) fn start_rewrite(&mut self, now_ns: i64) {
        self.jobs.rewrite_retry_ns.take_if(|due_ns| *due_ns <= now_ns);
        // A rewrite takes space before it frees any, so the checkpoint that removes obsolete files goes first.
        let awaits_checkpoint = self.context.journal.is_low() && self.has_obsolete_files();
        // A snapshot has no checkpoint before its end, and its stubs take much less space once they are packed.
        let installs_stubs = self.jobs.truncations > 0 && !self.stubs.seqs.is_empty();
        let is_busy = self.jobs.rewriting.is_some() || self.jobs.merging.is_some();
        if is_busy || self.jobs.rewrite_retry_ns.is_some() || awaits_checkpoint && !installs_stubs {
            return;
        }
        let only_sparse = self.context.journal.is_full();
        let must_encrypt = self.storage == Storage::File && self.context.pool.vault.is_some();
        let wanted = |(n, s): &(usize, &Segment)| {
            let (len, live_bytes) = self.file_usage(*n);
            let dead = len.saturating_sub(RECORDS_AT).saturating_sub(live_bytes);
            let sparse = dead >= COMPACT_BYTES_MIN.min(self.segment_bytes / 4)
                && live_bytes * COMPACT_LIVE_DIVISOR < len
                && !self.expires_soon(s, dead, now_ns);
            let is_fragmented = || self.compress && s.data.blocks().is_some_and(|b| b.is_fragmented());
            s.sealed
                && s.live() > 0
                && s.end() <= self.tail_base
                && (!awaits_checkpoint || self.has_only_stubs(s))
                && (sparse || self.has_copies(s) || self.should_offload(s) || !only_sparse && (must_encrypt && !s.data.is_encrypted() || is_fragmented()))
                && self.jobs.sealing.iter().all(|j| j.0.base != s.base)
                // An interrupted rewrite may have left a file of that name, and the next checkpoint would then remove
                // the new file.
                && !self.is_garbage(rewritten(s.id()))
        };
        let mut wanted = self
            .segments
            .iter()
            .enumerate()
            .filter(wanted)
            .map(|(_, s)| s)
            .peekable();
        let first = wanted.peek().copied();
        // A rewrite that fails for lack of space must not hold up offloading, which needs little and frees much.
        let is_short = self.context.journal.is_low() && self.offload.before > self.state.first_seq;
        let freeing = is_short
            .then(|| wanted.find(|s| self.should_offload(s)))
            .flatten();
        match freeing.or(first) {
            Some(segment) => self.jobs.rewriting = Some(self.submit_rewrite(segment)),
            None => self.jobs.rewrite_space.clear(),
        }
    }

    fn submit_rewrite(&self, segment: &Segment) -> RewriteJob {
        let copies = self.copies_for(segment);
        let restored = copies.keys().map(|slot| (*slot, self.replaced(segment, *slot)));
        let restored = restored.collect();
        let (old, new) = (segment.id(), rewritten(segment.id()));
        let offloads = segment.base..self.offload.before.clamp(segment.base, segment.end());
        let has_stubs = !offloads.is_empty()
            || self.has_stubs(segment)
            || copies.values().any(|copy| RecordView::trusted(copy).is_stub());
        // Only a checkpoint frees the old file, and it first writes the buffered messages, so they need space too.
        let buffered = self.undrained.bytes() + self.member.as_ref().map_or(0, |log| log.unapplied_bytes());
        let space = if has_stubs {
            self.offloaded_size(segment) + copies.values().map(|copy| copy.len() as u64).sum::<u64>()
        } else {
            segment.live_bytes + buffered + segment.live_bytes.min(MARGIN_BYTES_MAX)
        };
        let priority = self.priority(!copies.is_empty() || self.storage == Storage::Memory);
        let rewrite = Rewrite {
            target: (self.storage == Storage::File).then(|| self.target(new)),
            segment: segment.snapshot(),
            copies,
            offloaded: has_stubs.then(|| slot_of(offloads.end.0, segment.base)),
        };
        let outcome = self.worker.submit_as(priority, move || {
            if rewrite
                .target
                .as_ref()
                .is_some_and(|target| target.lacks_space(space))
            {
                return Err(io::ErrorKind::StorageFull.into());
            }
            rewrite.run()
        });
        RewriteJob {
            old,
            new,
            space,
            restored,
            offloads,
            outcome,
        }
    }

    pub(crate) fn collect_rewritten(&mut self, now_ns: i64) {
        let Some(outcome) = self.jobs.rewriting.as_ref().and_then(|r| r.outcome.take()) else {
            return;
        };
        let Some(job) = self.jobs.rewriting.take() else {
            return;
        };
        self.jobs.rewrite_space.clear();
        match outcome {
            Ok(_) if self.is_revoked(&job.offloads) => self.discard(job.new),
            Ok((sealed, slots)) => self.install_rewritten(&job, sealed, slots.as_deref()),
            Err(error) => {
                let only_offloads = !job.offloads.is_empty() && job.restored.is_empty();
                if is_full(&error) && (self.context.journal.is_full() || only_offloads) {
                    // This may be the only way to free space, so it gets the reserve.
                    self.jobs.rewrite_space.add(job.space);
                    self.context.journal.notify_disk_full();
                }
                self.context.damage.warn(format!(
                    "group {}: rewriting a segment failed: {error}",
                    self.group
                ));
                self.jobs.rewrite_retry_ns = Some(now_ns.saturating_add(RETRY_NS));
            }
        }
    }

    /// Schedules the files of a segment that was never used for removal. Their names are blocked until then.
    pub(super) fn discard(&mut self, id: SegmentId) {
        self.jobs.garbage.extend(Segment::new(id).paths(&self.dir));
        self.jobs.garbage_bytes = self.jobs.garbage_bytes.max(COMPACT_BYTES_MIN);
        self.mark_dirty();
    }

    fn install_rewritten(&mut self, job: &RewriteJob, sealed: Sealed, slots: Option<&[Written]>) {
        let Some(n) = self.segments.iter().position(|s| s.id() == job.old) else {
            return;
        };
        self.retire(n);
        if let Some(slots) = slots {
            self.count_written(n, &sealed, slots, job.offloads.end);
        }
        let segment = &mut self.segments[n];
        let copied = self.jobs.erase.iter();
        let copied = copied.filter(|e| e.segment == job.old);
        let slot_at =
            |at: u64| (0..segment.slots).find(|n| segment.offset(*n).map(|o| o as u64 + 8) == Some(at));
        let copied: Vec<_> = copied.filter_map(|e| Some((*e, slot_at(e.at)?))).collect();
        segment.replace(job.new.generation, sealed);
        let stride = |slot: usize| match slots {
            Some(slots) => slots[slot].stride(),
            None => segment.view(slot).map_or(0, |m| m.view().stride() as u64),
        };
        // The new file includes messages erased during the rewrite, so overwrite them there too.
        for (erase, slot) in copied {
            if let Some(at) = segment.offset(slot) {
                self.jobs.erase.push(Erase {
                    segment: job.new,
                    at: at as u64 + 8,
                    len: stride(slot).checked_sub(8).unwrap_or(erase.len),
                });
            }
        }
        let live = (0..segment.slots).filter(|slot| !segment.deleted.contains(*slot));
        segment.live_bytes = live.map(stride).sum();
        self.bytes_since_checkpoint += segment.live_bytes;
        self.finish_restore(n, &job.restored);
        self.mark_dirty();
        self.drop_empty_segments();
    }
}

/// Rewrites a memory segment like a file; its index stays in memory.
fn rewrite_memory(segment: &Segment, offsets: &[u32], copies: &BTreeMap<usize, Bytes>) -> io::Result<Sealed> {
    let base = segment.base;
    let (packed, new_offsets) = write::pack(&segment.data, offsets, &segment.deleted, copies);
    let mut bytes = vec![0; usize::try_from(RECORDS_AT).unwrap_or(0)];
    bytes.extend_from_slice(&packed);
    let len = bytes.len() as u64;
    let data = Data::Plain(bytes.into());
    let table = write::subject_table(&data, &new_offsets);
    let no_path = Path::new("");
    let file = Bytes::from(index::encode(None, no_path, base, len, &new_offsets, &table)?);
    let index = index::SegmentIndex::open(None, no_path, &file, base);
    let index = index.ok_or_else(|| io::Error::from(io::ErrorKind::InvalidData))?;
    debug_assert!(
        packed.is_empty() || RecordView::check(&packed).is_some(),
        "the first record is intact"
    );
    Ok(Sealed {
        data,
        index: Arc::new(index),
        len,
    })
}
