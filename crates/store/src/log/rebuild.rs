//! Saves the subject index and TTLs in checkpoints, and rebuilds them from the segments when a stream is opened without
//! them.

use std::collections::VecDeque;
use std::io;

use super::StreamLog;
use super::checkpoint::Checkpoint;
use super::expiry::page_of;
use crate::codec::{In, Out};
use crate::ids::Seq;
use crate::segment::Segment;
use crate::segment::cursor::Cursor;
use crate::subjects::{Damaged, Keep, SavedSubjects, run_number};

/// Indexes saved in a checkpoint, so that opening the stream need not read all messages.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SavedIndexes {
    pub(crate) subjects: SavedSubjects,
    /// Pages of sequences that may have messages with their own TTL.
    pub(crate) mortal: Vec<u64>,
}

impl SavedIndexes {
    pub(super) fn encode(&self, out: &mut Out) {
        self.subjects.encode(out);
        out.len(self.mortal.len());
        self.mortal.iter().for_each(|page| out.u64(*page));
    }

    pub(super) fn decode(fields: &mut In<'_>) -> Option<Self> {
        let mut learnt = Self {
            subjects: SavedSubjects::decode(fields)?,
            mortal: Vec::new(),
        };
        for _ in 0..fields.count()? {
            learnt.mortal.push(fields.u64()?);
        }
        Some(learnt)
    }
}

impl StreamLog {
    /// Captures the subject index and the TTL pages for a checkpoint, and schedules obsolete runs for removal after it.
    /// `changed` is the number of bytes written since the last checkpoint.
    pub(super) fn keep_learnt(&mut self, changed: u64) -> Option<(Keep, Vec<u64>)> {
        let little = changed < self.subjects.table_bytes() as u64;
        let settle = little && !self.context.journal.is_full();
        let keep = self.subjects.keep(settle, &self.worker);
        self.jobs.garbage.extend(self.subjects.take_gone());
        self.mortal = self.mortal.split_off(&page_of(self.state.first_seq));
        Some((keep?, self.mortal.iter().copied().collect()))
    }

    /// Rebuilds the subject index, the TTLs and the list of damaged messages from the segments.
    pub(super) fn build_subjects(&mut self) {
        let segments = std::mem::take(&mut self.segments);
        let bytes = self.learn_all(&segments).unwrap_or_else(|Damaged| {
            // The index could not be read right after it was written.
            self.subjects.reset(&self.worker);
            self.subjects.stay_in_memory();
            self.learn_all(&segments).unwrap_or_default()
        });
        // The size of damaged messages is unknown, so they add nothing to the total.
        self.state.bytes = bytes;
        self.segments = segments;
    }

    fn learn_all(&mut self, segments: &VecDeque<Segment>) -> Result<u64, Damaged> {
        let mut bytes = 0;
        for segment in segments {
            bytes += self.learn(segment)?;
            segment.data.release_pages();
        }
        Ok(bytes)
    }

    fn learn(&mut self, segment: &Segment) -> Result<u64, Damaged> {
        let (mut cursor, mut bytes) = (Cursor::whole(segment), 0);
        while let Some((slot, found)) = cursor.step() {
            let seq = Seq(segment.base.0 + slot as u64);
            let Some(record) = found.map(|passing| passing.record()) else {
                self.note_lost(seq, segment, slot);
                continue;
            };
            bytes += self.accounted(record);
            self.learn_subject(record.subject(), seq)?;
            self.note_ttl(seq, record);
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
        let learnt = checkpoint.learnt.as_ref();
        for name in disk.list(&self.dir)? {
            let number = run_number(&name);
            let is_named = |number| learnt.is_some_and(|l| l.subjects.names(number));
            if number.is_some_and(|number| !is_named(number)) {
                disk.remove(&self.dir.join(name))?;
            }
        }
        Ok(())
    }
}
