//! One stream's messages: a tail of recent records in memory, and segments with older ones. A single owner calls it.
//! Only the worker writes segments; the owner reads them through mappings.
//!
//! Every live sequence belongs to exactly one place: the tail covers `tail_base` up to the last sequence, and
//! segments cover everything before. Records that are being written to a segment are read from the tail until the write
//! is done, and the [`ReadCache`] may keep them for longer.

#[warn(clippy::arithmetic_side_effects)]
mod append;
mod checkpoint;
mod drain;
#[warn(clippy::arithmetic_side_effects)]
mod expiry;
mod open;
#[warn(clippy::arithmetic_side_effects)]
mod purge;
mod read;
#[warn(clippy::arithmetic_side_effects)]
mod remove;
mod snapshot;
mod stubs;
mod subjects;
#[cfg(test)]
mod tests;
#[warn(clippy::arithmetic_side_effects)]
mod truncate;
mod upkeep;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use natterjack_subject::{Filter, FilterSet};
use parking_lot::Mutex;

use crate::batch::Committed;
use crate::cold::{self, Cold, ColdSource, Meta, MetaRef};
use crate::identity::label::{Label, has_only_label};
use crate::ids::{GroupId, LogIndex, Seq};
use crate::journal::UndrainedBytes;
use crate::member;
use crate::memory::Share;
use crate::record::{Message, RecordView};
use crate::segment::Segment;
use crate::segment::cursor::MessageRef;
use crate::store::Context;
use crate::subjects::{SubjectState, Subjects};
use crate::traits::{
    Due, DueCursor, Limits, LoadError, MsgStore, PendingCount, Purge, Removed, State, TooMany, Upkeep,
};
use crate::worker::{Wake, Worker};
pub(crate) use checkpoint::{BITMAPS_MAGIC, Checkpoint, Copies, STUBS_MAGIC};
use drain::layout;
pub use expiry::is_far_ahead;
pub(crate) use open::salvage::{OrphanSegments, scan_segment_file, segments_in};
pub(crate) use open::{MemberReplay, Opened, Replay, StreamFiles};
use read::cache::ReadCache;
use read::spans;
pub use snapshot::Snapshot;
pub(crate) use upkeep::pace::Pace;
use upkeep::verify;

/// Where a stream keeps its messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Storage {
    /// On disk.
    #[default]
    File,
    /// In memory.
    Memory,
}

/// Settings of one stream.
#[derive(Debug, Clone, Default)]
pub struct StreamOptions {
    /// Where messages are kept.
    pub storage: Storage,
    /// Size at which a segment is full, bytes; 0 is the default.
    pub segment_bytes: u64,
    /// Owner's text, stored beside the messages, which identifies the stream if everything else is lost.
    pub label: Bytes,
}

/// Default size of a segment, bytes.
const SEGMENT_BYTES: u64 = 16 * 1024 * 1024;
/// Smallest size of a segment, bytes.
const SEGMENT_BYTES_MIN: u64 = 4 * 1024;
/// Size at which the tail is copied to a segment, bytes.
const DRAIN_BYTES: u64 = 1024 * 1024;
/// The drain threshold while the store exceeds its memory budget, bytes.
const DRAIN_SMALL_BYTES: u64 = 64 * 1024;
/// Number of sequences at which the tail is drained, however few have a message.
const DRAIN_SLOTS: usize = 128 * 1024;
/// Number of sequences at which a segment is sealed, however few records it has. Until then each takes memory.
const SEGMENT_SLOTS: usize = 1024 * 1024;
/// Size of the tail above which the stream is overloaded, bytes.
const TAIL_BYTES_MAX: u64 = 8 * DRAIN_BYTES;
/// The overload threshold for large messages, whose segments take less time to seal.
const LARGE_TAIL_BYTES_MAX: u64 = 4 * DRAIN_BYTES;
/// Size of the tail above which opening a stream waits for the worker, bytes.
const REPLAY_BYTES_MAX: u64 = 2 * DRAIN_BYTES;
/// Idle time after which the tail is copied to a segment, nanoseconds.
const DRAIN_IDLE_NS: i64 = 1_000_000_000;
/// Bytes after which a checkpoint is due. Keeps the journal to a few files, which are reused soon.
const CHECKPOINT_BYTES: u64 = 32 * 1024 * 1024;
/// Age of changes at which a checkpoint is due, nanoseconds.
const CHECKPOINT_AGE_NS: i64 = 60_000_000_000;
/// Time between verifications of all stored messages, nanoseconds.
const VERIFY_INTERVAL_NS: i64 = 24 * 3600 * 1_000_000_000;
/// A segment is rewritten when less than one in this many bytes is live.
const COMPACT_LIVE_DIVISOR: u64 = 2;
/// Minimum space that rewriting a segment must free, bytes.
const COMPACT_BYTES_MIN: u64 = 1024 * 1024;

