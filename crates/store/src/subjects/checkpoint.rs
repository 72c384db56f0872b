//! Saves the subject index in a checkpoint and restores it. The checkpoint lists the runs, and holds the memtable
//! inline if it is small, or as a run of its own otherwise. All of it is exactly as of the checkpoint's index.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::Mutex;

use super::background::Written;
use super::block::{self, BlockWriter};
use super::rows::Rows;
use super::run::{Run, RunFolder};
use super::{Damaged, Subjects, footer, spill};
use crate::codec::{Decoder, Encoder};
use crate::memory::Reservation;
use crate::worker::Worker;
use std::hash::BuildHasher;

/// Largest table that is stored inside the checkpoint, bytes of memory. Both copies of the checkpoint have it.
const INLINE_BYTES_MAX: usize = 128 * 1024;

/// Checksum salt of a table that is inline in a checkpoint.
const TABLE_SALT: u64 = 2;

/// A run's entry in a checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct RunEntry {
    number: u64,
    len: u64,
    checksum: u32,
}

/// Subject index of a checkpoint.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SavedSubjects {
    /// Subjects with live messages.
    live: u64,
    /// Whether the index includes histories, as far as they are known.
    has_histories: bool,
    /// Runs, the oldest first.
    runs: Vec<RunEntry>,
    /// Entries of the table, encoded like a block, with a checksum.
    table: Vec<u8>,
}

impl SavedSubjects {
    pub(crate) fn encode(&self, out: &mut Encoder) {
        out.u64(self.live << 1 | u64::from(self.has_histories));
        out.len(self.runs.len());
        for run in &self.runs {
            out.u64(run.number);
            out.u64(run.len);
            out.u32(run.checksum);
        }
        out.bytes(&self.table);
    }

    pub(crate) fn decode(fields: &mut Decoder<'_>) -> Option<Self> {
        let head = fields.u64()?;
        let count = fields.count()?;
        let mut runs = Vec::new();
        for _ in 0..count {
            runs.push(RunEntry {
                number: fields.u64()?,
                len: fields.u64()?,
                checksum: fields.u32()?,
            });
        }
        Some(Self {
            live: head >> 1,
            has_histories: head & 1 != 0,
            runs,
            table: fields.bytes()?.to_vec(),
        })
    }

    /// Whether the checkpoint refers to the run with this number.
    pub(crate) fn names(&self, number: u64) -> bool {
        self.runs.iter().any(|run| run.number == number)
    }

    /// Reads all blocks of all runs, and returns the damaged files.
    pub(crate) fn check(&self, folder: &RunFolder) -> Vec<PathBuf> {
        let is_intact = |entry: &&RunEntry| {
            let run = footer::open(folder, entry.number, entry.len, entry.checksum);
            run.is_some_and(|run| (0..run.blocks()).all(|n| run.block(n, false).is_ok()))
        };
        let damaged = self.runs.iter().filter(|entry| !is_intact(entry));
        damaged.map(|entry| folder.path(entry.number)).collect()
    }
}

/// The layers as captured at the start of a checkpoint, for the worker to save.
#[derive(Debug)]
pub(crate) struct SubjectsCapture {
    folder: RunFolder,
    live: u64,
    has_histories: bool,
    runs: Vec<Arc<Run>>,
    frozen: Option<Written>,
    table: Rows,
    /// Memory of the table, bytes.
    table_bytes: usize,
    /// Accounts for the copy-on-write table, in case the stream changes all of it meanwhile.
    _memory: Reservation,
    copies: Arc<Mutex<Vec<PathBuf>>>,
}

