//! Rows of a memtable, in copy-on-write chunks. Cloning a large table is instant, the clone never changes, and only
//! chunks modified afterwards take extra memory. No large allocation is ever moved.

use std::sync::Arc;

use super::SubjectState;
use super::block::LayerEntry;
use super::texts::{TextAt, Texts, extend, make_unique, number, to_index};
use crate::ids::Seq;
use crate::sorted::order;

/// Rows per chunk.
const CHUNK_ROWS: usize = 512;
/// Histories are allocated in multiples of this, bytes, so that a growing one is rarely moved.
const HISTORY_ALIGN: u16 = 8;

#[derive(Debug, Clone)]
struct Entry {
    last: u64,
    first_bound: u64,
    text: TextAt,
    /// Half of the text's hash.
    hash: u32,
    count: u32,
    /// Count in the layers below.
    below: u32,
    text_len: u16,
    last_stale: bool,
    /// Whether the row was removed.
    dead: bool,
}

const _: () = assert!(size_of::<Entry>() == 40);

/// Location of a row's history among the texts, and its allocated size.
#[derive(Debug, Clone, Copy, Default)]
struct HistoryAt {
    text: TextAt,
    len: u16,
    capacity: u16,
}

impl Entry {
    fn text_len(&self) -> usize {
        usize::from(self.text_len)
    }
}

/// Rows with stable numbers, and their texts.
#[derive(Debug, Clone, Default)]
pub(super) struct Rows {
    chunks: Vec<Arc<Vec<Entry>>>,
    texts: Texts,
    /// Histories of each chunk's rows; rows after the end have none.
    histories: Vec<Arc<Vec<HistoryAt>>>,
    /// Number of assigned row numbers.
    allocated: usize,
    /// Capacity of all chunks, in rows.
    capacity: usize,
    /// Number of live rows.
    live: usize,
    /// Bytes of dead texts and of moved histories.
    texts_dead: usize,
}

/// Saturates counts above four billion.
fn narrow(count: u64) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

impl Rows {
    fn entry(&self, n: u32) -> &Entry {
        &self.chunks[to_index(n) / CHUNK_ROWS][to_index(n) % CHUNK_ROWS]
    }

    fn entry_mut(&mut self, n: u32) -> &mut Entry {
        &mut make_unique(&mut self.chunks[to_index(n) / CHUNK_ROWS])[to_index(n) % CHUNK_ROWS]
    }

    fn text_of(&self, entry: &Entry) -> &[u8] {
        self.texts.at(entry.text, entry.text_len())
    }

    /// Number of live rows.
    pub(super) const fn len(&self) -> usize {
        self.live
    }

    pub(super) fn text(&self, n: u32) -> &[u8] {
        self.text_of(self.entry(n))
    }

    /// Whether row `n` is for `subject`, whose half hash is `hash`.
    pub(super) fn matches(&self, n: u32, subject: &[u8], hash: u32) -> bool {
        let entry = self.entry(n);
        entry.hash == hash && self.text_of(entry) == subject
    }

    pub(super) fn hash(&self, n: u32) -> u32 {
        self.entry(n).hash
    }

    pub(super) fn is_dead(&self, n: u32) -> bool {
        self.entry(n).dead
    }

    pub(super) fn layer_entry(&self, n: u32) -> LayerEntry {
        let entry = self.entry(n);
        LayerEntry {
            state: SubjectState {
                count: u64::from(entry.count),
                last: Seq(entry.last),
                last_stale: entry.last_stale,
                first_bound: Seq(entry.first_bound),
            },
            below: u64::from(entry.below),
        }
    }

    /// Sets the state of a row's subject.
    pub(super) fn set(&mut self, n: u32, state: SubjectState) {
        let entry = self.entry_mut(n);
        entry.count = narrow(state.count);
        entry.last = state.last.0;
        entry.last_stale = state.last_stale;
        entry.first_bound = state.first_bound.0;
    }

