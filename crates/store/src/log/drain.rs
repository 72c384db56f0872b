//! Draining: copies a stream's tail to segments in the background, seals full segments and removes empty ones. The
//! owner assigns offsets; the worker writes.

mod erase;
pub(super) mod layout;
pub(super) mod link;

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use bytes::Bytes;

use super::checkpoint::{Erase, sync_segment};
use super::upkeep::merge::MergeJob;
use super::upkeep::reclaim::Reclaim;
use super::upkeep::rewrite::RewriteJob;
use super::{
    DRAIN_BYTES, DRAIN_SLOTS, DRAIN_SMALL_BYTES, REPLAY_BYTES_MAX, SEGMENT_SLOTS, Storage, StreamLog,
};
use crate::disk::is_full;
use crate::identity::tag::Tag;
use crate::ids::{LogIndex, Seq};
use crate::journal::linkable::LinkableFile;
use crate::journal::{Journal, UndrainedBytes};
use crate::segment::blocks::Blocks;
use crate::segment::data::Data;
use crate::segment::write::{self, Appended, NewRecords, Sealed, Target};
use crate::segment::{Offsets, RECORDS_AT, Segment, SegmentId, data_name, index_name};
use crate::worker::{Outcome, Priority};
use layout::{SegmentLayout, lay_out};

/// Delay before a failed write is retried, nanoseconds.
pub(super) const RETRY_NS: i64 = 1_000_000_000;

/// Records that are being written to a segment.
#[derive(Debug)]
pub(super) struct DrainJob {
    pub(super) segment: SegmentId,
    pub(super) at: u64,
    /// Layout of the records at the front of the tail.
    pub(super) layout: SegmentLayout,
    /// The block file, if the segment is compressed or encrypted.
    pub(super) blocks: Option<Arc<Blocks>>,
    /// The journal file to link, if the segment is linked.
    source: Option<Arc<LinkableFile>>,
    pub(super) outcome: Option<Outcome<io::Result<Appended>>>,
    /// Whether the last attempt failed; shared with the worker.
    failed: Arc<AtomicBool>,
    pub(super) retry_ns: i64,
}

impl DrainJob {
    pub(super) fn has_failed(&self) -> bool {
        self.failed.load(Ordering::Relaxed)
    }
}

/// Background work in progress.
#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(super) struct Jobs {
    /// The tag of the segments that they write.
    pub(super) tag: Tag,
    pub(super) draining: VecDeque<DrainJob>,
    /// Number of failed writes in `draining`: no checkpoint may cover them.
    pub(super) unwritten: Arc<AtomicUsize>,
    pub(super) sealing: Vec<(SegmentId, Outcome<io::Result<Sealed>>)>,
    pub(super) rewriting: Option<RewriteJob>,
    pub(super) merging: Option<MergeJob>,
    /// Number of rewrites that replaced stubs with their messages, and that no durable checkpoint includes.
    pub(super) downloads: usize,
    pub(super) downloads_at_checkpoint: usize,
    /// Intact copies of damaged or offloaded messages, until a rewrite has put them in place.
    pub(super) copies: std::collections::BTreeMap<Seq, Bytes>,
    /// Whether a replica's totals may be wrong, because damaged messages were restored or removed.
    pub(super) needs_recount: bool,
    /// Earliest time of the next rewrite after a failed one, nanoseconds.
    pub(super) rewrite_retry_ns: Option<i64>,
    /// Space that the journal must leave free for that retry.
    pub(super) rewrite_space: UndrainedBytes,
    /// Sealed segments that still need an index.
    pub(super) unindexed: Vec<SegmentId>,
    pub(super) checkpoint: Option<Outcome<io::Result<LogIndex>>>,
    /// Priority of the running checkpoint, or else of the next one.
    pub(super) checkpoint_priority: Priority,
    /// Earliest time of the next checkpoint after a failed one, nanoseconds.
    pub(super) checkpoint_retry_ns: i64,
    /// Time before which a replica ignores the journal's requests for another checkpoint, nanoseconds.
    pub(super) pinned_retry_ns: i64,
    /// Files to remove once the next checkpoint, which no longer refers to them, is durable.
    pub(super) garbage: Vec<PathBuf>,
    pub(super) garbage_at_checkpoint: usize,
    /// Size of the segments that have become garbage since the last checkpoint began, bytes.
    pub(super) garbage_bytes: u64,
    pub(super) reclaim: Reclaim,
    /// Whether messages were removed since the last checkpoint began.
    pub(super) removed: bool,
    /// The value of `removed` when the current checkpoint began.
    pub(super) removed_at_checkpoint: bool,
    /// Number of a replica's truncations that no durable checkpoint includes. Replaying its log would not repeat them.
    pub(super) truncations: usize,
    pub(super) truncations_at_checkpoint: usize,
    /// Deleted records to overwrite once a checkpoint records their deletion.
    pub(super) erase: Vec<Erase>,
    pub(super) erase_at_checkpoint: usize,
    /// Erased messages to overwrite in the journal once a checkpoint records their deletion.
    pub(super) scrub: Vec<Seq>,
    pub(super) scrub_at_checkpoint: usize,
    pub(super) scrubbing: Option<ScrubJob>,
    /// Number of unreadable mapped pages as of the last check.
    pub(super) faults: u64,
    /// Whether the owner expects nobody to read new messages.
    pub(super) is_unread: bool,
    /// Whether the tail has filled up since the stream was last idle.
    pub(super) is_filling: bool,
    pub(super) links: link::Links,
}

