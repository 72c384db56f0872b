//! Moves the subject index to disk: writes the full table as a run, and merges runs of similar size. The worker does
//! this in small steps, so that other work is not delayed.

use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use super::Damaged;
use super::merged::{Layer, Merged};
use super::rows::Rows;
use super::run::{Cursor, Run, RunFolder};
use super::write::RunWriter;

/// Number of runs of similar size that are merged.
const MERGE_RUNS: usize = 4;
/// Runs are of similar size if the larger has less than this multiple of entries.
const SIZE_RATIO: usize = 4;
/// Entries merged per step.
const MERGE_STEP: usize = 64 * 1024;

/// Why a run could not be written.
#[derive(Debug)]
pub(crate) enum SpillError {
    /// An I/O error.
    Write(io::Error),
    /// An input run is damaged.
    Damaged,
}

impl From<io::Error> for SpillError {
    fn from(error: io::Error) -> Self {
        Self::Write(error)
    }
}

impl From<Damaged> for SpillError {
    fn from(_: Damaged) -> Self {
        Self::Damaged
    }
}

/// Writes `table` as a run.
pub(super) fn write_table(folder: &RunFolder, table: &Rows) -> Result<Run, SpillError> {
    let mut writer = RunWriter::new(folder, table.len())?;
    let path = writer.path();
    let written = (|| {
        let _memory = folder.memory.reserve(table.sorting_bytes());
        for n in table.ordered_from(b"") {
            writer.push(table.text(n), &table.layer_entry(n), table.history(n))?;
        }
        writer.finish()
    })();
    written.map_err(|error| {
        let _ignored = folder.disk.remove(&path);
        SpillError::Write(error)
    })
}

/// Range of runs to merge, if any; the newest are last.
pub(super) fn to_merge(runs: &[Arc<Run>]) -> Option<Range<usize>> {
    let newest = runs.last()?.entries.max(1);
    let similar = runs
        .iter()
        .rev()
        .take_while(|r| r.entries < newest * SIZE_RATIO)
        .count();
    (similar >= MERGE_RUNS).then(|| runs.len() - similar..runs.len())
}

/// A merge in progress.
#[derive(Debug)]
pub(super) struct Merge {
    folder: RunFolder,
    merged: Merged<'static>,
    writer: Option<RunWriter>,
    path: PathBuf,
    /// Whether there are no older runs, so that removed subjects need no entry.
    is_lowest: bool,
    text: Vec<u8>,
    history: Vec<u8>,
}

impl Merge {
    /// Begins to merge `runs`, the oldest first.
    pub(super) fn new(folder: &RunFolder, runs: &[Arc<Run>], is_lowest: bool) -> Result<Self, SpillError> {
        let layers = runs
            .iter()
            .rev()
            .map(|run| Ok(Layer::Run(Cursor::new(Arc::clone(run), b"")?)))
            .collect::<Result<_, Damaged>>()?;
        let entries = runs.iter().map(|r| r.entries).sum();
        let writer = RunWriter::new(folder, entries)?;
        Ok(Self {
            folder: folder.clone(),
            merged: Merged::new(layers),
            path: writer.path(),
            writer: Some(writer),
            is_lowest,
            text: Vec::new(),
            history: Vec::new(),
        })
    }

    /// Merges one step; returns the run when it is complete.
    pub(super) fn step(&mut self) -> Result<Option<Run>, SpillError> {
        let outcome = self.copy_some();
        if outcome.is_err() {
            self.remove();
        }
        outcome
    }

    /// Aborts the merge.
    pub(super) fn abort(self) {
        self.remove();
    }

    fn remove(&self) {
        // If this fails, the file is removed when the stream is next opened.
        let _ignored = self.folder.disk.remove(&self.path);
    }

    fn copy_some(&mut self) -> Result<Option<Run>, SpillError> {
        for _ in 0..MERGE_STEP {
            let next = self.merged.next(&mut self.text, &mut self.history)?;
            let (Some(known), Some(writer)) = (next, &mut self.writer) else {
                return Ok(self.writer.take().map(RunWriter::finish).transpose()?);
            };
            if known.state.count > 0 || !self.is_lowest {
                writer.push(&self.text, &known, &self.history)?;
            }
        }
        Ok(None)
    }
}
