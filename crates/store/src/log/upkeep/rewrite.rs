//! Compaction: rewrites sealed segments without their deleted messages, one at a time. The same job merges small
//! compressed blocks, encrypts segments from before the store had a key, and [restores](super::restore) damaged messages.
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

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use crate::disk::is_full;
use crate::ids::Seq;
use crate::log::checkpoint::Erase;
use crate::log::drain::RETRY_NS;
use crate::log::{COMPACT_BYTES_MIN, COMPACT_LIVE_DIVISOR, DRAIN_IDLE_NS, Storage, StreamLog};
use crate::record::RecordView;
use crate::segment::data::Data;
use crate::segment::write::{self, Sealed};
use crate::segment::{HOLE, Offsets, RECORDS_AT, Segment, SegmentId, index};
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
    /// The slots of the damaged messages that it replaces.
    restored: Vec<usize>,
    outcome: Outcome<io::Result<Sealed>>,
}

/// Returns the id of the segment that replaces `old`.
const fn rewritten(old: SegmentId) -> SegmentId {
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

    /// Starts to rewrite one segment that is sparse, split into small blocks, or unencrypted in an encrypted store.
    pub(super) fn start_rewrite(&mut self, now_ns: i64) {
        self.jobs.rewrite_retry_ns.take_if(|due_ns| *due_ns <= now_ns);
        // A rewrite takes space before it frees any, so the checkpoint that removes obsolete files goes first.
        let awaits_checkpoint = self.context.journal.is_low() && self.has_obsolete_files();
        if self.jobs.rewriting.is_some() || self.jobs.rewrite_retry_ns.is_some() || awaits_checkpoint {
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
                && (sparse || self.has_copies(s) || !only_sparse && (must_encrypt && !s.data.is_encrypted() || is_fragmented()))
                && self.jobs.sealing.iter().all(|j| j.0.base != s.base)
                // An interrupted rewrite may have left a file of that name, and the next checkpoint would then remove
                // the new file.
                && !self.is_garbage(rewritten(s.id()))
        };
        let Some((_, segment)) = self.segments.iter().enumerate().find(wanted) else {
            return self.jobs.rewrite_space.clear();
        };
        let offsets: Vec<u32> = (0..segment.slots)
            .map(|n| {
                segment
                    .offset(n)
                    .and_then(|o| u32::try_from(o).ok())
                    .unwrap_or(HOLE)
            })
            .collect();
        let (data, deleted) = (segment.data.clone(), segment.deleted.clone());
        let copies = self.copies_for(segment);
        let restored = copies.keys().copied().collect();
        let old = segment.id();
        let new = rewritten(old);
        let target = self.target(new);
        let memory = self.storage == Storage::Memory;
        // Only a checkpoint frees the old file, and it first writes the buffered messages, so they need space too.
        let buffered = self.undrained.bytes() + self.member.as_ref().map_or(0, |log| log.unapplied_bytes());
        let space = segment.live_bytes + buffered + segment.live_bytes.min(MARGIN_BYTES_MAX);
        let outcome = self
            .worker
            .submit_as(self.priority(!copies.is_empty() || memory), move || {
                if memory {
                    rewrite_memory(&data, &offsets, &deleted, new.base)
                } else if target.lacks_space(space) {
                    Err(io::ErrorKind::StorageFull.into())
                } else {
                    write::rewrite(&target, &data, &offsets, &deleted, &copies).inspect_err(|_| {
                        // The partial file may have filled the disk. If this fails, it is removed at the next open.
                        let _ignored = target.disk.remove(&target.data_path());
                    })
                }
            });
        self.jobs.rewriting = Some(RewriteJob {
            old,
            new,
            space,
            restored,
            outcome,
        });
    }

    pub(crate) fn collect_rewritten(&mut self, now_ns: i64) {
        let Some(outcome) = self.jobs.rewriting.as_ref().and_then(|r| r.outcome.take()) else {
            return;
        };
        let Some(job) = self.jobs.rewriting.take() else {
            return;
        };
        self.jobs.rewrite_space.clear();
        let sealed = match outcome {
            Ok(sealed) => sealed,
            Err(error) => {
                if is_full(&error) && self.context.journal.is_full() {
                    // This may be the only way to free space, so it gets the reserve.
                    self.jobs.rewrite_space.add(job.space);
                    self.context.journal.notify_disk_full();
                }
                self.context.damage.warn(format!(
                    "group {}: rewriting a segment failed: {error}",
                    self.group
                ));
                self.jobs.rewrite_retry_ns = Some(now_ns.saturating_add(RETRY_NS));
                return;
            }
        };
        let dir = self.dir.clone();
        let Some(n) = self.segments.iter().position(|s| s.id() == job.old) else {
            return;
        };
        let segment = &mut self.segments[n];
        if self.storage == Storage::File {
            self.jobs.garbage.extend(segment.paths(&dir));
            self.jobs.garbage_bytes += segment.len;
        }
        let copied = self.jobs.erase.iter();
        let copied = copied.filter(|e| e.segment == job.old);
        let slot_at =
            |at: u64| (0..segment.slots).find(|n| segment.offset(*n).map(|o| o as u64 + 8) == Some(at));
        let copied: Vec<_> = copied.filter_map(|e| Some((*e, slot_at(e.at)?))).collect();
        segment.generation = job.new.generation;
        segment.data = sealed.data;
        segment.source = None;
        segment.index = Some(sealed.index);
        segment.offsets = Offsets::Index;
        segment.len = sealed.len;
        // The new file includes messages erased during the rewrite, so overwrite them there too.
        for (erase, slot) in copied {
            if let Some(at) = segment.offset(slot) {
                self.jobs.erase.push(Erase {
                    segment: job.new,
                    at: at as u64 + 8,
                    ..erase
                });
            }
        }
        segment.live_bytes = (0..segment.slots)
            .filter(|n| !segment.deleted.contains(*n))
            .filter_map(|n| segment.view(n).map(|m| m.view().stride() as u64))
            .sum();
        self.bytes_since_checkpoint += segment.live_bytes;
        self.finish_restore(n, &job.restored);
        self.mark_dirty();
        self.drop_empty_segments();
    }
}

/// Rewrites a memory segment like a file; its index stays in memory.
fn rewrite_memory(
    data: &Data,
    offsets: &[u32],
    deleted: &crate::segment::deleted::SlotSet,
    base: Seq,
) -> io::Result<Sealed> {
    let (packed, new_offsets) = write::pack(data, offsets, deleted, &std::collections::BTreeMap::new());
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