/// A running request to overwrite erased messages in the journal.
#[derive(Debug)]
pub(super) struct ScrubJob {
    seqs: Vec<Seq>,
    done: Arc<AtomicBool>,
}

impl Jobs {
    pub(super) fn new(journal: &Journal) -> Self {
        Self {
            rewrite_space: journal.undrained_counter(),
            links: link::Links::new(journal),
            ..Self::default()
        }
    }

    /// Notes which of the pending work the checkpoint that starts now covers.
    pub(super) const fn on_checkpoint_started(&mut self) {
        self.garbage_at_checkpoint = self.garbage.len();
        self.truncations_at_checkpoint = self.truncations;
        self.downloads_at_checkpoint = self.downloads;
        self.erase_at_checkpoint = self.erase.len();
        self.scrub_at_checkpoint = self.scrub.len();
        self.links.on_checkpoint_started();
    }

    /// Records that are still to be overwritten in segments.
    pub(super) fn pending_erases(&mut self) -> Vec<Erase> {
        self.links
            .unfinished()
            .chain(self.erase.iter().copied())
            .collect()
    }

    /// Messages that are still to be overwritten in the journal.
    pub(super) fn to_scrub(&self) -> Vec<Seq> {
        let in_progress = self.scrubbing.iter().flat_map(|s| &s.seqs);
        in_progress.chain(&self.scrub).copied().collect()
    }
}

impl StreamLog {
    pub(super) fn target(&self, id: SegmentId) -> Target {
        Target {
            disk: Arc::clone(&self.context.disk),
            dir: self.dir.clone(),
            id,
            pool: Arc::clone(&self.context.pool),
            compress: self.compress,
            tag: self.jobs.tag,
        }
    }

    /// Seals the last segment, and adds an empty one that starts at `base` and links `source`, if there is one.
    fn start_segment(&mut self, base: Seq, source: Option<Arc<LinkableFile>>) {
        self.seal_last();
        self.pick_free_generation(base);
        let id = SegmentId {
            base,
            generation: self.generation,
        };
        let mut segment = Segment::new(id);
        if self.storage == Storage::File {
            segment.data = self.target(id).new_data();
        }
        segment.source = source;
        self.segments.push_back(segment);
    }

    /// Assigns all records of the tail to segments, and queues their writes.
    pub(super) fn assign_tail(&mut self) {
        while self.tail_assigned < self.tail.len() {
            if !self.assign_linked() {
                self.assign_to_segment();
            }
        }
    }

    /// Assigns records until one segment is full.
    fn assign_to_segment(&mut self) {
        let from = self.first_unassigned();
        let fits = self.segments.back().is_some_and(|s| {
            !s.sealed && s.source.is_none() && s.end() == from && s.len < self.segment_bytes
        });
        if !fits {
            self.start_segment(from, None);
        }
        let (limit, stub_slots) = (self.segment_bytes, self.slots_until_full());
        let Some(segment) = self.segments.back_mut() else {
            return;
        };
        let at = segment.len;
        let is_plain = segment.data.blocks().is_none() && self.storage == Storage::File;
        let tail = self
            .tail
            .range(self.tail_assigned..)
            .take(stub_slots.unwrap_or(usize::MAX));
        let layout = lay_out(
            segment,
            limit,
            from,
            tail,
            (is_plain && stub_slots.is_none()).then_some(&self.intact_batches),
        );
        let covers = layout.covers;
        if stub_slots.is_some() {
            self.assign_stubs(covers);
        }
        self.tail_assigned += covers;
        if self.storage == Storage::Memory {
            self.copy_to_memory_segment(&layout.parts, covers);
            return;
        }
        self.queue_drain(at, layout);
        if self
            .segments
            .back()
            .is_some_and(|s| s.len >= limit || s.slots >= SEGMENT_SLOTS || self.is_full_of_stubs(s))
        {
            self.seal_last();
        }
    }