    /// Adds a row under a free number, or under a new one; returns the number.
    pub(super) fn insert(
        &mut self,
        free: Option<u32>,
        subject: &[u8],
        hash: u32,
        state: SubjectState,
        below: u64,
    ) -> u32 {
        let entry = Entry {
            last: state.last.0,
            first_bound: state.first_bound.0,
            text: self.texts.push(subject),
            hash,
            count: narrow(state.count),
            below: narrow(below),
            text_len: u16::try_from(subject.len()).unwrap_or(u16::MAX),
            last_stale: state.last_stale,
            dead: false,
        };
        self.live += 1;
        if let Some(n) = free {
            *self.entry_mut(n) = entry;
            return n;
        }
        if self.allocated.is_multiple_of(CHUNK_ROWS) {
            self.chunks.push(Arc::default());
        }
        if let Some(chunk) = self.chunks.last_mut() {
            self.capacity += extend(make_unique(chunk), &[entry], CHUNK_ROWS);
        }
        self.allocated += 1;
        number(self.allocated - 1)
    }

    /// Marks a row as dead.
    pub(super) fn remove(&mut self, n: u32) {
        let entry = self.entry_mut(n);
        entry.dead = true;
        let len = entry.text_len();
        self.texts_dead += len;
        self.live -= 1;
        if let Some(history) = self.history_mut(n) {
            let capacity = std::mem::take(history).capacity;
            self.texts_dead += usize::from(capacity);
        }
    }

    fn history_mut(&mut self, n: u32) -> Option<&mut HistoryAt> {
        let chunk = self.histories.get_mut(to_index(n) / CHUNK_ROWS)?;
        make_unique(chunk).get_mut(to_index(n) % CHUNK_ROWS)
    }

    /// History of a row's subject, if known.
    pub(super) fn history(&self, n: u32) -> &[u8] {
        let chunk = self.histories.get(to_index(n) / CHUNK_ROWS);
        let history = chunk.and_then(|chunk| chunk.get(to_index(n) % CHUNK_ROWS));
        let history = history.copied().unwrap_or_default();
        self.texts.at(history.text, usize::from(history.len))
    }

    /// Replaces the history. Returns whether it was moved.
    pub(super) fn set_history(&mut self, n: u32, history: &[u8]) -> bool {
        if history.is_empty() && self.histories.len() <= to_index(n) / CHUNK_ROWS {
            return false;
        }
        while self.histories.len() <= to_index(n) / CHUNK_ROWS {
            self.histories
                .push(Arc::new(vec![HistoryAt::default(); CHUNK_ROWS]));
        }
        let Some(slot) = self.history_mut(n) else {
            return false;
        };
        let len = u16::try_from(history.len()).unwrap_or(0);
        let before = *slot;
        slot.len = len;
        if len <= before.capacity {
            self.texts.set(before.text, &history[..usize::from(len)]);
            return false;
        }
        let capacity = len.next_multiple_of(HISTORY_ALIGN);
        let mut bytes = [history, &[0; HISTORY_ALIGN as usize]].concat();
        bytes.truncate(usize::from(capacity));
        let text = self.texts.push(&bytes);
        if let Some(slot) = self.history_mut(n) {
            *slot = HistoryAt { text, len, capacity };
        }
        self.texts_dead += usize::from(before.capacity);
        true
    }

    /// Size of all texts, and of dead ones, bytes.
    pub(super) const fn text_bytes(&self) -> (usize, usize) {
        (self.texts.bytes, self.texts_dead)
    }

    /// Compacts texts in this order; `order` must have all live rows.
    pub(super) fn compact(&mut self, order: &[u32]) {
        let mut texts = Texts::default();
        for n in order {
            let text = texts.push(self.text(*n));
            self.entry_mut(*n).text = text;
            let history = texts.push(self.history(*n));
            if let Some(slot) = self.history_mut(*n) {
                // Without spare capacity, which is allocated when needed.
                *slot = HistoryAt {
                    text: history,
                    capacity: slot.len,
                    ..*slot
                };
            }
        }
        self.texts = texts;
        self.texts_dead = 0;
    }

