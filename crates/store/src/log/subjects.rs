//! The stream's use of its subject index. Answers stay exact even if index files are damaged: lookups fall back to
//! scanning messages, and the index is rebuilt from them.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use natterjack_subject::{Filter, FilterSet};

use super::{Storage, StreamLog};
use crate::ids::Seq;
use crate::segment::Segment;
use crate::segment::index::postings::is_prefix;
use crate::store::Context;
use crate::subjects::{Damaged, RunFolder, SpillError, SubjectState, Subjects};

/// Delay before a failed write is retried, nanoseconds.
const RETRY_NS: i64 = 1_000_000_000;
/// Messages between checks for the worker's results while the index is rebuilt.
const COLLECT_INTERVAL: u64 = 4096;

/// Memory of a TTL or a lost message, bytes: two numbers in a tree whose nodes are half full.
const TREE_ENTRY_BYTES: usize = 32;

/// Returns an empty subject index. For a file stream, it spills to the stream's folder when it needs too much memory.
pub(super) fn empty_subject_index(context: &Context, dir: &Path, storage: Storage) -> Subjects {
    let folder = || {
        let (memory, vault) = (Arc::clone(&context.memory), context.pool.vault.clone());
        RunFolder::new(&context.disk, dir, memory, vault)
    };
    Subjects::new((storage == Storage::File).then(folder))
}

impl StreamLog {
    /// State of `subject`, if it has live messages.
    pub(super) fn subject(&self, subject: &[u8]) -> Option<SubjectState> {
        self.subjects
            .get(subject)
            .unwrap_or_else(|Damaged| self.scan_subject_state(subject))
    }

    /// Finds the state of `subject` by scanning messages.
    fn scan_subject_state(&self, subject: &[u8]) -> Option<SubjectState> {
        let filter = FilterSet::new(vec![Filter::parse(subject).ok()?]);
        let first = self.find_next(&filter, self.state.first_seq)?.seq();
        Some(SubjectState {
            count: self.count_from(&filter, first),
            last: self.find_last(&filter, self.last())?,
            last_stale: false,
            first_bound: first,
        })
    }

    /// Adds the new message `seq` to the index. Returns the subject's previous state.
    pub(super) fn add_to_subject(&mut self, subject: &[u8], seq: Seq) -> Option<SubjectState> {
        self.subjects.add(subject, seq).unwrap_or_else(|Damaged| {
            self.rebuild_subject_index();
            self.subjects.add(subject, seq).unwrap_or_else(|Damaged| {
                self.subjects.stay_in_memory();
                self.rebuild_subject_index();
                self.subjects.add(subject, seq).unwrap_or_default()
            })
        })
    }

    /// Removes the ascending `seqs` from the index, after they were deleted from the stream.
    pub(super) fn remove_from_subject(&mut self, subject: &[u8], seqs: impl IntoIterator<Item = Seq>) {
        if self.subjects.remove(subject, seqs).is_err() {
            self.rebuild_subject_index();
        }
    }

    /// Records the last message of `subject`, which a search found.
    pub(super) fn set_last_of_subject(&mut self, subject: &[u8], last: Seq) {
        if self.subjects.set_last(subject, last).is_err() {
            self.rebuild_subject_index();
        }
    }

    /// Records messages of `subject` that a search found: the oldest, or with `is_all` all of them.
    pub(super) fn remember_history(&mut self, subject: &[u8], seqs: &[Seq], is_all: bool) {
        if self.subjects.set_history(subject, seqs, is_all).is_err() {
            self.rebuild_subject_index();
        }
    }

    /// Calls `each` for every subject that matches `filter`, in order.
    pub(super) fn each_subject(
        &mut self,
        filter: &Filter,
        each: &mut dyn FnMut(&[u8], SubjectState) -> ControlFlow<()>,
    ) {
        self.each_subject_after(filter, b"", each);
    }

    /// Calls `each` for every subject after `after` that matches `filter`, in order.
    pub(super) fn each_subject_after(
        &mut self,
        filter: &Filter,
        after: &[u8],
        each: &mut dyn FnMut(&[u8], SubjectState) -> ControlFlow<()>,
    ) {
        let mut last_visited = after.to_vec();
        let outcome = self.subjects.for_each(filter, after, &mut |text, state| {
            last_visited.clear();
            last_visited.extend_from_slice(text);
            each(text, state)
        });
        if outcome.is_err() {
            self.rebuild_subject_index();
            let _in_memory = self.subjects.for_each(filter, &last_visited, each);
        }
    }

    /// Number of messages on subjects that match `filter`.
    pub(super) fn count_of_subjects(&mut self, filter: &Filter) -> u64 {
        if let Some(count) = self.count_from_index(filter) {
            return count;
        }
        let mut total = 0;
        self.each_subject(filter, &mut |_, state| {
            total += state.count;
            ControlFlow::Continue(())
        });
        total
    }

    /// Returns the number of messages that match `filter`, if the index can tell without visiting every subject.
    pub(super) fn count_from_index(&mut self, filter: &Filter) -> Option<u64> {
        if filter.is_literal() {
            let state = self.subjects.get(filter.as_bytes()).ok()?;
            return Some(state.map_or(0, |state| state.count));
        }
        if !is_prefix(filter) {
            return None;
        }
        self.subjects.count_prefix(filter.literal_prefix()).ok()
    }

    /// Reports that the subject index is corrupt, and rebuilds it.
    pub(super) fn rebuild_subject_index(&mut self) {
        self.context.damage.warn(format!(
            "group {}: the subject index is corrupt and is being rebuilt",
            self.group
        ));
        self.recount_subjects();
    }

