//! Background work of a stream's subject index: writes the frozen table, merges runs.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use super::memtable::Memtable;
use super::run::Run;
use super::spill::{self, Merge, SpillError};
use super::{RunFolder, Subjects};
use crate::worker::{Outcome, Worker};

/// Progress of a merge.
#[derive(Debug)]
enum Progress {
    Partial(Box<Merge>),
    Done(Arc<Run>),
}

type Merging = Outcome<Result<Progress, SpillError>>;

fn continue_merge(mut merge: Box<Merge>) -> Result<Progress, SpillError> {
    Ok(match merge.step()? {
        Some(run) => Progress::Done(Arc::new(run)),
        None => Progress::Partial(merge),
    })
}

/// Receives the run that the worker writes from the frozen table.
pub(super) type Written = Arc<OnceLock<Arc<Run>>>;

#[derive(Debug, Default)]
pub(super) struct Background {
    writing: Option<Outcome<Result<Arc<Run>, SpillError>>>,
    pub(super) written: Written,
    /// Range of runs being merged, and the progress.
    merging: Option<(Range<usize>, Merging)>,
    /// Obsolete files that the last checkpoint still refers to.
    pub(super) obsolete: Vec<PathBuf>,
}

impl Subjects {
    /// Whether the table can be frozen, because the previous one is written.
    pub(crate) const fn may_freeze(&self) -> bool {
        self.folder.is_some() && self.frozen.is_none()
    }

    /// Whether a frozen table is being written.
    pub(crate) const fn is_frozen(&self) -> bool {
        self.folder.is_some() && self.frozen.is_some()
    }

    /// Whether the worker is writing the frozen table and the last attempt did not fail.
    pub(crate) const fn is_being_written(&self) -> bool {
        self.is_frozen() && self.background.writing.is_some()
    }

    /// Keeps everything in memory from now on.
    pub(crate) fn stay_in_memory(&mut self) {
        self.folder = None;
    }

    /// Size of the table in memory, bytes.
    pub(crate) fn table_bytes(&self) -> usize {
        self.table.memory_bytes()
    }

    /// Freezes the table, which the worker writes to disk, and begins a new one.
    pub(crate) fn freeze(&mut self, worker: &Worker) {
        if self.frozen.is_none() {
            let table = std::mem::take(&mut self.table);
            self.frozen = Some(Arc::new(table));
            self.background.written = Written::default();
        }
        self.write_frozen(worker);
    }

    fn write_frozen(&mut self, worker: &Worker) {
        let (Some(table), Some(folder)) = (self.frozen.clone(), self.folder.clone()) else {
            return;
        };
        let written = Arc::clone(&self.background.written);
        self.background.writing = Some(worker.submit(move || {
            let run = Arc::new(spill::write_table(&folder, table.rows())?);
            Ok(Arc::clone(written.get_or_init(|| run)))
        }));
    }

    /// Installs finished work and starts the next job.
    ///
    /// # Errors
    /// When a job failed. The next call retries a failed write; damage persists until [`Self::reset`].
    pub(crate) fn collect(&mut self, worker: &Worker) -> Result<(), SpillError> {
        match self.background.writing.as_ref().map(Outcome::take) {
            Some(Some(Ok(run))) => {
                self.background.writing = None;
                self.install(run);
            }
            Some(Some(Err(error))) => {
                self.background.writing = None;
                return Err(error);
            }
            Some(None) => {}
            None => self.write_frozen(worker),
        }
        self.collect_merge(worker)
    }

    fn install(&mut self, run: Arc<Run>) {
        self.frozen = None;
        self.runs.push(run);
    }

    fn collect_merge(&mut self, worker: &Worker) -> Result<(), SpillError> {
        let Some((range, outcome)) = self.background.merging.take() else {
            self.start_merge(worker);
            return Ok(());
        };
        match outcome.take() {
            None => self.background.merging = Some((range, outcome)),
            Some(Ok(Progress::Partial(merge))) => {
                self.background.merging = Some((range, worker.submit(move || continue_merge(merge))));
            }
            Some(Ok(Progress::Done(run))) => self.replace(range, run, worker),
            Some(Err(error)) => return Err(error),
        }
        Ok(())
    }