    /// All live rows, by number.
    pub(super) fn iter(&self) -> impl Iterator<Item = u32> {
        let entries = self.chunks.iter().flat_map(|chunk| chunk.iter());
        let numbered = entries.enumerate().filter(|(_, entry)| !entry.dead);
        numbered.map(|(n, _)| number(n))
    }

    /// Rows from `from` on, sorted by text.
    pub(super) fn ordered_from(&self, from: &[u8]) -> Vec<u32> {
        let mut list: Vec<u32> = self.iter().filter(|n| self.text(*n) >= from).collect();
        order::sort_by_text(&mut list, |n| self.text(n));
        list
    }

    /// Memory needed while sorting, bytes.
    pub(super) const fn sorting_bytes(&self) -> usize {
        self.live * order::ITEM_BYTES
    }

    /// Sum of [`LayerEntry::delta`] of the subjects that start with `prefix`.
    pub(super) fn delta(&self, prefix: &[u8]) -> i64 {
        self.iter()
            .filter(|n| self.text(*n).starts_with(prefix))
            .map(|n| self.layer_entry(n).delta())
            .sum()
    }

    pub(super) const fn memory_bytes(&self) -> usize {
        let histories = self.histories.len() * CHUNK_ROWS * size_of::<HistoryAt>();
        self.texts.capacity + self.capacity * size_of::<Entry>() + histories
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::subjects::texts::TEXTS_BYTES;

    fn state(count: u64) -> SubjectState {
        SubjectState {
            count,
            last: Seq(count),
            last_stale: false,
            first_bound: Seq(1),
        }
    }

    #[test]
    fn a_copy_stays_as_it_is() {
        let mut rows = Rows::default();
        let count = u32::try_from(3 * CHUNK_ROWS).unwrap();
        for n in 0..count {
            let text = format!("subject.{n:060}");
            assert_eq!(rows.insert(None, text.as_bytes(), n, state(1), 0), n);
        }
        let copy = rows.clone();
        let shared = || rows.chunks.iter().zip(&copy.chunks);
        assert!(shared().all(|(a, b)| Arc::ptr_eq(a, b)), "nothing was copied");
        assert!(rows.texts.chunks.len() > 1);
        assert!(rows.memory_bytes() < to_index(count) * (size_of::<Entry>() + 69) + TEXTS_BYTES);
        rows.set(7, state(9));
        rows.remove(8);
        rows.insert(Some(8), b"another", 8, state(5), 0);
        rows.insert(None, b"one more", count, state(6), 0);
        let order: Vec<u32> = rows.ordered_from(b"");
        rows.compact(&order);
        assert_eq!((rows.len(), copy.len()), (to_index(count) + 1, to_index(count)));
        assert_eq!(
            (rows.layer_entry(7).state, copy.layer_entry(7).state),
            (state(9), state(1))
        );
        assert_eq!(rows.text(8), b"another");
        for n in copy.iter() {
            assert_eq!(copy.text(n), format!("subject.{n:060}").as_bytes());
            assert_eq!(copy.layer_entry(n).state, state(1));
        }
        let kept = rows
            .chunks
            .iter()
            .zip(&copy.chunks)
            .filter(|(a, b)| Arc::ptr_eq(a, b));
        let capacity: usize = rows.chunks.iter().map(|chunk| chunk.capacity()).sum();
        assert_eq!(rows.capacity, capacity, "a copied chunk keeps its capacity");
        assert_eq!(kept.count(), 0, "texts moved, so all entries changed");
    }

    #[test]
    fn a_change_copies_one_chunk() {
        let mut rows = Rows::default();
        for n in 0..u32::try_from(4 * CHUNK_ROWS).unwrap() {
            rows.insert(None, &n.to_be_bytes(), n, state(1), 0);
        }
        let copy = rows.clone();
        rows.set(0, state(2));
        rows.set(1, state(2));
        let kept = rows
            .chunks
            .iter()
            .zip(&copy.chunks)
            .filter(|(a, b)| Arc::ptr_eq(a, b));
        assert_eq!(kept.count(), 3);
    }
}