    /// Queues the write of `layout` at offset `at` of the last segment.
    fn queue_drain(&mut self, at: u64, layout: SegmentLayout) {
        let Some(segment) = self.segments.back() else {
            return;
        };
        let mut job = DrainJob {
            segment: segment.id(),
            at,
            layout,
            blocks: segment.data.blocks(),
            source: segment.source.clone(),
            outcome: None,
            failed: Arc::default(),
            retry_ns: 0,
        };
        self.submit_drain(&mut job);
        self.jobs.draining.push_back(job);
    }

    /// Copies records to a memory segment, which is sealed at once.
    fn copy_to_memory_segment(&mut self, records: &[Bytes], covers: usize) {
        if let Some(segment) = self.segments.back_mut() {
            let start = usize::try_from(RECORDS_AT).unwrap_or(0);
            let mut data = Vec::with_capacity(usize::try_from(segment.len).unwrap_or(0));
            if let Data::Plain(before) = &segment.data {
                data.extend_from_slice(before);
            }
            data.resize(data.len().max(start), 0);
            for record in records {
                data.extend_from_slice(record);
            }
            segment.data = Data::Plain(data.into());
            segment.sealed = true;
        }
        self.drop_front(covers);
    }

    fn submit_drain(&self, job: &mut DrainJob) {
        let target = self.target(job.segment);
        let segment = self.segments.iter().find(|s| s.id() == job.segment);
        let collected = segment.map(|s| Arc::clone(&s.collected)).unwrap_or_default();
        // A removal reads its message.
        let is_unread = self.jobs.is_unread && !self.jobs.removed && !self.jobs.removed_at_checkpoint;
        let records = NewRecords {
            at: job.at,
            parts: job.layout.parts.clone(),
            count: job.layout.count,
            is_unread_bulk: is_unread && self.jobs.is_filling,
            source: job.source.clone(),
        };
        let cap = self.segment_bytes + DRAIN_BYTES;
        let (failed, unwritten) = (Arc::clone(&job.failed), Arc::clone(&self.jobs.unwritten));
        let blocks = job.blocks.clone();
        let priority = self.priority(self.undrained.bytes() >= DRAIN_SMALL_BYTES);
        job.outcome = Some(self.worker.submit_as(priority, move || {
            let appended = write::append(&target, blocks, &collected, &records, cap);
            match (
                failed.swap(appended.is_err(), Ordering::Relaxed),
                appended.is_err(),
            ) {
                (false, true) => unwritten.fetch_add(1, Ordering::Relaxed),
                (true, false) => unwritten.fetch_sub(1, Ordering::Relaxed),
                _ => 0,
            };
            appended
        }));
    }

    /// Removes written records from the tail; they are read from their segment from now on.
    fn drop_front(&mut self, covers: usize) {
        for record in self.tail.drain(..covers.min(self.tail.len())) {
            self.undrained.sub(record.map_or(0, |b| b.len() as u64));
        }
        self.tail_base = Seq(self.tail_base.0 + covers as u64);
        self.intact_batches.drop_before(self.tail_base);
        self.tail_assigned -= covers.min(self.tail_assigned);
        if self.tail.is_empty() && self.tail.capacity() > 1024 {
            self.tail = VecDeque::new();
        }
        self.drop_empty_segments();
    }

    /// Picks a generation whose file names are not scheduled for removal. After a truncation, a base sequence can
    /// recur.
    fn pick_free_generation(&mut self, base: Seq) {
        let mut generation = self.generation;
        while self.is_garbage(SegmentId { base, generation }) {
            generation += 2;
        }
        self.generation = generation;
    }

    /// Whether a file of this segment is scheduled for removal after the next checkpoint.
    pub(super) fn is_garbage(&self, id: SegmentId) -> bool {
        let paths = [data_name(id), index_name(id)].map(|name| self.dir.join(name));
        paths.iter().any(|path| self.jobs.garbage.contains(path))
    }

    pub(super) fn drop_empty_segments(&mut self) {
        while self.segments.front().is_some_and(|s| s.sealed && s.live() == 0) {
            if !self.drop_segment(0) {
                return;
            }
        }
    }

