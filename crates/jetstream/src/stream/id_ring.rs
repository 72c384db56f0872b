//! Message ids in order of arrival, with a hash table: about 32 bytes per id beside its text. They are in chunks, so
//! that neither growing nor expiry moves them.

use std::collections::VecDeque;
use std::hash::BuildHasher;

use hashbrown::HashTable;
use natterjack_store::Seq;

/// Ids per chunk.
const CHUNK: usize = 1024;

#[derive(Debug)]
struct Entry {
    ts_ns: i64,
    seq: Seq,
    /// End of its text in the chunk; it starts at the end of the previous one.
    text_end: u32,
    is_removed: bool,
}

/// Consecutive entries; all chunks but the last are full.
#[derive(Debug, Default)]
struct Chunk {
    entries: Vec<Entry>,
    texts: Vec<u8>,
}

impl Chunk {
    fn text(&self, at: usize) -> &[u8] {
        let end = |entry: Option<&Entry>| entry.map_or(0, |e| e.text_end as usize);
        let start = end(at.checked_sub(1).and_then(|before| self.entries.get(before)));
        self.texts
            .get(start..end(self.entries.get(at)))
            .unwrap_or_default()
    }
}

#[derive(Debug, Default)]
pub(super) struct IdRing {
    chunks: VecDeque<Chunk>,
    /// Number of expired entries in the first chunk.
    expired: usize,
    /// Number of expired chunks, modulo 2³². Entry numbers are offset by these.
    chunks_before: u32,
    /// Numbers of entries, modulo 2³².
    table: HashTable<u32>,
    hasher: foldhash::fast::RandomState,
    id_bytes: usize,
}

/// Number of entry `at` in the `chunk`-th existing chunk.
fn number(chunks_before: u32, chunk: usize, at: usize) -> u32 {
    let entries = u32::try_from(chunk * CHUNK + at).unwrap_or(u32::MAX);
    chunks_before
        .wrapping_mul(u32::try_from(CHUNK).unwrap_or(u32::MAX))
        .wrapping_add(entries)
}

/// Existing chunk and position of the entry with this number.
fn locate(chunks_before: u32, n: u32) -> (usize, usize) {
    let offset = n.wrapping_sub(number(chunks_before, 0, 0)) as usize;
    (offset / CHUNK, offset % CHUNK)
}

fn text_of(chunks: &VecDeque<Chunk>, chunks_before: u32, n: u32) -> &[u8] {
    let (chunk, at) = locate(chunks_before, n);
    chunks.get(chunk).map_or(&[], |chunk| chunk.text(at))
}

impl IdRing {
    pub(super) fn len(&self) -> usize {
        self.table.len()
    }

    /// Size of all texts, bytes.
    pub(super) const fn id_bytes(&self) -> usize {
        self.id_bytes
    }

    fn find(&self, id: &[u8]) -> Option<u32> {
        let is_match = |n: &u32| text_of(&self.chunks, self.chunks_before, *n) == id;
        self.table.find(self.hasher.hash_one(id), is_match).copied()
    }

    pub(super) fn get(&self, id: &[u8]) -> Option<Seq> {
        self.get_with_time(id).map(|(seq, _)| seq)
    }

    /// Sequence and time stamp of an id.
    pub(super) fn get_with_time(&self, id: &[u8]) -> Option<(Seq, i64)> {
        let (chunk, at) = locate(self.chunks_before, self.find(id)?);
        let entry = self.chunks.get(chunk)?.entries.get(at)?;
        Some((entry.seq, entry.ts_ns))
    }

    /// Adds an id, which must not be present.
    pub(super) fn push(&mut self, id: &[u8], seq: Seq, ts_ns: i64) {
        if self.chunks.back().is_none_or(|c| c.entries.len() == CHUNK) {
            self.chunks.push_back(Chunk::default());
        }
        let last = self.chunks.len() - 1;
        let chunk = &mut self.chunks[last];
        chunk.texts.extend_from_slice(id);
        chunk.entries.push(Entry {
            ts_ns,
            seq,
            text_end: u32::try_from(chunk.texts.len()).unwrap_or(u32::MAX),
            is_removed: false,
        });
        let n = number(self.chunks_before, last, chunk.entries.len() - 1);
        if chunk.entries.len() == CHUNK {
            chunk.texts.shrink_to_fit();
        }
        self.id_bytes += id.len();
        let (chunks, before, hasher) = (&self.chunks, self.chunks_before, &self.hasher);
        self.table.insert_unique(hasher.hash_one(id), n, |n| {
            hasher.hash_one(text_of(chunks, before, *n))
        });
    }

    /// Removes an id.
    pub(super) fn remove(&mut self, id: &[u8]) {
        let (chunks, before) = (&self.chunks, self.chunks_before);
        let is_match = |n: &u32| text_of(chunks, before, *n) == id;
        let Ok(found) = self.table.find_entry(self.hasher.hash_one(id), is_match) else {
            return;
        };
        let (n, _) = found.remove();
        let (chunk, at) = locate(before, n);
        if let Some(entry) = self.chunks.get_mut(chunk).and_then(|c| c.entries.get_mut(at)) {
            entry.is_removed = true;
            self.id_bytes -= id.len();
        }
        if self.table.is_empty() {
            // If all entries were removed, their memory is freed.
            self.chunks.clear();
            (self.expired, self.chunks_before) = (0, 0);
        }
    }