const _: () = assert!(DRAIN_BYTES < SEGMENT_BYTES && SEGMENT_BYTES < CHECKPOINT_BYTES);
// Checkpoints write the subject table, which this keeps to at most a quarter of all writes.
const _: () = assert!(4 * crate::memory::STREAM_BYTES_MAX as u64 <= CHECKPOINT_BYTES);
const _: () = assert!(SEGMENT_BYTES < u32::MAX as u64);

/// One stream's store.
#[derive(Debug)]
pub(crate) struct StreamLog {
    context: Arc<Context>,
    worker: Worker,
    group: GroupId,
    dir: PathBuf,
    storage: Storage,
    accounted_as: Storage,
    segment_bytes: u64,
    /// Whether new segments are compressed.
    compress: bool,
    label: Bytes,
    segments: VecDeque<Segment>,
    /// Generation of new segments.
    generation: u32,
    tail: VecDeque<Option<Bytes>>,
    intact_batches: layout::IntactBatches,
    tail_base: Seq,
    /// Bytes in the tail.
    undrained: UndrainedBytes,
    /// Records at the front of the tail that are already assigned to a segment.
    tail_assigned: usize,
    read_cache: ReadCache,
    subjects: Subjects,
    /// Subject indexes of messages that are not in an indexed segment.
    chunks: spans::Chunks,
    /// The stream's share of the memory budget.
    share: Share,
    /// Memory of offsets and segment indexes as of the last upkeep, bytes.
    index_bytes: usize,
    /// Earliest time to retry a failed write of the subject index, nanoseconds.
    subjects_retry_ns: i64,
    state: State,
    limits: Limits,
    ttl: BTreeSet<(i64, Seq)>,
    /// Pages of sequences with messages that have, or had, their own TTL.
    ttl_pages: BTreeSet<u64>,
    /// Cursor for the age limit: live messages before it never expire.
    age_cursor: Seq,
    /// Damaged messages and their sizes; reads may find more.
    lost: Mutex<BTreeMap<Seq, u64>>,
    /// Damaged messages up to this sequence may be missing from the subject index.
    unindexed_through: Seq,
    /// Whether damaged messages of unknown size and subject were removed, so that totals may be wrong.
    is_miscounted: bool,
    /// Last entry to be replayed from the journal.
    replay_end: LogIndex,
    jobs: drain::Jobs,
    stubs: stubs::Stubs,
    offload: upkeep::offload::Offload,
    pins: snapshot::Pins,
    verify: verify::Verify,
    bytes_since_checkpoint: u64,
    dirty_since_ns: Option<i64>,
    last_append_ns: i64,
    applied: LogIndex,
    /// Last entry covered by a durable checkpoint.
    checkpointed: LogIndex,
    /// The raft log if the stream is a replica. It then decides when journal entries are released; otherwise
    /// checkpoints do.
    member: Option<Arc<member::Log>>,
}

impl StreamLog {
    /// Makes the stream a replica with this log.
    pub(crate) fn attach_raft_log(&mut self, log: Arc<member::Log>) {
        log.add_erased(self.checkpointed, &self.jobs.to_scrub());
        self.member = Some(log);
    }

