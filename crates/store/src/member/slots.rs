//! In-memory index of a replica's log: the journal location of every entry, and a cache of the newest entries. Writes
//! nothing.

mod faults;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::{LogBody, LogId, LogRecord};
use crate::batch::EntryBody;
use crate::ids::LogIndex;
use crate::journal::frame::{Frame, Kind};
use crate::journal::reader::FrameReader;
pub use faults::DamagedRun;

/// Maximum bytes of entries that one log caches.
const CACHE_BYTES_MAX: usize = 4 << 20;
/// Total cached bytes of all logs above which each is limited to [`CACHE_BYTES_MIN`].
const TOTAL_CACHE_BYTES_MAX: usize = 128 << 20;
/// Cache limit of one log while the total is exceeded, bytes.
const CACHE_BYTES_MIN: usize = 64 << 10;
/// Attempts to read an entry that was intact before, since devices have intermittent errors.
const READ_ATTEMPTS: usize = 3;

/// Location of an entry in the journal.
#[derive(Debug, Clone)]
pub(crate) struct EntryLocation {
    pub(crate) reader: Arc<FrameReader>,
    pub(crate) lsn: u64,
    pub(crate) at: u64,
    pub(crate) len: usize,
}

/// An entry as recovery found it.
#[derive(Debug)]
pub(crate) enum Stored {
    /// An intact entry in a file.
    EntryLocation(EntryLocation),
    /// Readable part of a damaged entry.
    Body(EntryBody),
}

/// Memory used by entries of all logs.
#[derive(Debug, Clone, Default)]
pub(crate) struct EntryMemory(Arc<AtomicUsize>);

#[derive(Debug)]
struct Slot {
    term: u64,
    /// LSN of the entry's frame, once it is written.
    lsn: Option<u64>,
    location: Option<EntryLocation>,
    /// The entry's content, if it is cached or cannot be read back from the journal.
    body: Option<LogBody>,
}

/// The entries after the last purged one.
#[derive(Debug, Default)]
pub(super) struct Slots {
    pub(super) purged: LogId,
    slots: VecDeque<Slot>,
    /// Position of the first slot that may be evicted next.
    cached_from: usize,
    bytes: usize,
    memory: EntryMemory,
    /// LSN of the last frame written for the group.
    pub(super) last_lsn: u64,
    /// Whether recovery found a gap before the last entry.
    pub(super) has_gap: bool,
    faults: BTreeMap<LogIndex, faults::Fault>,
}

fn body_of(kind: Kind, body: EntryBody) -> LogBody {
    match (kind, body) {
        (Kind::Raft, EntryBody::Command(bytes)) => LogBody::Own(bytes),
        (_, body) => LogBody::Entry(body),
    }
}

impl EntryLocation {
    /// Reads the entry from its file.
    fn read(&self) -> Option<LogBody> {
        let (frame, body) =
            (0..READ_ATTEMPTS).find_map(|_| self.reader.frame(self.lsn, self.at, self.len))?;
        Some(body_of(frame.kind, frame.entry(body)?))
    }
}

impl Slots {
    pub(super) fn new(purged: LogId, memory: EntryMemory) -> Self {
        Self {
            purged,
            slots: VecDeque::new(),
            cached_from: 0,
            bytes: 0,
            memory,
            last_lsn: 0,
            has_gap: false,
            faults: BTreeMap::new(),
        }
    }

    /// Index of the first entry.
    fn first(&self) -> LogIndex {
        self.purged.index.next()
    }

    /// Index after the last entry.
    pub(super) fn end(&self) -> LogIndex {
        LogIndex(self.first().0 + self.slots.len() as u64)
    }

