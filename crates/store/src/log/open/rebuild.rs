//! Saves the subject index and TTLs in checkpoints, and rebuilds them from the segments when a stream is opened without
//! them.

use std::collections::VecDeque;
use std::io;

use crate::codec::{Decoder, Encoder};
use crate::ids::Seq;
use crate::log::StreamLog;
use crate::log::checkpoint::Checkpoint;
use crate::log::expiry::page_of;
use crate::segment::Segment;
use crate::segment::cursor::Cursor;
use crate::subjects::{Damaged, SavedSubjects, SubjectsCapture, run_number};

/// Indexes saved in a checkpoint, so that opening the stream need not read all messages.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SavedIndexes {
    pub(crate) subjects: SavedSubjects,
    /// Pages of sequences that may have messages with their own TTL.
    pub(crate) ttl_pages: Vec<u64>,
}

impl SavedIndexes {
    pub(crate) fn encode(&self, out: &mut Encoder) {
        self.subjects.encode(out);
        out.len(self.ttl_pages.len());
        self.ttl_pages.iter().for_each(|page| out.u64(*page));
    }

    pub(crate) fn decode(fields: &mut Decoder<'_>) -> Option<Self> {
        let mut indexes = Self {
            subjects: SavedSubjects::decode(fields)?,
            ttl_pages: Vec::new(),
        };
        for _ in 0..fields.count()? {
            indexes.ttl_pages.push(fields.u64()?);
        }
        Some(indexes)
    }
}

impl StreamLog {
    /// Captures the subject index and the TTL pages for a checkpoint, and schedules obsolete runs for removal after it.
    /// `changed` is the number of bytes written since the last checkpoint.
    pub(crate) fn capture_indexes(&mut self, changed: u64) -> Option<(SubjectsCapture, Vec<u64>)> {
        let has_few_changes = changed < self.subjects.table_bytes() as u64;
        let spill = has_few_changes && !self.context.journal.is_full();
        let capture = self.subjects.capture(spill, &self.worker);
        self.jobs.garbage.extend(self.subjects.take_obsolete());
        self.ttl_pages = self.ttl_pages.split_off(&page_of(self.state.first_seq));
        Some((capture?, self.ttl_pages.iter().copied().collect()))
    }

    /// Rebuilds the subject index, the TTLs and the list of damaged messages from the segments.
    pub(super) fn build_subjects(&mut self) {
        let segments = std::mem::take(&mut self.segments);
        let bytes = self.index_segments(&segments).unwrap_or_else(|Damaged| {
            // The index could not be read right after it was written.
            self.subjects.reset(&self.worker);
            self.subjects.stay_in_memory();
            self.index_segments(&segments).unwrap_or_default()
        });
        // The size of damaged messages is unknown, so they add nothing to the total.
        self.state.bytes = bytes;
        self.segments = segments;
        if !self.stubs.seqs.is_empty() {
            self.recount_stubs();
        }
        self.mark_unindexed();
    }

    fn index_segments(&mut self, segments: &VecDeque<Segment>) -> Result<u64, Damaged> {
        let mut bytes = 0;
        for segment in segments {
            bytes += self.index_segment(segment)?;
            segment.data.release_pages();
        }
        Ok(bytes)
    }

    fn index_segment(&mut self, segment: &Segment) -> Result<u64, Damaged> {
        let (mut cursor, mut bytes) = (Cursor::all(segment), 0);
        while let Some((slot, found)) = cursor.step() {
            let seq = Seq(segment.base.0 + slot as u64);
            let Some(record) = found.map(|msg| msg.record()) else {
                self.mark_lost(seq, segment, slot);
                continue;
            };
            bytes += self.accounted(record);
            if record.is_stub() && self.stubs.seqs.is_empty() {
                // No checkpoint lists the stubs. This one makes the recount find them all.
                self.stubs.seqs.push(seq..seq.next());
            }
            self.index_subject(record.subject(), seq)?;
            self.track_ttl(seq, record);
        }
        Ok(bytes)
    }

    /// Numbers of the subject runs in the stream's folder.
    pub(super) fn run_numbers(&self) -> io::Result<Vec<u64>> {
        let names = self.context.disk.list(&self.dir)?;
        Ok(names.iter().filter_map(|n| run_number(n)).collect())
    }

    /// Removes the runs that `checkpoint` does not refer to.
    pub(super) fn remove_runs(&self, checkpoint: &Checkpoint) -> io::Result<()> {
        let disk = self.context.disk.as_ref();
        let indexes = checkpoint.indexes.as_ref();
        for name in disk.list(&self.dir)? {
            let number = run_number(&name);
            let is_named = |number| indexes.is_some_and(|l| l.subjects.names(number));
            if number.is_some_and(|number| !is_named(number)) {
                disk.remove(&self.dir.join(name))?;
            }
        }
        Ok(())
    }
}
