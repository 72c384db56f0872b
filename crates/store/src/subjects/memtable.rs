//! The newest layer of the subject index, in memory: rows and a hash table of row numbers, about 75 bytes per subject
//! and its text. For filters with wildcards there is also a sorted list, and the few subjects added since, which are
//! merged when needed.

use hashbrown::HashTable;

use super::SubjectState;
use super::block::LayerEntry;
use super::rows::Rows;
use crate::sorted::order;

/// Texts are compacted when more than one byte in this many is dead.
const TEXTS_SLACK: usize = 2;
const TEXTS_BYTES_MIN: usize = 64 * 1024;

#[derive(Debug, Default)]
pub(super) struct Memtable {
    rows: Rows,
    free: Vec<u32>,
    table: HashTable<u32>,
    /// Row numbers sorted by text; may include dead rows.
    sorted: Vec<u32>,
    /// Row numbers added since `sorted` was made.
    recent: Vec<u32>,
}

/// Returns the upper half of a hash, which is stored in the row.
fn half(hash: u64) -> u32 {
    u32::try_from(hash >> 32).unwrap_or_default()
}

/// Key for the hash table, which uses bits from both ends.
fn spread(half: u32) -> u64 {
    u64::from(half) << 32 | u64::from(half)
}

impl Memtable {
    pub(super) const fn rows(&self) -> &Rows {
        &self.rows
    }

    pub(super) fn text(&self, n: u32) -> &[u8] {
        self.rows.text(n)
    }

    pub(super) fn layer_entry(&self, n: u32) -> LayerEntry {
        self.rows.layer_entry(n)
    }

    pub(super) fn find(&self, subject: &[u8], hash: u64) -> Option<u32> {
        let half = half(hash);
        let is_match = |n: &u32| self.rows.matches(*n, subject, half);
        self.table.find(spread(half), is_match).copied()
    }

    /// Sets the state of a row's subject.
    pub(super) fn set(&mut self, n: u32, state: SubjectState) {
        self.rows.set(n, state);
    }

    /// Adds a new subject, which has the count `below` in the layers below.
    pub(super) fn insert(&mut self, subject: &[u8], hash: u64, state: SubjectState, below: u64) -> u32 {
        if self.table.len() == self.table.capacity() {
            self.grow();
        }
        let half = half(hash);
        let n = self.rows.insert(self.free.pop(), subject, half, state, below);
        let rows = &self.rows;
        self.table
            .insert_unique(spread(half), n, |n| spread(rows.hash(*n)));
        self.recent.push(n);
        n
    }

    /// History of a row's subject, if known.
    pub(super) fn history(&self, n: u32) -> &[u8] {
        self.rows.history(n)
    }

    /// Replaces the history.
    pub(super) fn set_history(&mut self, n: u32, history: &[u8]) {
        if self.rows.set_history(n, history) {
            self.compact_if_sparse();
        }
    }

    /// Grows the hash table. Fills it in the order of rows, which is much faster than in the order of the old table.
    fn grow(&mut self) {
        let mut table = HashTable::with_capacity(self.table.len() * 2);
        let rows = &self.rows;
        for n in rows.iter() {
            table.insert_unique(spread(rows.hash(n)), n, |n| spread(rows.hash(*n)));
        }
        self.table = table;
    }

    /// Removes a row, which exposes the subject's state in the layers below.
    pub(super) fn remove(&mut self, n: u32, hash: u64) {
        if let Ok(found) = self.table.find_entry(spread(half(hash)), |m| *m == n) {
            found.remove();
        }
        self.rows.remove(n);
        self.compact_if_sparse();
    }

    /// Compacts texts once many are dead.
    fn compact_if_sparse(&mut self) {
        let (all, dead) = self.rows.text_bytes();
        if dead > TEXTS_BYTES_MIN && dead * TEXTS_SLACK > all {
            self.merge();
            self.rows.compact(&self.sorted);
        }
    }

    /// Updates the sorted list.
    pub(super) fn sort(&mut self) {
        if !self.recent.is_empty() {
            self.merge();
        }
    }

    /// Merges the lists without dead rows, whose numbers can be reused.
    fn merge(&mut self) {
        natterjack_subject::effort::spend(self.sorted.len());
        let mut list = std::mem::take(&mut self.sorted);
        order::sort_by_text(&mut self.recent, |n| self.rows.text(n));
        list.append(&mut self.recent);
        let (mut live, dead): (Vec<u32>, Vec<u32>) = list.into_iter().partition(|n| !self.rows.is_dead(*n));
        self.free.extend(dead);
        // The standard sort detects two sorted parts and merges them.
        live.sort_by(|a, b| self.text(*a).cmp(self.text(*b)));
        live.dedup();
        self.sorted = live;
    }

    /// Row numbers from `from` on in order, as of the last [`Self::sort`]; may include dead rows.
    pub(super) fn ordered_from(&self, from: &[u8]) -> &[u32] {
        let start = self.sorted.partition_point(|n| self.text(*n) < from);
        &self.sorted[start..]
    }

    /// Like [`Self::ordered_from`], without dead rows.
    pub(super) fn sorted_from(&self, from: &[u8]) -> impl Iterator<Item = u32> {
        let ordered = self.ordered_from(from).iter().copied();
        ordered.filter(|n| !self.rows.is_dead(*n))
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.rows.memory_bytes()
            + (self.sorted.capacity() + self.recent.capacity() + self.free.capacity()) * 4
            + self.table.allocation_size()
    }
}