    /// Records that the subject index may lack all messages that are known to be damaged.
    fn mark_unindexed(&mut self) {
        self.unindexed_through = self
            .lost
            .get_mut()
            .keys()
            .next_back()
            .copied()
            .unwrap_or_default();
    }

    /// Size of a message as nats-server counts it.
    fn accounted(&self, record: RecordView<'_>) -> u64 {
        record.accounted(self.accounted_as)
    }

    fn last(&self) -> Seq {
        self.state.last_seq
    }

    /// Index of `seq` in the tail.
    fn tail_slot(&self, seq: Seq) -> Option<usize> {
        usize::try_from(seq.0.checked_sub(self.tail_base.0)?)
            .ok()
            .filter(|n| *n < self.tail.len())
    }

    /// Index of the segment that covers `seq`.
    fn segment_of(&self, seq: Seq) -> Option<usize> {
        let n = self.segments.partition_point(|s| s.end() <= seq);
        self.segments.get(n).filter(|s| s.base <= seq).map(|_| n)
    }
}

/// Size of a message as nats-server counts it, which depends on the storage.
#[must_use]
pub fn accounted(storage: Storage, subject: usize, headers: usize, payload: usize) -> u64 {
    let size = match storage {
        Storage::File => 30 + subject + if headers > 0 { 4 + headers } else { 0 } + payload,
        Storage::Memory => 16 + subject + headers + payload,
    };
    size as u64
}

impl MsgStore for StreamLog {
    fn append(&mut self, entry: &Committed, removed: &mut dyn Removed) {
        self.apply_append(entry, removed);
    }

    fn remove(&mut self, seq: Seq, erase: bool, removed: &mut dyn Removed) -> bool {
        self.apply_remove(seq, erase, removed)
    }

    fn purge(&mut self, purge: &Purge, removed: &mut dyn Removed) -> u64 {
        self.apply_purge(purge, removed)
    }

    fn skip_to(&mut self, last: Seq, ts_ns: i64) {
        self.apply_skip(last, ts_ns);
    }

    fn truncate(&mut self, last: Seq) {
        self.apply_truncate(last);
    }

    fn set_limits(&mut self, limits: Limits, removed: &mut dyn Removed) {
        self.apply_limits(limits, removed);
    }

    fn set_compression(&mut self, on: bool) {
        let changed = std::mem::replace(&mut self.compress, on) != on;
        if changed && self.storage == Storage::File {
            self.seal_last();
            self.update_linking();
        }
    }

    fn set_unread(&mut self, is_unread: bool) {
        self.jobs.is_unread = is_unread;
    }

    fn state(&self) -> State {
        let mut state = self.state;
        state.num_subjects = self.subjects.len() as u64;
        let lost = self.lost.lock();
        state.lost_msgs = lost.len() as u64;
        state.lost_bytes = lost.values().sum();
        drop(lost);
        if state.msgs == 0 {
            state.first_ts_ns = 0;
        }
        state.num_deleted = (state.last_seq.0 + 1)
            .saturating_sub(state.first_seq.0)
            .saturating_sub(state.msgs);
        state
    }

    fn load(&self, seq: Seq) -> Result<Message, LoadError> {
        self.read(seq).and_then(cold::local)
    }

    fn meta(&self, seq: Seq) -> Result<Meta, LoadError> {
        self.read(seq).map(Meta)
    }

    fn next_meta(&self, filter: &FilterSet, from: Seq) -> Option<Meta> {
        self.find_next(filter, from)
            .inspect(|message| self.record_read(message.view()))
            .map(Meta)
    }

