//! Table of the blocks in a segment file, read from their headers or recorded as they are written.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::block::{BlockHeader, HEADER_BYTES};
use crate::record::ALIGN;
use crate::segment::RECORDS_AT;
use crate::segment::lazy::FileBytes;
use crate::segment::pool::FileCrypto;

/// Location of a block.
#[derive(Debug, Clone)]
pub(crate) enum BlockLocation {
    /// In the file, at this offset.
    Disk { at: u64, head: BlockHeader },
    /// Not written yet.
    Memory(Bytes),
}

/// A block: the range of its records, and its location.
#[derive(Debug, Clone)]
pub(crate) struct Entry {
    pub(super) start: u64,
    pub(super) len: u64,
    pub(super) location: BlockLocation,
}

impl Entry {
    /// Offset in the file, if it is written.
    pub(super) const fn at(&self) -> Option<u64> {
        match self.location {
            BlockLocation::Disk { at, .. } => Some(at),
            BlockLocation::Memory(_) => None,
        }
    }
}

/// State of a block file.
#[derive(Debug)]
pub(crate) struct State {
    /// Salt or key, created with the file.
    pub(super) seal: Option<FileCrypto>,
    /// The written part of the file.
    pub(super) map: FileBytes,
    pub(super) end: u64,
    /// Blocks by start.
    pub(super) table: Vec<Entry>,
    /// Old locations of rewritten blocks: offset and length.
    pub(super) old: Vec<(u64, usize)>,
    /// Blocks with a corrected bit that were already reported.
    pub(super) reported: BTreeSet<u64>,
}

impl State {
    pub(super) fn covering(&self, at: u64) -> Option<&Entry> {
        let position = self.table.partition_point(|e| e.start <= at).checked_sub(1)?;
        self.table.get(position).filter(|e| at < e.start + e.len)
    }

    /// Whether there is an intact block that begins at `start`.
    pub(super) fn is_intact(&self, start: u64) -> bool {
        match self.covering(start).map(|e| &e.location) {
            Some(BlockLocation::Disk { at, head }) => {
                head.start == start && is_intact(&self.map.bytes(), *at, head)
            }
            Some(BlockLocation::Memory(_)) | None => false,
        }
    }

    /// Adds the block at `at`, which replaces an earlier one with the same start.
    pub(super) fn insert(&mut self, at: u64, head: BlockHeader) {
        let entry = Entry {
            start: head.start,
            len: head.raw as u64,
            location: BlockLocation::Disk { at, head },
        };
        let position = self.table.partition_point(|e| e.start < head.start);
        match self.table.get_mut(position).filter(|e| e.start == head.start) {
            Some(existing) => {
                if let BlockLocation::Disk { at, head } = &existing.location {
                    self.old.push((*at, head.stored));
                }
                *existing = entry;
            }
            None => self.table.insert(position, entry),
        }
    }

    /// Drops the staged records in `start..end`, which are now written.
    pub(super) fn drop_staged(&mut self, start: u64, end: u64) {
        self.table.retain(|e| {
            matches!(e.location, BlockLocation::Disk { .. }) || e.start < start || e.start >= end
        });
    }
}

/// Whether the content of the block at `at` is intact.
pub(super) fn is_intact(content: &[u8], at: u64, head: &BlockHeader) -> bool {
    let from = usize::try_from(at)
        .unwrap_or(usize::MAX)
        .saturating_add(HEADER_BYTES);
    let stored = content.get(from..from.saturating_add(head.stored));
    stored.is_some_and(|stored| head.matches_checksum(stored))
}

/// Finds the blocks in a file, in the order of writing, with their offsets. Corrects a single flipped bit in a header;
/// after worse damage, searches for the next header.
pub(super) fn find(content: &[u8]) -> Vec<(u64, BlockHeader)> {
    let mut at = usize::try_from(RECORDS_AT).unwrap_or(usize::MAX);
    let mut found = Vec::new();
    let mut expected = true;
    while let Some(bytes) = content.get(at..).filter(|b| b.len() >= HEADER_BYTES) {
        let head = BlockHeader::read(bytes).or_else(|| {
            let written = expected && bytes[..HEADER_BYTES].iter().any(|b| *b != 0);
            written.then(|| BlockHeader::repair(bytes)).flatten()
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
