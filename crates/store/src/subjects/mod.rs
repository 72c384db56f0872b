//! The subject index of a stream: for each subject the number of messages and the last sequence, and with a per-subject
//! limit all its sequences.
//!
//! It is a log-structured merge tree. The newest layer is a memtable. When the memtable of a file stream is full it is
//! frozen, and the worker writes it to disk as an immutable sorted run, and merges runs. Entries in newer layers
//! override older ones. A checkpoint lists the runs and includes the memtable, so that a stream is opened without
//! reading its messages. After damage the index is rebuilt from the messages.

mod background;
mod block;
mod bloom;
mod cache;
mod checkpoint;
mod footer;
mod history;
mod listing;
mod memtable;
mod merged;
mod rows;
mod run;
mod spill;
#[cfg(test)]
mod tests;
mod texts;
mod write;

use std::hash::BuildHasher;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::ids::Seq;
use background::Background;
use block::LayerEntry;
pub(crate) use cache::BlockCache;
pub(crate) use checkpoint::{SavedSubjects, SubjectsCapture};
use memtable::Memtable;
use run::Run;
pub(crate) use run::{RunFolder, run_number};
pub(crate) use spill::SpillError;

type Hasher = foldhash::fast::RandomState;

/// State of one subject.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SubjectState {
    /// Live messages.
    pub count: u64,
    /// The last live message; exact unless `last_stale`.
    pub last: Seq,
    /// Whether `last` was removed, so that the true last message is before it.
    pub last_stale: bool,
    /// Lower bound of the first live message.
    pub first_bound: Seq,
}

/// Result of looking a subject up.
#[derive(Debug, Clone, Copy)]
struct Lookup {
    hash: u64,
    /// The subject's row in the memtable.
    entry: Option<u32>,
    /// The subject's state, if it has live messages.
    before: Option<SubjectState>,
}

/// A run is damaged, so the messages must be scanned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Damaged;

/// The subject index of a stream.
#[derive(Debug)]
pub(crate) struct Subjects {
    /// The newest layer.
    table: Memtable,
    /// The frozen table, which is being written to disk.
    frozen: Option<Arc<Memtable>>,
    /// The layers on disk, the oldest first.
    runs: Vec<Arc<Run>>,
    /// Subjects with live messages.
    live: usize,
    /// Shared by all tables, since hashes are passed between them.
    hasher: Hasher,
    /// Whether histories are kept, and whether they include all existing messages.
    keeps_histories: bool,
    has_histories: bool,
    /// Buffer for the history being changed.
    scratch: Vec<u8>,
    /// Folder for runs; without one, everything stays in memory.
    folder: Option<RunFolder>,
    background: Background,
    /// Files with copies of the table, made for checkpoints.
    copies: Arc<Mutex<Vec<PathBuf>>>,
}

impl Subjects {
    /// An empty index. A full table is written to `folder`, if there is one.
    pub(crate) fn new(folder: Option<RunFolder>) -> Self {
        Self {
            table: Memtable::default(),
            frozen: None,
            runs: Vec::new(),
            live: 0,
            hasher: Hasher::default(),
            keeps_histories: false,
            has_histories: false,
            scratch: Vec::new(),
            folder,
            background: Background::default(),
            copies: Arc::default(),
        }
    }

    pub(crate) const fn len(&self) -> usize {
        self.live
    }

    /// Finds the subject's state in the layers below the table, and its history.
    fn lookup_below(
        &self,
        subject: &[u8],
        hash: u64,
        history: &mut Vec<u8>,
    ) -> Result<Option<SubjectState>, Damaged> {
        if let Some(frozen) = &self.frozen
            && let Some(n) = frozen.find(subject, hash)
        {
            history.extend_from_slice(frozen.history(n));
            return Ok(live(frozen.layer_entry(n)));
        }
        if self.runs.is_empty() {
            return Ok(None);
        }
        let fingerprint = bloom::fingerprint_of(subject);
        for run in self.runs.iter().rev() {
            if let Some(known) = run.get(subject, fingerprint, history)? {
                return Ok(live(known));
            }
        }
        Ok(None)
    }

    /// Finds `subject` in all layers, and writes its history to `history`.
    fn lookup(&self, subject: &[u8], history: &mut Vec<u8>) -> Result<Lookup, Damaged> {
        history.clear();
        let hash = self.hasher.hash_one(subject);
        let entry = self.table.find(subject, hash);
        let before = match entry {
            Some(n) => {
                history.extend_from_slice(self.table.history(n));
                live(self.table.layer_entry(n))
            }
            None => self.lookup_below(subject, hash, history)?,
        };
        Ok(Lookup { hash, entry, before })
    }

