//! Repairs segment indexes: rebuilds those of sealed segments in the background, one at a time. An index needs this
//! after an interrupted seal, if an earlier version wrote it, or if its mapping became unreadable. Meanwhile the
//! segment is read through offsets in memory, found by scanning its records. The new index replaces the file
//! atomically, so a crash only repeats the work. An index file that fails its checksum is kept for inspection.

use std::sync::Arc;

use crate::log::StreamLog;
use crate::log::checkpoint::{Checkpoint, SegmentEntry};
use crate::segment::{HOLE, Offsets, RECORDS_AT, Segment, index, map, write};

impl StreamLog {
    /// Queues the segments that need an index.
    pub(crate) fn queue_unindexed(&mut self, checkpoint: &Checkpoint) {
        let both = self.segments.iter().zip(&checkpoint.segments);
        let lacking = both.filter(|(segment, entry)| self.lacks_index(segment, entry));
        self.jobs.unindexed = lacking.map(|(s, _)| s.id()).collect();
    }

    fn lacks_index(&self, segment: &Segment, entry: &SegmentEntry) -> bool {
        // A truncated segment gets no index, which would hide that the missing records ever existed.
        let is_complete = segment.data.end() >= entry.len && entry.len > RECORDS_AT;
        if !entry.sealed || segment.index.is_some() || segment.live() == 0 || !is_complete {
            return false;
        }
        let [_, path] = segment.paths(&self.dir);
        let Ok(file) = self.context.disk.open_existing(&path) else {
            return true;
        };
        let content = file
            .len()
            .and_then(|len| file.map(usize::try_from(len).unwrap_or(0)));
        let vault = self.context.pool.vault.as_deref();
        content.is_ok_and(|content| index::is_outdated(vault, &path, &content))
    }

    /// Reports segments whose files can no longer be read completely, and drops unreadable indexes, which are rebuilt.
    pub(super) fn check_mapping_faults(&mut self) {
        let faults = map::faults();
        if std::mem::replace(&mut self.jobs.faults, faults) == faults {
            return;
        }
        for segment in &mut self.segments {
            let [data, index] = segment.paths(&self.dir);
            let damage = &self.context.damage;
            if segment.data.has_faults() {
                let text = "a part of the file cannot be read; its messages are damaged";
                damage.report_once(format!("{}: {text}", data.display()));
            }
            if segment.index.as_ref().is_some_and(|index| index.has_faults()) {
                let text = "a part of the file cannot be read; it is being rebuilt from the records";
                damage.report_once(format!("{}: {text}", index.display()));
                let mut offsets = write::scan(&segment.data, segment.base, segment.len);
                offsets.resize(segment.slots, HOLE);
                segment.offsets = Offsets::Ram(Arc::new(offsets));
                segment.index = None;
                self.jobs.unindexed.push(segment.id());
            }
        }
    }

    /// Queues the rebuild of one missing index, unless the worker is sealing a segment.
    pub(super) fn index_one(&mut self) {
        if !self.jobs.sealing.is_empty() {
            return;
        }
        while let Some(id) = self.jobs.unindexed.pop() {
            let wanted = |s: &Segment| s.id() == id && s.index.is_none() && s.live() > 0;
            if let Some(n) = self.segments.iter().position(wanted) {
                let rewriting = self.jobs.rewriting.as_ref();
                if rewriting.is_none_or(|r| r.old.base != id.base) {
                    self.submit_seal(n);
                }
                return;
            }
        }
    }
}
