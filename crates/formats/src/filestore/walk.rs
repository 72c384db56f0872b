//! Iterates over the blocks of a stream, skipping deleted messages and reporting damaged ranges.
//!
//! The index is authoritative up to its last sequence; tombstones record later deletions. If the index is missing or
//! stale, a first pass over all blocks collects the tombstones.
//!
//! A server that was killed leaves an *outdated* index: it has written to the blocks since. It may also have deleted and
//! compacted blocks, which leaves no tombstones, so a message without a record is then lost only where bytes are damaged.

use std::collections::BTreeSet;

use super::block::{Block, Message, Record};
use super::index::Index;

/// Shortest record, bytes.
const RECORD_MIN: u64 = 30;

/// Tracks which messages of a stream are live, from its index and tombstones.
#[derive(Debug, Clone, Default)]
pub struct Layout {
    /// Its blocks are not empty, and their sequences ascend.
    index: Option<Index>,
    /// Number of the last block that the index file lists.
    last_block: Option<u32>,
    tombstones: BTreeSet<u64>,
    /// Whether the first pass has found everything up to the end of the index. Otherwise the last block was cut.
    is_outdated: bool,
    last_seq: u64,
    last_ts_ns: i64,
}

impl Layout {
    /// Starts from the index, if it was readable.
    #[must_use]
    pub fn new(mut index: Option<Index>) -> Self {
        let (last_seq, last_ts_ns) = index.as_ref().map_or((0, 0), |i| (i.last_seq, i.last_ts_ns));
        let last_block = index.as_ref().and_then(|index| Some(index.blocks.last()?.index));
        if let Some(index) = &mut index {
            // The file may come from a client's backup. Overlapping blocks would be searched again at every gap.
            let mut passed = 0u64;
            index.blocks.retain_mut(|block| {
                block.first = block.first.max(passed.saturating_add(1));
                block.last = block.last.min(last_seq);
                let has_messages = block.first <= block.last;
                if has_messages {
                    passed = block.last;
                }
                has_messages
            });
        }
        Self {
            index,
            last_block,
            tombstones: BTreeSet::new(),
            is_outdated: false,
            last_seq,
            last_ts_ns,
        }
    }

    /// Whether the index is up to date, so that no first pass is needed. `last` is the last block with its number.
    #[must_use]
    pub fn is_complete(&self, last: Option<(u32, &Block)>) -> bool {
        let Some(index) = &self.index else {
            return last.is_none();
        };
        match last {
            Some((number, block)) => self.last_block == Some(number) && block.last_sum() == index.last_sum,
            None => index.messages == 0,
        }
    }

    /// First pass: collects a block's tombstones and its last sequence.
    pub fn scan_block(&mut self, block: &Block) {
        self.is_outdated |= self.last_block.is_some_and(|last| block.index > last);
        for record in block.records() {
            let (seq, ts_ns) = match record {
                Record::Tombstone { seq, ts_ns } => {
                    self.tombstones.insert(seq);
                    (seq, ts_ns)
                }
                Record::Message(message) => (message.seq, message.ts_ns),
                Record::Erased { seq, ts_ns } => (seq, ts_ns),
                Record::Damaged { .. } => continue,
            };
            self.is_outdated |= seq >= self.last_seq;
            if seq > self.last_seq {
                self.last_seq = seq;
                self.last_ts_ns = if ts_ns == 0 { self.last_ts_ns } else { ts_ns };
            }
        }
    }

    /// Last assigned sequence, 0 for none.
    #[must_use]
    pub const fn last_seq(&self) -> u64 {
        self.last_seq
    }

    /// Timestamp of the last message, nanoseconds since the Unix epoch.
    #[must_use]
    pub const fn last_ts_ns(&self) -> i64 {
        self.last_ts_ns
    }

    /// Whether `seq` is not known to be deleted. Without an index, any gap may be a deletion.
    fn is_live(&self, seq: u64) -> bool {
        if self.tombstones.contains(&seq) {
            return false;
        }
        let Some(index) = &self.index else { return true };
        if seq > index.last_seq {
            return true;
        }
        let at = index.blocks.partition_point(|block| block.last < seq);
        let block = index.blocks.get(at).filter(|block| block.first <= seq);
        block.is_some_and(|block| !block.removed.contains(seq))
    }
}

/// An item found by a [`Walk`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Found<'a> {
    /// A live message.
    Message(Message<'a>),
    /// Messages that should exist but are unreadable.
    Lost {
        /// First sequence of the range.
        first: u64,
        /// Last sequence of the range.
        last: u64,
    },
}

/// A walk over the blocks of a stream, in their order.
#[derive(Debug, Clone)]
pub struct Walk {
    layout: Layout,
    /// Last sequence visited.
    passed: u64,
    /// Damaged bytes since that sequence.
    damaged: u64,
}