    fn position(&self, index: LogIndex) -> usize {
        let position = index.0.saturating_sub(self.first().0);
        usize::try_from(position)
            .unwrap_or(usize::MAX)
            .min(self.slots.len())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    pub(super) fn last(&self) -> LogId {
        let last = self.slots.back();
        last.map_or(self.purged, |slot| LogId {
            term: slot.term,
            index: LogIndex(self.end().0 - 1),
        })
    }

    /// The last entry that the journal has written; without one, the last purged entry.
    pub(super) fn last_written(&self) -> LogIndex {
        let last = self.slots.iter().rposition(|slot| slot.lsn.is_some());
        last.map_or(self.purged.index, |n| LogIndex(self.first().0 + n as u64))
    }

    pub(super) fn term(&self, index: LogIndex) -> Option<u64> {
        let slot = index.0.checked_sub(self.first().0)?;
        self.slots.get(usize::try_from(slot).ok()?).map(|slot| slot.term)
    }

    fn account(&mut self, more: usize, less: usize) {
        self.bytes = self.bytes + more - less;
        self.memory.0.fetch_add(more, Ordering::Relaxed);
        self.memory.0.fetch_sub(less, Ordering::Relaxed);
    }

    /// Appends an entry, which must follow the last one.
    pub(super) fn push(&mut self, term: u64, body: LogBody) {
        self.account(body.len(), 0);
        self.slots.push_back(Slot {
            term,
            lsn: None,
            location: None,
            body: Some(body),
        });
        self.evict();
    }

    /// Evicts the content of older entries that can be read back from the journal.
    fn evict(&mut self) {
        let is_over_budget = self.memory.0.load(Ordering::Relaxed) > TOTAL_CACHE_BYTES_MAX;
        let max = if is_over_budget {
            CACHE_BYTES_MIN
        } else {
            CACHE_BYTES_MAX
        };
        while self.bytes > max {
            let Some(slot) = self.slots.get_mut(self.cached_from) else {
                break;
            };
            if slot.location.is_some() {
                let freed = slot.body.take().map_or(0, |body| body.len());
                self.account(0, freed);
            } else if slot.lsn.is_none() {
                break;
            }
            self.cached_from += 1;
        }
    }

    #[cfg(test)]
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn truncate(&mut self, from: LogIndex) {
        if !self.faults.is_empty() {
            self.faults.split_off(&from);
        }
        let position = self.position(from);
        let freed = self.slots.drain(position..).filter_map(|slot| slot.body);
        let freed = freed.map(|body| body.len()).sum();
        self.account(0, freed);
        self.cached_from = self.cached_from.min(self.slots.len());
    }

    /// Drops the entries up to and including `upto`, which must be in the log.
    pub(super) fn purge(&mut self, upto: LogIndex) {
        let Some(term) = self.term(upto) else { return };
        let position = self.position(upto.next());
        let freed = self.slots.drain(..position).filter_map(|slot| slot.body);
        let freed = freed.map(|body| body.len()).sum();
        self.account(0, freed);
        self.cached_from = self.cached_from.saturating_sub(position);
        self.purged = LogId { term, index: upto };
        self.faults = self.faults.split_off(&upto.next());
    }

    pub(super) fn restart(&mut self, at: LogId) {
        self.truncate(self.first());
        self.purged = at;
    }

    /// Records that `frame` was written at `location`.
    pub(super) fn written(&mut self, frame: &Frame, location: EntryLocation) {
        self.last_lsn = frame.lsn;
        if frame.kind == Kind::HardState {
            return;
        }
        let position = frame.index.0.checked_sub(self.first().0);
        let position = position.and_then(|position| usize::try_from(position).ok());
        let slot = position.and_then(|position| self.slots.get_mut(position));
        // The entry may have been truncated in the meantime, and replaced by another.
        if let Some(slot) = slot.filter(|slot| slot.term == frame.term) {
            slot.lsn = Some(frame.lsn);
            slot.location = Some(location);
        }
    }

    /// Returns the last LSN that the group no longer needs. It is at most `synced`, since unsynced frames may be
    /// rewritten under other LSNs.
    pub(super) fn void_through(&self, synced: u64) -> u64 {
        // Entries are written in order, so none after an unwritten entry has an LSN.
        let first = self.slots.iter().find_map(|slot| slot.lsn);
        first.map_or(self.last_lsn, |lsn| lsn - 1).min(synced)
    }

    /// Whether reading the entry at `index` needs the disk.
    pub(super) fn is_on_disk(&self, index: LogIndex) -> bool {
        let slot = self.slots.get(self.position(index.max(self.first())));
        slot.is_some_and(|slot| slot.body.is_none())
    }

    /// Plans the reads for `range`, up to `max_bytes` but at least one entry.
    pub(super) fn plan(&self, range: Range<LogIndex>, max_bytes: usize) -> Vec<(LogId, PlannedRead)> {
        let (mut bytes, mut found) = (0usize, Vec::new());
        let first = range.start.max(self.first());
        let end = range.end.min(self.end());
        for index in first.0..end.0 {
            let Some(slot) = self.slots.get(self.position(LogIndex(index))) else {
                break;
            };
            let planned = match (&slot.body, &slot.location) {
                (Some(body), _) => PlannedRead::Body(body.clone()),
                (None, Some(location)) => PlannedRead::EntryLocation(location.clone()),
                (None, None) => break,
            };
            bytes = bytes.saturating_add(planned.len());
            if !found.is_empty() && bytes > max_bytes {
                break;
            }
            let at = LogId {
                term: slot.term,
                index: LogIndex(index),
            };
            found.push((at, planned));
        }
        found
    }
}

impl Drop for Slots {
    fn drop(&mut self) {
        self.memory.0.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// An entry to be read.
#[derive(Debug)]
pub(super) enum PlannedRead {
    Body(LogBody),
    EntryLocation(EntryLocation),
}

impl PlannedRead {
    const fn len(&self) -> usize {
        match self {
            Self::Body(body) => body.len(),
            Self::EntryLocation(location) => location.len,
        }
    }

    pub(super) fn read(self, at: LogId) -> io::Result<LogRecord> {
        let body = match self {
            Self::Body(body) => Some(body),
            Self::EntryLocation(location) => location.read(),
        };
        let missing = || io::Error::other(format!("entry {at} can no longer be read"));
        let body = body.ok_or_else(missing)?;
        Ok(LogRecord { at, body })
    }
}