    /// Sets the state and history of `subject` in the table.
    fn put(&mut self, subject: &[u8], found: Lookup, state: SubjectState, history: &[u8]) {
        let n = match found.entry {
            Some(n) => {
                self.table.set(n, state);
                n
            }
            None => {
                let below = found.before.map_or(0, |before| before.count);
                self.table.insert(subject, found.hash, state, below)
            }
        };
        self.table.set_history(n, history);
    }

    /// State of `subject`, if it has live messages.
    pub(crate) fn get(&self, subject: &[u8]) -> Result<Option<SubjectState>, Damaged> {
        natterjack_subject::effort::spend(1);
        let hash = self.hasher.hash_one(subject);
        match self.table.find(subject, hash) {
            Some(n) => Ok(live(self.table.layer_entry(n))),
            None => self.lookup_below(subject, hash, &mut Vec::new()),
        }
    }

    /// Adds a new last message of `subject`. Returns the subject's previous state.
    pub(crate) fn add(&mut self, subject: &[u8], seq: Seq) -> Result<Option<SubjectState>, Damaged> {
        natterjack_subject::effort::spend(1);
        let mut history = std::mem::take(&mut self.scratch);
        let found = self.lookup(subject, &mut history)?;
        let before = found.before;
        let mut state = before.unwrap_or(SubjectState {
            count: 0,
            last: seq,
            last_stale: false,
            first_bound: seq,
        });
        self.history_add(&mut history, state.count, seq);
        state.count += 1;
        // A removed last message may have a higher sequence after a truncation.
        state.last = if state.last_stale {
            seq
        } else {
            state.last.max(seq)
        };
        state.last_stale = false;
        self.put(subject, found, state, &history);
        self.live += usize::from(before.is_none());
        self.scratch = history;
        Ok(before)
    }

    /// Counts the removal of the ascending messages `seqs` of `subject`.
    pub(crate) fn remove(
        &mut self,
        subject: &[u8],
        seqs: impl IntoIterator<Item = Seq>,
    ) -> Result<(), Damaged> {
        let mut history = std::mem::take(&mut self.scratch);
        let found = self.lookup(subject, &mut history)?;
        let Some(mut state) = found.before else {
            return Ok(());
        };
        for seq in seqs {
            state.count = state.count.checked_sub(1).ok_or(Damaged)?;
            state.last_stale |= state.last == seq;
            if state.first_bound == seq {
                state.first_bound = seq.next();
            }
            if !history.is_empty() {
                self.history_remove(&mut history, seq, &mut state);
            }
        }
        self.live -= usize::from(state.count == 0);
        match found.entry {
            Some(n) if state.count == 0 && self.table.layer_entry(n).below == 0 => {
                self.table.remove(n, found.hash)
            }
            _ => self.put(subject, found, state, &history),
        }
        self.scratch = history;
        Ok(())
    }

    /// Records the last message of `subject`, which a search found.
    pub(crate) fn set_last(&mut self, subject: &[u8], last: Seq) -> Result<(), Damaged> {
        self.change(subject, |state, _| {
            state.last = last;
            state.last_stale = false;
        })
    }

    /// Changes the state and history of `subject`, if it has live messages.
    fn change(
        &mut self,
        subject: &[u8],
        change: impl FnOnce(&mut SubjectState, &mut Vec<u8>),
    ) -> Result<(), Damaged> {
        let mut history = std::mem::take(&mut self.scratch);
        let found = self.lookup(subject, &mut history)?;
        if let Some(mut state) = found.before {
            change(&mut state, &mut history);
            self.put(subject, found, state, &history);
        }
        self.scratch = history;
        Ok(())
    }

    /// Memory apart from the memtable, bytes: the frozen table and the footers of runs.
    pub(crate) fn other_bytes(&self) -> usize {
        let runs: usize = self.runs.iter().map(|run| run.memory_bytes()).sum();
        let frozen = self.frozen.as_ref().map_or(0, |f| f.memory_bytes());
        runs + frozen
    }

    /// Approximate memory in use, bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.table.memory_bytes() + self.other_bytes()
    }
}

/// The subject's state, if it has live messages.
fn live(known: LayerEntry) -> Option<SubjectState> {
    (known.state.count > 0).then_some(known.state)
}