impl SubjectsCapture {
    /// Writes the layers that have no file, and syncs all runs, passing each result through `sync`. The caller syncs
    /// the folder. Returns `None` if a table could not be written: the next start then reads all messages.
    ///
    /// # Errors
    /// When a file cannot be synced.
    pub(crate) fn finish(
        self,
        sync: &dyn Fn(io::Result<()>) -> io::Result<()>,
    ) -> io::Result<Option<SavedSubjects>> {
        let mut runs = self.runs;
        if let Some(frozen) = &self.frozen {
            let Some(run) = frozen.get() else {
                return Ok(None);
            };
            runs.push(Arc::clone(run));
        }
        let mut table = Vec::new();
        if self.table_bytes <= INLINE_BYTES_MAX {
            let mut block = BlockWriter::default();
            for n in self.table.ordered_from(b"") {
                block.push(
                    self.table.text(n),
                    &self.table.layer_entry(n),
                    self.table.history(n),
                );
            }
            block.finish(TABLE_SALT, &mut table);
        } else {
            let Ok(run) = spill::write_table(&self.folder, &self.table) else {
                return Ok(None);
            };
            self.copies.lock().push(run.path().to_owned());
            runs.push(Arc::new(run));
        }
        for run in &runs {
            if !run.durable.load(Ordering::Relaxed) {
                sync(self.folder.disk.open_existing(run.path())?.sync_data())?;
                run.durable.store(true, Ordering::Relaxed);
            }
            run.in_checkpoint.store(true, Ordering::Relaxed);
        }
        let entry = |run: &Arc<Run>| RunEntry {
            number: run.number,
            len: run.len,
            checksum: run.checksum,
        };
        Ok(Some(SavedSubjects {
            live: self.live,
            has_histories: self.has_histories,
            runs: runs.iter().map(entry).collect(),
            table,
        }))
    }
}

impl Subjects {
    /// Captures all layers for a checkpoint. With `spill`, a large table is moved to disk instead of copied, which
    /// suits streams that change little between checkpoints. Returns `None` if the index is in memory only.
    pub(crate) fn capture(&mut self, spill: bool, worker: &Worker) -> Option<SubjectsCapture> {
        if spill && self.may_freeze() && self.table_bytes() > INLINE_BYTES_MAX {
            self.freeze(worker);
        }
        let folder = self.folder.clone()?;
        // Table copies made for the previous checkpoint and for failed ones are obsolete now.
        self.background.obsolete.append(&mut self.copies.lock());
        self.runs
            .iter()
            .for_each(|run| run.in_checkpoint.store(true, Ordering::Relaxed));
        let table = self.table.rows().clone();
        Some(SubjectsCapture {
            _memory: folder.memory.reserve(table.memory_bytes()),
            folder,
            live: self.live as u64,
            has_histories: self.has_histories,
            runs: self.runs.clone(),
            frozen: self.frozen.as_ref().map(|_| Arc::clone(&self.background.written)),
            table,
            table_bytes: self.table_bytes(),
            copies: Arc::clone(&self.copies),
        })
    }

    /// Makes the numbers of new runs start after `number`.
    pub(crate) fn start_numbers_after(&self, number: Option<u64>) {
        if let (Some(folder), Some(number)) = (&self.folder, number) {
            folder.start_numbers_after(number);
        }
    }

    /// Restores the index of a checkpoint without reading any block. If that fails, the index is unchanged, and the
    /// checkpoint's runs are removed after the next checkpoint.
    ///
    /// # Errors
    /// The path of a run that is missing, damaged, or not the one that the checkpoint refers to.
    pub(crate) fn restore(&mut self, saved: &SavedSubjects) -> Result<(), PathBuf> {
        let Some(folder) = self.folder.clone() else {
            return Err(PathBuf::new());
        };
        match Self::open(&folder, saved) {
            Ok(subjects) => *self = subjects,
            Err(path) => {
                let paths = saved.runs.iter().map(|entry| folder.path(entry.number));
                self.background.obsolete.extend(paths);
                return Err(path);
            }
        }
        Ok(())
    }

    fn open(folder: &RunFolder, saved: &SavedSubjects) -> Result<Self, PathBuf> {
        let mut subjects = Self::new(Some(folder.clone()));
        for entry in &saved.runs {
            let run = footer::open(folder, entry.number, entry.len, entry.checksum);
            let run = run.ok_or_else(|| folder.path(entry.number))?;
            subjects.runs.push(Arc::new(run));
        }
        let damaged = |Damaged| folder.dir.clone();
        // An empty field means that the table is in a run.
        let mut rest = match saved.table.as_slice() {
            [] => &[][..],
            table => block::open(table, TABLE_SALT)
                .and_then(block::entries)
                .ok_or(Damaged)
                .map_err(damaged)?,
        };
        let mut text = Vec::new();
        while !rest.is_empty() {
            let (known, history) = block::next(&mut rest, &mut text)
                .ok_or(Damaged)
                .map_err(damaged)?;
            let hash = subjects.hasher.hash_one(text.as_slice());
            let n = subjects.table.insert(&text, hash, known.state, known.below);
            subjects.table.set_history(n, history);
        }
        subjects.live = usize::try_from(saved.live).unwrap_or(usize::MAX);
        subjects.has_histories = saved.has_histories;
        Ok(subjects)
    }
}