    fn scan_meta(&self, filter: &FilterSet, from: Seq, each: &mut dyn FnMut(MetaRef<'_>) -> ControlFlow<()>) {
        self.scan_stored(filter, from, &mut |message| each(MetaRef(message.record())));
    }

    fn try_load(&self, seq: Seq) -> Result<Result<Message, LoadError>, Cold> {
        self.load_or_wait(seq)
    }

    fn try_body(&self, meta: &Meta) -> Result<Option<Message>, Cold> {
        if meta.0.is_stub() {
            self.read_cold(meta.0.view())
        } else {
            Ok(Some(meta.0.clone()))
        }
    }

    fn try_next(&self, filter: &FilterSet, from: Seq) -> Result<Option<Message>, Cold> {
        self.next_or_wait(filter, from)
    }

    fn try_scan(
        &self,
        filter: &FilterSet,
        from: Seq,
        each: &mut dyn FnMut(MessageRef<'_>) -> ControlFlow<()>,
    ) -> Result<(), Cold> {
        self.scan_or_wait(filter, from, each)
    }

    fn prefetch(&self, seqs: &[Seq]) {
        if let Some(source) = &self.stubs.source {
            source.prefetch(&seqs[..seqs.partition_point(|seq| *seq < self.first_local())]);
        }
    }

    fn set_cold_source(&mut self, source: Option<Arc<dyn ColdSource>>) {
        self.stubs.abandoned.take_if(|_| source.is_some());
        self.stubs.source = source;
    }

    fn offload(&mut self, before: Seq) {
        self.offload_before(before);
    }

    fn first_local(&self) -> Seq {
        self.find_first_local()
    }

    fn next_stub(&self, from: Seq) -> Option<Seq> {
        self.find_stub(from)
    }

    fn local_bytes(&self) -> u64 {
        self.state.bytes.saturating_sub(self.stubs.bytes)
    }

    fn start_of_newest(&self, bytes: u64) -> Seq {
        self.find_start_of_newest(bytes)
    }

    fn abandon_stubs(&mut self) {
        self.abandon();
    }

    fn last_matching(&self, filter: &FilterSet, up_to: Seq) -> Option<Seq> {
        self.find_last(filter, up_to)
    }

    fn last_passing(&mut self, filter: &FilterSet, up_to: Seq) -> Option<Seq> {
        self.last_by_subjects(filter, up_to)
    }

    fn last_for(&mut self, subject: &[u8]) -> Option<Seq> {
        self.last_of_subject(subject)
    }

    fn subject_state(&self, subject: &[u8]) -> Option<SubjectState> {
        self.subject(subject)
    }

    fn first_for(&self, subject: &[u8]) -> Option<Seq> {
        self.first_of_subject(subject)
    }

    fn multi_last(&mut self, filter: &FilterSet, up_to: Seq, max: usize) -> Result<Vec<Seq>, TooMany> {
        self.last_of_each(filter, up_to, max)
    }

    fn num_pending(&mut self, filter: &FilterSet, from: Seq, last_per_subject: bool) -> PendingCount {
        self.count_pending(filter, from, last_per_subject)
    }

    fn subjects(&mut self, filter: &Filter, each: &mut dyn FnMut(&[u8], u64) -> ControlFlow<()>) {
        self.each_subject(filter, &mut |text, state| each(text, state.count));
    }

    fn seq_at_time(&self, ts_ns: i64) -> Seq {
        self.find_time(ts_ns)
    }

    fn deleted(&self, max: usize) -> Vec<(Seq, u64)> {
        self.deleted_runs(max)
    }

    fn next_expiry_ns(&mut self) -> Option<i64> {
        self.next_due()
    }

    fn due(&mut self, now_ns: i64, cursor: &mut DueCursor, max: usize) -> Vec<Due> {
        self.find_due(now_ns, cursor, max)
    }

    fn upkeep(&mut self, now_ns: i64) -> Upkeep {
        self.run_upkeep(now_ns)
    }

    fn next_upkeep_ns(&self) -> Option<i64> {
        self.next_upkeep()
    }

    fn wake_with(&mut self, wake: Wake) {
        self.worker.wake_with(wake);
    }

    fn is_far_ahead(&self, applied: LogIndex) -> bool {
        self.is_far_ahead(applied)
    }

    fn checkpointed(&self) -> LogIndex {
        if self.jobs.truncations > 0 {
            return LogIndex(0);
        }
        self.checkpointed
    }

    fn has_obsolete_files(&self) -> bool {
        !self.jobs.garbage.is_empty()
    }

    fn is_behind(&self) -> bool {
        let bytes = self.undrained.bytes();
        let is_large = crate::segment::index::collector::are_large(self.tail.len(), bytes);
        let max_bytes = if is_large {
            LARGE_TAIL_BYTES_MAX
        } else {
            TAIL_BYTES_MAX
        };
        // Otherwise a stream that fits on its disk could fill it faster than checkpoints free it.
        let awaits_space = self.jobs.checkpoint.is_some() && self.outgrows_low_space();
        bytes > max_bytes && self.is_draining() || self.is_spilling() || awaits_space
    }

    fn checkpoint(&mut self, applied: LogIndex, owner_state: Bytes) {
        self.start_checkpoint(applied, &owner_state);
    }

    fn snapshot(&mut self, applied: LogIndex, owner_state: Bytes) -> Snapshot {
        self.take_snapshot(applied, owner_state)
    }

    fn stuck_bytes(&self) -> u64 {
        let is_stuck = self.has_failed_write() && !self.context.journal.is_out_of_space();
        if is_stuck { self.undrained.bytes() } else { 0 }
    }

    fn has_failed_write(&self) -> bool {
        let first = self.jobs.draining.front();
        first.is_some_and(drain::DrainJob::has_failed)
    }

    fn is_verified(&self) -> bool {
        !self.has_unverified()
    }

    fn verify_soon(&mut self, now_ns: i64) {
        self.request_verification(now_ns);
    }

    fn lost(&self, max: usize) -> Vec<Seq> {
        self.lost.lock().keys().take(max).copied().collect()
    }

    fn last_unindexed(&self) -> Option<Seq> {
        let lost = self
            .lost
            .lock()
            .range(..=self.unindexed_through)
            .next_back()
            .map(|(seq, _)| *seq);
        // The index gets repaired messages only after the last of them.
        lost.or_else(|| self.jobs.needs_recount.then_some(self.unindexed_through))
    }

    fn restore(&mut self, copies: &[crate::Batch]) -> bool {
        self.stage_copies(copies)
    }

    fn is_restoring(&self) -> bool {
        !self.jobs.copies.is_empty() || self.jobs.needs_recount || self.jobs.downloads > 0
    }

    fn label(&self) -> &Bytes {
        &self.label
    }

    fn set_label(&mut self, label: Bytes) {
        self.write_label(label);
        self.mark_dirty();
    }

    fn memory_bytes(&self) -> usize {
        let in_segments: u64 = match self.storage {
            Storage::File => 0,
            Storage::Memory => self.segments.iter().map(|s| s.data.end()).sum(),
        };
        let in_segments = usize::try_from(in_segments).unwrap_or(usize::MAX);
        self.subjects.memory_bytes() + self.tail_memory_bytes() + self.index_memory_bytes() + in_segments
    }

    fn has_files(&self) -> bool {
        self.worker.was_used() || !has_only_label(self.context.disk.as_ref(), &self.dir)
    }

    fn destroy(mut self: Box<Self>) {
        self.scrub_before_destruction();
        self.segments.iter().for_each(|segment| self.pins.keep(segment));
        self.context.journal.locations().set_enabled(self.group, false);
        self.context.journal.release(self.group, None);
        if self.storage == Storage::File {
            let (disk, dir) = (Arc::clone(&self.context.disk), self.dir.clone());
            let vault = self.context.pool.vault.clone();
            // A folder without files is not disowned, so it must be gone before the next `Log::save`.
            let worker = if self.worker.was_used() {
                &self.worker
            } else {
                &self.context.worker
            };
            let (context, group) = (Arc::clone(&self.context), self.group);
            let _outcome = worker.submit(move || {
                // A checkpoint that has finished meanwhile has released only its own entries, in place of all.
                context.journal.release(group, None);
                context.checkpointed.remove(group);
                if disk.remove_dir_all(&dir).is_err() {
                    // The next start removes the folder then.
                    let _ignored = Label::DISOWNED.write(disk.as_ref(), vault.as_deref(), &dir, true);
                }
            });
        }
    }
}
