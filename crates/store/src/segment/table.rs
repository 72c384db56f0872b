//! Table of the blocks in a segment file, read from their headers or recorded as they are written.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;

use super::RECORDS_AT;
use super::block::{HEAD_BYTES, Head};
use super::lazy::FileBytes;
use super::pool::Seal;
use crate::disk::DiskFile;
use crate::record::ALIGN;

/// Location of a block.
#[derive(Debug, Clone)]
pub(super) enum BlockLocation {
    /// In the file, at this offset.
    Disk { at: u64, head: Head },
    /// Not written yet.
    Memory(Bytes),
}

/// A block: the range of its records, and its location.
#[derive(Debug, Clone)]
pub(super) struct Entry {
    pub(super) start: u64,
    pub(super) len: u64,
    pub(super) place: BlockLocation,
}

impl Entry {
    /// Offset in the file, if it is written.
    pub(super) const fn at(&self) -> Option<u64> {
        match self.place {
            BlockLocation::Disk { at, .. } => Some(at),
            BlockLocation::Memory(_) => None,
        }
    }
}

/// State of a block file.
#[derive(Debug)]
pub(super) struct State {
    /// Salt or key, created with the file.
    pub(super) seal: Option<Seal>,
    pub(super) file: Option<Arc<dyn DiskFile>>,
    /// The written part of the file.
    pub(super) map: FileBytes,
    pub(super) end: u64,
    /// Blocks by start.
    pub(super) table: Vec<Entry>,
    /// Old locations of rewritten blocks: offset and length.
    pub(super) old: Vec<(u64, usize)>,
    /// Blocks with a corrected bit that were already reported.
    pub(super) told: BTreeSet<u64>,
}

impl State {
    pub(super) fn covering(&self, at: u64) -> Option<&Entry> {
        let place = self.table.partition_point(|e| e.start <= at).checked_sub(1)?;
        self.table.get(place).filter(|e| at < e.start + e.len)
    }

    /// Whether there is an intact block that begins at `start`.
    pub(super) fn is_whole(&self, start: u64) -> bool {
        match self.covering(start).map(|e| &e.place) {
            Some(BlockLocation::Disk { at, head }) => {
                head.start == start && is_whole(&self.map.bytes(), *at, head)
            }
            Some(BlockLocation::Memory(_)) | None => false,
        }
    }

    /// Adds the block at `at`, which replaces an earlier one with the same start.
    pub(super) fn insert(&mut self, at: u64, head: Head) {
        let entry = Entry {
            start: head.start,
            len: head.raw as u64,
            place: BlockLocation::Disk { at, head },
        };
        let place = self.table.partition_point(|e| e.start < head.start);
        match self.table.get_mut(place).filter(|e| e.start == head.start) {
            Some(there) => {
                if let BlockLocation::Disk { at, head } = &there.place {
                    self.old.push((*at, head.stored));
                }
                *there = entry;
            }
            None => self.table.insert(place, entry),
        }
    }

    /// Drops the staged records in `start..end`, which are now written.
    pub(super) fn forget_memory(&mut self, start: u64, end: u64) {
        self.table
            .retain(|e| matches!(e.place, BlockLocation::Disk { .. }) || e.start < start || e.start >= end);
    }
}

/// Whether the content of the block at `at` is intact.
pub(super) fn is_whole(content: &[u8], at: u64, head: &Head) -> bool {
    let from = usize::try_from(at)
        .unwrap_or(usize::MAX)
        .saturating_add(HEAD_BYTES);
    let stored = content.get(from..from.saturating_add(head.stored));
    stored.is_some_and(|stored| head.fits(stored))
}

/// Finds the blocks in a file, in the order of writing, with their offsets. Corrects a single flipped bit in a header;
/// after worse damage, searches for the next header.
pub(super) fn find(content: &[u8]) -> Vec<(u64, Head)> {
    let mut at = usize::try_from(RECORDS_AT).unwrap_or(usize::MAX);
    let mut found = Vec::new();
    let mut expected = true;
    while let Some(bytes) = content.get(at..).filter(|b| b.len() >= HEAD_BYTES) {
        let head = Head::read(bytes).or_else(|| {
            let written = expected && bytes[..HEAD_BYTES].iter().any(|b| *b != 0);
            written.then(|| Head::mend(bytes)).flatten()
        });
        expected = head.is_some();
        match head {
            Some(head) => {
                found.push((at as u64, head));
                at += head.stride();
            }
            None => at += ALIGN,
        }
    }
    found
}