    /// Removes a segment without live messages, unless a job still uses it.
    pub(super) fn drop_segment(&mut self, n: usize) -> bool {
        let Some(segment) = self.segments.get(n) else {
            return false;
        };
        let busy = segment.end() > self.tail_base
            || self.jobs.sealing.iter().any(|s| s.0.base == segment.base)
            || self
                .jobs
                .rewriting
                .as_ref()
                .is_some_and(|r| r.old.base == segment.base);
        if busy {
            return false;
        }
        self.retire(n);
        self.segments.remove(n);
        true
    }

    /// Schedules the files of segment `n` for removal after the next checkpoint.
    pub(super) fn retire(&mut self, n: usize) {
        if self.storage == Storage::File {
            let segment = &self.segments[n];
            self.pins.keep(segment);
            self.jobs.garbage.extend(segment.paths(&self.dir));
            self.jobs.garbage_bytes += segment.len;
        }
    }

    /// Seals the last segment.
    pub(super) fn seal_last(&mut self) {
        let Some(last) = self.segments.back_mut().filter(|s| !s.sealed) else {
            return;
        };
        last.sealed = true;
        if self.storage == Storage::Memory || last.len <= RECORDS_AT {
            return;
        }
        self.submit_seal(self.segments.len() - 1);
    }

    /// Queues a job that syncs segment `n` and writes its index.
    pub(super) fn submit_seal(&mut self, n: usize) {
        let segment = &self.segments[n];
        if segment.data.packed().is_some() || self.has_only_stubs(segment) {
            return;
        }
        let (id, len) = (segment.id(), segment.len);
        let (blocks, collected) = (segment.data.blocks(), Arc::clone(&segment.collected));
        let Offsets::Ram(offsets) = &segment.offsets else {
            return;
        };
        let offsets = Arc::clone(offsets);
        let copy = segment.snapshot();
        let target = self.target(id);
        let (journal, unwritten) = (
            Arc::clone(&self.context.journal),
            Arc::clone(&self.jobs.unwritten),
        );
        // The worker runs this after the appends of this segment.
        let outcome = self.worker.submit(move || {
            // An index built now would lack the unwritten records, and nothing would sync them later.
            if unwritten.load(Ordering::Relaxed) > 0 {
                return Err(io::Error::other("not all of its messages are written yet"));
            }
            let file = target.disk.open_existing(&target.dir.join(data_name(id)))?;
            sync_segment(&journal, file.as_ref(), &copy)?;
            write::seal(&target, &file, blocks, len, &offsets, &collected)
        });
        self.jobs.sealing.push((id, outcome));
    }

    /// Drops failed writes whose messages are all deleted: on a full disk nothing else would free them.
    fn drop_obsolete_writes(&mut self) {
        while let Some(first) = self.jobs.draining.front() {
            let dead = self
                .segments
                .iter()
                .any(|s| s.base == first.segment.base && s.live() == 0);
            if first.outcome.is_some() || !first.has_failed() || !dead {
                return;
            }
            self.jobs.unwritten.fetch_sub(1, Ordering::Relaxed);
            if let Some(job) = self.jobs.draining.pop_front() {
                self.drop_front(job.layout.covers);
            }
        }
    }

    /// Installs the results of finished worker jobs.
    pub(super) fn collect(&mut self, now_ns: i64) {
        self.collect_drained(now_ns);
        // Rewritten segments are installed first, so that erasures find them under their new name.
        let checkpoint = self.jobs.checkpoint.as_ref().and_then(Outcome::take);
        self.collect_sealed();
        self.collect_rewritten(now_ns);
        self.collect_merged(now_ns);
        if let Some(outcome) = checkpoint {
            self.finish_checkpoint(outcome, now_ns);
        }
        self.collect_scrubbed();
    }

    /// Drains a large tail from the append path, for when messages arrive faster than upkeep runs.
    pub(super) fn drain_if_large(&mut self) {
        // Drain earlier while the store exceeds its memory budget.
        let threshold = if self.share.is_over() {
            DRAIN_SMALL_BYTES
        } else {
            DRAIN_BYTES
        };
        // A skipped sequence has no bytes, but its slot in the tail takes eight times the memory of one in a segment.
        let is_sparse = self.tail.len().saturating_sub(self.tail_assigned) >= DRAIN_SLOTS;
        let is_small = self.undrained.bytes() < threshold
            || self.storage == Storage::Memory && self.undrained.bytes() < DRAIN_BYTES;
        if is_small && !is_sparse {
            return;
        }
        self.collect_drained(self.last_append_ns);
        if self.jobs.draining.is_empty() && (self.undrained.bytes() >= threshold || is_sparse) {
            self.assign_durable();
        }
        // Replay may block on the worker, so that the journal's content is never in memory all at once.
        if self.applied <= self.replay_end && self.undrained.bytes() > REPLAY_BYTES_MAX {
            self.worker.drain();
            self.collect_drained(self.last_append_ns);
        }
    }