    /// Rebuilds the subject index from all messages. Slow, and only needed after damage.
    pub(super) fn recount_subjects(&mut self) {
        self.subjects.reset(&self.worker);
        if self.index_messages().is_err() {
            // The index could not be read right after it was written.
            self.subjects.reset(&self.worker);
            self.subjects.stay_in_memory();
            let _in_memory = self.index_messages();
        }
        self.mark_unindexed();
        self.mark_dirty();
    }

    fn index_messages(&mut self) -> Result<(), Damaged> {
        let all = FilterSet::all();
        let mut from = self.state.first_seq;
        while let Some(message) = self.find_next(&all, from) {
            self.index_subject(message.subject(), message.seq())?;
            from = message.seq().next();
        }
        Ok(())
    }

    /// Size of messages that are not in segments yet, bytes.
    pub(super) fn tail_memory_bytes(&self) -> usize {
        let slots = self.tail.capacity() * size_of::<Option<Bytes>>();
        slots + usize::try_from(self.undrained.bytes()).unwrap_or(usize::MAX / 2)
    }

    /// Memory of offsets, segment indexes and expiry times, bytes.
    pub(super) fn index_memory_bytes(&self) -> usize {
        let segments: usize = self.segments.iter().map(Segment::memory_bytes).sum();
        let timed = self.ttl.len() * TREE_ENTRY_BYTES + self.ttl_pages.len() * size_of::<u64>();
        segments + timed + self.chunks.memory_bytes() + self.lost.lock().len() * TREE_ENTRY_BYTES
    }

    /// Updates the stream's share of the memory budget: subject index and tail. Returns whether the subject table
    /// should be written to disk.
    pub(super) fn update_memory_share(&mut self) -> bool {
        if self.storage == Storage::Memory {
            return false;
        }
        let others = self.subjects.other_bytes() + self.tail_memory_bytes() + self.index_bytes;
        self.share.set(self.subjects.table_bytes(), others)
    }

    /// Recounts the memory of offsets and segment indexes. It changes slowly, and there may be thousands of segments.
    pub(super) fn update_index_memory(&mut self) {
        self.index_bytes = self.index_memory_bytes();
    }

    /// Whether the subject table is full while the previous one is still being written. Then the stream is overloaded.
    pub(super) fn is_spilling(&self) -> bool {
        self.subjects.is_being_written() && self.share.should_spill(self.subjects.table_bytes())
    }

    /// Starts writing the subject table to disk if it needs too much memory.
    pub(super) fn spill_subjects(&mut self) {
        let should_spill = self.update_memory_share();
        if should_spill && self.subjects.may_freeze() && !self.context.journal.is_full() {
            self.subjects.freeze(&self.worker);
        }
    }

    /// Installs written runs of subjects, and starts the next write.
    pub(super) fn maintain_subject_index(&mut self, now_ns: i64) {
        self.evict_chunk_indexes();
        self.update_index_memory();
        self.spill_subjects();
        if now_ns < self.subjects_retry_ns || self.context.journal.is_full() {
            return;
        }
        let outcome = self.subjects.collect(&self.worker);
        // The installed table has another size.
        self.update_memory_share();
        self.jobs.garbage.extend(self.subjects.take_obsolete());
        match outcome {
            Ok(()) => {}
            Err(SpillError::Damaged) => self.rebuild_subject_index(),
            Err(SpillError::Write(error)) => {
                // Everything is still in memory.
                self.subjects_retry_ns = now_ns.saturating_add(RETRY_NS);
                self.warn_spill_failed(&error);
            }
        }
    }

    /// Indexes message `seq` during a rebuild. The worker writes and merges runs meanwhile, and at most two tables are
    /// in memory.
    pub(super) fn index_subject(&mut self, subject: &[u8], seq: Seq) -> Result<(), Damaged> {
        self.subjects.add(subject, seq)?;
        let should_spill = self.update_memory_share();
        if !should_spill && !seq.0.is_multiple_of(COLLECT_INTERVAL) {
            return Ok(());
        }
        match self.spill_and_wait(should_spill) {
            Ok(()) => {}
            Err(SpillError::Damaged) => return Err(Damaged),
            Err(SpillError::Write(error)) => {
                self.subjects.stay_in_memory();
                self.warn_spill_failed(&error);
            }
        }
        Ok(())
    }

    /// Keeps the subject table small during a removal of many messages, in which no upkeep runs. Returns `false` if the
    /// table cannot be written now.
    pub(super) fn spill_during_removal(&mut self) -> bool {
        if !self.update_memory_share() {
            return true;
        }
        if self.context.journal.is_full() {
            return false;
        }
        let outcome = self.spill_and_wait(true);
        match &outcome {
            Ok(()) => {}
            Err(SpillError::Damaged) => self.rebuild_subject_index(),
            Err(SpillError::Write(error)) => self.warn_spill_failed(error),
        }
        outcome.is_ok()
    }

    /// Installs the worker's results. With `should_spill`, waits until the previous table is written, and starts on the
    /// current one.
    fn spill_and_wait(&mut self, should_spill: bool) -> Result<(), SpillError> {
        self.subjects.collect(&self.worker)?;
        while should_spill && self.subjects.is_frozen() {
            self.worker.drain();
            self.subjects.collect(&self.worker)?;
        }
        if should_spill && self.subjects.may_freeze() {
            self.subjects.freeze(&self.worker);
        }
        Ok(())
    }

    fn warn_spill_failed(&self, error: &std::io::Error) {
        self.context.damage.warn(format!(
            "group {}: writing the subject index failed: {error}",
            self.group
        ));
    }
}