    fn start_merge(&mut self, worker: &Worker) {
        let (Some(range), Some(folder)) = (spill::to_merge(&self.runs), self.folder.clone()) else {
            return;
        };
        let runs = self.runs[range.clone()].to_vec();
        let is_lowest = range.start == 0;
        let outcome = worker.submit(move || {
            let merge = Merge::new(&folder, &runs, is_lowest)?;
            continue_merge(Box::new(merge))
        });
        self.background.merging = Some((range, outcome));
    }

    /// Replaces the runs in `range` by `run`.
    fn replace(&mut self, range: Range<usize>, run: Arc<Run>, worker: &Worker) {
        let obsolete: Vec<_> = self.runs.splice(range, [run]).collect();
        self.retire_runs(&obsolete, worker);
    }

    /// Removes the files of `runs`. Those that a checkpoint refers to are removed only after the next checkpoint.
    fn retire_runs(&mut self, runs: &[Arc<Run>], worker: &Worker) {
        let is_named = |run: &&Arc<Run>| run.in_checkpoint.load(Ordering::Relaxed);
        let (named, others): (Vec<_>, Vec<_>) = runs.iter().partition(is_named);
        self.background
            .obsolete
            .extend(named.iter().map(|run| run.path().to_owned()));
        let paths: Vec<PathBuf> = others.iter().map(|run| run.path().to_owned()).collect();
        let Some(RunFolder { disk, .. }) = self.folder.clone().filter(|_| !paths.is_empty()) else {
            return;
        };
        let _outcome = worker.submit(move || {
            for path in paths {
                // If this fails, the file is removed when the stream is next opened.
                let _ignored = disk.remove(&path);
            }
        });
    }

    /// Takes the files to remove once the next checkpoint is durable.
    pub(crate) fn take_obsolete(&mut self) -> Vec<PathBuf> {
        std::mem::take(&mut self.background.obsolete)
    }

    /// Whether background work is running.
    pub(crate) const fn is_busy(&self) -> bool {
        self.is_frozen() || self.background.merging.is_some()
    }

    /// Queues the removal of the output of unfinished jobs.
    fn abandon(&mut self, worker: &Worker) {
        let Background { writing, merging, .. } = std::mem::take(&mut self.background);
        let Some(RunFolder { disk, .. }) = self.folder.clone() else {
            return;
        };
        let copies = Arc::clone(&self.copies);
        // Jobs run in order, so this runs after any checkpoint that refers to the output.
        let _outcome = worker.submit(move || {
            let written = writing.and_then(|w| w.take()).and_then(Result::ok);
            let merged = match merging.and_then(|(_, m)| m.take()) {
                Some(Ok(Progress::Done(run))) => Some(run),
                Some(Ok(Progress::Partial(merge))) => {
                    merge.abort();
                    None
                }
                _ => None,
            };
            for run in written.into_iter().chain(merged) {
                if run.in_checkpoint.load(Ordering::Relaxed) {
                    copies.lock().push(run.path().to_owned());
                } else {
                    // If this fails, the file is removed when the stream is next opened.
                    let _ignored = disk.remove(run.path());
                }
            }
        });
    }

    /// Empties the index. The caller rebuilds it from the messages, if there are any.
    pub(crate) fn reset(&mut self, worker: &Worker) {
        let runs = std::mem::take(&mut self.runs);
        self.retire_runs(&runs, worker);
        self.frozen = None;
        let obsolete = self.take_obsolete();
        self.abandon(worker);
        self.background.obsolete = obsolete;
        self.table = Memtable::default();
        self.live = 0;
        self.has_histories = self.keeps_histories;
    }
}