impl Walk {
    /// Starts before the first block.
    #[must_use]
    pub const fn new(layout: Layout) -> Self {
        Self {
            layout,
            passed: 0,
            damaged: 0,
        }
    }

    /// Visits the next block; pass `None` for an unreadable one.
    ///
    /// # Errors
    /// An error of `found` ends the walk.
    pub fn block<E>(
        &mut self,
        block: Option<&Block>,
        found: &mut dyn FnMut(Found<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let Some(block) = block else {
            self.damaged = u64::MAX;
            return Ok(());
        };
        let mut indexed = self.layout.index.iter().flat_map(|index| &index.blocks);
        // nats-server deletes a block instead of emptying it.
        if block.records().next().is_none() && indexed.any(|listed| listed.index == block.index) {
            self.damaged = self.damaged.max(1);
        }
        for record in block.records() {
            match record {
                Record::Message(message) if message.seq > self.passed => {
                    self.skip_gap(message.seq - 1, found)?;
                    self.passed = message.seq;
                    if self.layout.is_live(message.seq) {
                        found(Found::Message(message))?;
                    }
                }
                Record::Erased { seq, .. } if seq > self.passed => {
                    self.skip_gap(seq - 1, found)?;
                    self.passed = seq;
                }
                Record::Message(_) | Record::Erased { .. } | Record::Tombstone { .. } => {}
                Record::Damaged { bytes } => self.damaged = self.damaged.saturating_add(bytes as u64),
            }
        }
        Ok(())
    }

    /// Finishes after the last block, and reports messages that are missing at the end.
    ///
    /// # Errors
    /// An error of `found` ends the walk.
    pub fn end<E>(mut self, found: &mut dyn FnMut(Found<'_>) -> Result<(), E>) -> Result<Layout, E> {
        self.skip_gap(self.layout.last_seq, found)?;
        Ok(self.layout)
    }

    /// Skips the sequences up to `to`, which have no record, and reports those that are lost rather than deleted.
    fn skip_gap<E>(&mut self, to: u64, found: &mut dyn FnMut(Found<'_>) -> Result<(), E>) -> Result<(), E> {
        let damaged = std::mem::take(&mut self.damaged);
        let from = self.passed.saturating_add(1);
        if from > to {
            return Ok(());
        }
        self.passed = to;
        if self.layout.is_outdated && damaged == 0 {
            return Ok(());
        }
        let mut lost = Lost {
            tombstones: &self.layout.tombstones,
            pending: None,
            found,
        };
        let mut unknown = from;
        if let Some(index) = &self.layout.index {
            unknown = from.max(index.last_seq.saturating_add(1));
            let at = index.blocks.partition_point(|block| block.last < from);
            // Works on ranges, since an index may claim any number of sequences.
            for block in index.blocks[at..].iter().take_while(|block| block.first <= to) {
                let (mut first, last) = (block.first.max(from), block.last.min(to));
                for removed in block.removed.between(first, last) {
                    lost.add(first, removed.saturating_sub(1))?;
                    first = removed.saturating_add(1);
                }
                lost.add(first, last)?;
            }
        }
        // Beyond the index, a gap counts as deleted unless it has damaged bytes. Then as many messages count as lost as
        // would fit into those bytes.
        let max = damaged / RECORD_MIN;
        if max > 0 {
            lost.add(unknown.max(to.saturating_sub(max - 1)), to)?;
        }
        lost.report()
    }
}

/// Reports lost sequences, with adjacent ranges joined.
struct Lost<'a, E> {
    tombstones: &'a BTreeSet<u64>,
    /// The last range, which may still grow.
    pending: Option<(u64, u64)>,
    found: &'a mut dyn FnMut(Found<'_>) -> Result<(), E>,
}

impl<E> Lost<'_, E> {
    /// Adds the sequences from `first` to `last` that have no tombstone.
    fn add(&mut self, mut first: u64, last: u64) -> Result<(), E> {
        if first > last {
            return Ok(());
        }
        for removed in self.tombstones.range(first..=last) {
            self.push(first, removed.saturating_sub(1))?;
            first = removed.saturating_add(1);
        }
        self.push(first, last)
    }

    fn push(&mut self, first: u64, last: u64) -> Result<(), E> {
        match &mut self.pending {
            _ if first > last => {}
            Some((_, end)) if end.saturating_add(1) == first => *end = last,
            _ => {
                self.report()?;
                self.pending = Some((first, last));
            }
        }
        Ok(())
    }

    fn report(&mut self) -> Result<(), E> {
        let range = self.pending.take();
        range.map_or(Ok(()), |(first, last)| (self.found)(Found::Lost { first, last }))
    }
}