    /// Whether the worker is copying the tail and the last attempt did not fail.
    pub(super) fn is_draining(&self) -> bool {
        let first = self.jobs.draining.front();
        first.is_some_and(|job| job.outcome.is_some() && !job.has_failed())
    }

    /// Installs finished segment writes, and retries failed ones.
    fn collect_drained(&mut self, now_ns: i64) {
        self.drop_obsolete_writes();
        let must_defer = self.must_defer_writes();
        while let Some(first) = self.jobs.draining.front_mut() {
            let Some(outcome) = &first.outcome else {
                if now_ns < first.retry_ns || must_defer {
                    break;
                }
                let Some(mut job) = self.jobs.draining.pop_front() else {
                    break;
                };
                self.submit_drain(&mut job);
                self.jobs.draining.push_front(job);
                break;
            };
            match outcome.take() {
                None => break,
                Some(Ok(appended)) => {
                    let Some(job) = self.jobs.draining.pop_front() else {
                        break;
                    };
                    self.install(&job, appended);
                    if job.retry_ns > 0 {
                        self.retry_failed_writes();
                    }
                }
                Some(Err(error)) => {
                    if is_full(&error) {
                        self.context.journal.notify_disk_full();
                    }
                    // The journal has the tail as well, so waiting loses nothing.
                    self.context
                        .damage
                        .warn(format!("group {}: writing a segment failed: {error}", self.group));
                    first.outcome = None;
                    first.retry_ns = now_ns.saturating_add(RETRY_NS);
                    break;
                }
            }
        }
    }

    /// Resubmits all failed writes, after the retry of an earlier one has succeeded. Plain writes are repeated even if they
    /// succeeded, since the content that they returned may be a copy from before that retry.
    fn retry_failed_writes(&mut self) {
        let mut jobs = std::mem::take(&mut self.jobs.draining);
        for job in &mut jobs {
            let is_plain = job.blocks.is_none() && job.source.is_none();
            if is_plain || job.outcome.as_ref().is_some_and(Outcome::is_err) {
                self.submit_drain(job);
            }
        }
        self.jobs.draining = jobs;
    }

    fn install(&mut self, job: &DrainJob, appended: Appended) {
        // `detach_tail` moves the records of queued writes into the segment's in-memory copy, and sets their `covers` to 0.
        // The file lacks those records until the last such write completes, so reads must keep using the copy.
        let is_detached = |later: &DrainJob| later.segment == job.segment && later.layout.covers == 0;
        let keeps_copy = self.jobs.draining.iter().any(is_detached);
        if let Some(segment) = self.segments.iter_mut().find(|s| s.id() == job.segment) {
            if !keeps_copy {
                segment.data = appended.data;
            }
            if !appended.is_linked && segment.source.take().is_some() {
                self.stop_linking();
            }
        }
        if !appended.is_linked {
            let bytes = job.layout.parts.iter().map(Bytes::len).sum();
            self.context.counters.drained(bytes);
        }
        // Blocks are written through the page cache.
        if job.blocks.is_none() {
            let drained = self.tail.iter().take(job.layout.covers);
            self.read_cache.insert(self.tail_base, drained);
        }
        self.drop_front(job.layout.covers);
    }

    fn collect_sealed(&mut self) {
        let mut n = 0;
        while n < self.jobs.sealing.len() {
            let Some(outcome) = self.jobs.sealing[n].1.take() else {
                n += 1;
                continue;
            };
            let (id, _) = self.jobs.sealing.swap_remove(n);
            let segment = self.segments.iter_mut().find(|s| s.id() == id);
            match (outcome, segment) {
                (Ok(sealed), Some(segment)) => {
                    segment.index = Some(sealed.index);
                    segment.offsets = Offsets::Index;
                }
                // Without an index, the segment is read with the offsets in memory.
                (Err(error), _) => {
                    self.context
                        .damage
                        .warn(format!("group {}: sealing a segment failed: {error}", self.group));
                }
                (Ok(_), None) => {}
            }
        }
        self.drop_empty_segments();
    }
}