    /// Time stamp of the oldest id.
    pub(super) fn first_ts_ns(&self) -> Option<i64> {
        let first = self.chunks.front()?.entries.get(self.expired)?;
        Some(first.ts_ns)
    }

    /// Removes the oldest id.
    pub(super) fn pop(&mut self) {
        let Some(first) = self.chunks.front() else { return };
        let Some(entry) = first.entries.get(self.expired) else {
            return;
        };
        if !entry.is_removed {
            let text = first.text(self.expired);
            self.id_bytes -= text.len();
            let n = number(self.chunks_before, 0, self.expired);
            if let Ok(found) = self
                .table
                .find_entry(self.hasher.hash_one(text), |known| *known == n)
            {
                found.remove();
            }
        }
        self.expired += 1;
        if self.expired == first.entries.len() {
            self.chunks.pop_front();
            self.expired = 0;
            self.chunks_before = self.chunks_before.wrapping_add(1);
            self.shrink();
        }
    }

    /// Shrinks a table that is mostly empty.
    fn shrink(&mut self) {
        if self.table.len() * 8 < self.table.capacity() {
            let (chunks, before, hasher) = (&self.chunks, self.chunks_before, &self.hasher);
            self.table.shrink_to(self.table.len() * 2, |n| {
                hasher.hash_one(text_of(chunks, before, *n))
            });
        }
    }

    /// All ids, in order of arrival.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&[u8], Seq, i64)> {
        let places = self.chunks.iter().enumerate().flat_map(move |(n, chunk)| {
            let start = if n == 0 { self.expired } else { 0 };
            (start..chunk.entries.len()).map(move |at| (chunk, at))
        });
        places.filter_map(|(chunk, at)| {
            let entry = &chunk.entries[at];
            (!entry.is_removed).then(|| (chunk.text(at), entry.seq, entry.ts_ns))
        })
    }

    /// Approximate memory in use, bytes.
    #[cfg(test)]
    fn memory_bytes(&self) -> usize {
        let chunks = self.chunks.iter();
        let chunks = chunks.map(|c| c.entries.capacity() * size_of::<Entry>() + c.texts.capacity());
        chunks.sum::<usize>() + self.table.allocation_size()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[derive(Debug, Clone)]
    enum Step {
        Push(u16),
        Remove(u16),
        Pop(u16),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            20 => (0u16..4000).prop_map(Step::Push),
            3 => (0u16..4000).prop_map(Step::Remove),
            1 => (0u16..60).prop_map(Step::Pop),
        ]
    }

    fn id(n: u16) -> Vec<u8> {
        format!("id-{n}").into_bytes()
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]
        #[test]
        fn agrees_with_a_list(steps in proptest::collection::vec(step(), 0..4000)) {
            let (mut ring, mut model) = (IdRing::default(), Vec::<(u16, u64)>::new());
            // Make the entry numbers wrap around during the test.
            ring.chunks_before = u32::MAX - 1;
            for (n, step) in (1u64..).zip(steps) {
                match step {
                    Step::Push(k) if model.iter().all(|(known, _)| *known != k) => {
                        ring.push(&id(k), Seq(n), n.cast_signed());
                        model.push((k, n));
                    }
                    Step::Push(k) => prop_assert!(ring.get(&id(k)).is_some()),
                    Step::Remove(k) => {
                        ring.remove(&id(k));
                        model.retain(|(known, _)| *known != k);
                    }
                    Step::Pop(count) => {
                        let end = model.get(usize::from(count)).map_or(i64::MAX, |(_, n)| n.cast_signed());
                        while ring.first_ts_ns().is_some_and(|ts| ts < end) {
                            ring.pop();
                        }
                        model.drain(..usize::from(count).min(model.len()));
                    }
                }
            }
            let expected: Vec<_> = model.iter().map(|(k, n)| (id(*k), Seq(*n), n.cast_signed())).collect();
            let got: Vec<_> = ring.iter().map(|(id, seq, ts)| (id.to_vec(), seq, ts)).collect();
            prop_assert_eq!(got, expected);
            prop_assert_eq!(ring.len(), model.len());
            prop_assert_eq!(ring.id_bytes(), model.iter().map(|(k, _)| id(*k).len()).sum::<usize>());
            for (k, n) in &model {
                prop_assert_eq!(ring.get(&id(*k)), Some(Seq(*n)));
            }
        }
    }

    #[test]
    fn an_id_takes_little_memory() {
        let mut ring = IdRing::default();
        for n in 0..200_000u64 {
            ring.push(format!("{n:032x}").as_bytes(), Seq(n), 0);
        }
        let bytes = ring.memory_bytes() / ring.len();
        assert!(bytes < 75, "{bytes}");
        while ring.first_ts_ns().is_some() {
            ring.pop();
        }
        assert!(ring.memory_bytes() < 64 * 1024, "{}", ring.memory_bytes());
    }
}
