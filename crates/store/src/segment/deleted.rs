//! Bitmap of the deleted slots of a segment. Only truncation removes slots from it.

use std::sync::Arc;

use crate::codec::{Decoder, Encoder};

/// Sets with at most this many ranges stay run-length encoded, which earlier versions can read.
const RUNS_MAX: usize = 4096;
/// Slot numbers have 32 bits.
const SLOTS_MAX: usize = u32::MAX as usize;

/// A set of slot numbers. Clones share the bits until one of them changes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SlotSet {
    words: Arc<Vec<u64>>,
    len: usize,
}

impl SlotSet {
    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    /// Memory in use, bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.words.capacity() * size_of::<u64>()
    }

    pub(crate) fn contains(&self, slot: usize) -> bool {
        self.words
            .get(slot / 64)
            .is_some_and(|w| w >> (slot % 64) & 1 == 1)
    }

    /// Adds a slot. Returns `false` if it was already present.
    pub(crate) fn insert(&mut self, slot: usize) -> bool {
        let is_new = !self.contains(slot);
        if is_new {
            self.extend([slot]);
        }
        is_new
    }

    /// Number of slots in the set from `from` up to `end`, exclusive.
    pub(crate) fn count(&self, from: usize, end: usize) -> usize {
        let mut count = 0;
        for n in from / 64..end.div_ceil(64).min(self.words.len()) {
            let from_mask = u64::MAX << from.saturating_sub(n * 64).min(63);
            let end_mask = u64::MAX >> (64 - (end - n * 64).min(64));
            count += (self.words[n] & from_mask & end_mask).count_ones() as usize;
        }
        count
    }

    /// Removes slots from `end` on.
    pub(crate) fn truncate(&mut self, end: usize) {
        let words = Arc::make_mut(&mut self.words);
        words.truncate(end.div_ceil(64));
        if let Some(word) = words.get_mut(end / 64) {
            *word &= (1 << (end % 64)) - 1;
        }
        self.len = words.iter().map(|w| w.count_ones() as usize).sum();
    }

    /// First slot from `from` up to `end`, exclusive, that is not in the set.
    pub(crate) fn next_absent(&self, from: usize, end: usize) -> Option<usize> {
        let mut slot = from;
        while slot < end {
            let Some(word) = self.words.get(slot / 64) else {
                return Some(slot);
            };
            let free = !word >> (slot % 64);
            if free != 0 {
                let found = slot + free.trailing_zeros() as usize;
                return (found < end).then_some(found);
            }
            slot = (slot / 64 + 1) * 64;
        }
        None
    }

    /// The last slot at or before `from` that is not in the set.
    pub(crate) fn previous_absent(&self, from: usize) -> Option<usize> {
        let mut slot = from;
        loop {
            let Some(word) = self.words.get(slot / 64) else {
                return Some(slot);
            };
            let shift = 63 - slot % 64;
            let free = !word << shift;
            if free != 0 {
                return Some(slot - free.leading_zeros() as usize);
            }
            slot = (slot / 64 * 64).checked_sub(1)?;
        }
    }

    /// Runs of slots in the set, as (first, count).
    fn runs(&self) -> impl Iterator<Item = (usize, usize)> {
        let mut from = 0;
        std::iter::from_fn(move || {
            let first = self.next_present(from)?;
            from = self.next_absent(first, usize::MAX)?;
            Some((first, from - first))
        })
    }

    /// First slot from `from` on that is in the set.
    pub(crate) fn next_present(&self, from: usize) -> Option<usize> {
        let mut words = self.words.iter().enumerate().skip(from / 64);
        words.find_map(|(n, word)| {
            let rest = word & u64::MAX << from.saturating_sub(n * 64);
            (rest != 0).then(|| n * 64 + rest.trailing_zeros() as usize)
        })
    }

    /// Whether the set has many runs, which would take more space than its bits.
    pub(crate) fn prefers_bitmap(&self) -> bool {
        self.runs().nth(RUNS_MAX.max(self.words.len())).is_some()
    }

    /// Encodes the set as runs, or as a bitmap if that is smaller and the format has bitmaps.
    pub(crate) fn encode(&self, out: &mut Encoder, has_bitmaps: bool) {
        let is_bitmap = has_bitmaps && self.prefers_bitmap();
        if has_bitmaps {
            out.u8(is_bitmap.into());
        }
        if is_bitmap {
            out.len(self.words.len());
            return self.words.iter().for_each(|word| out.u64(*word));
        }
        out.len(self.runs().count());
        for (first, count) in self.runs() {
            out.len(first);
            out.len(count);
        }
    }

    pub(crate) fn decode(fields: &mut Decoder<'_>, has_bitmaps: bool) -> Option<Self> {
        if has_bitmaps && fields.u8()? != 0 {
            let words: Vec<u64> = (0..fields.count()?)
                .map(|_| fields.u64())
                .collect::<Option<_>>()?;
            let len = words.iter().map(|word| word.count_ones() as usize).sum();
            return Some(Self {
                words: Arc::new(words),
                len,
            });
        }
        let mut set = Self::default();
        for _ in 0..fields.count()? {
            let first = fields.count()?;
            set.extend(
                first
                    ..first
                        .checked_add(fields.count()?)
                        .filter(|end| *end <= SLOTS_MAX)?,
            );
        }
        Some(set)
    }
}

impl Extend<usize> for SlotSet {
    fn extend<I: IntoIterator<Item = usize>>(&mut self, slots: I) {
        let words = Arc::make_mut(&mut self.words);
        for slot in slots {
            let (word, bit) = (slot / 64, 1 << (slot % 64));
            if word >= words.len() {
                words.resize(word + 1, 0);
            }
            self.len += usize::from(words[word] & bit == 0);
            words[word] |= bit;
        }
    }
}

#[cfg(test)]
impl FromIterator<usize> for SlotSet {
    fn from_iter<I: IntoIterator<Item = usize>>(slots: I) -> Self {
        let mut set = Self::default();
        set.extend(slots);
        set
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn scattered_slots_are_stored_as_a_bitmap() {
        for (step, is_bitmap, bytes) in [(2, true, 12_509), (100, false, 8_005), (1, false, 13)] {
            let (set, mut out) = (
                (0..100_000).step_by(step).collect::<SlotSet>(),
                Encoder::default(),
            );
            set.encode(&mut out, true);
            assert_eq!((set.prefers_bitmap(), out.0.len()), (is_bitmap, bytes));
            assert_eq!(SlotSet::decode(&mut Decoder(&out.0), true), Some(set));
            assert_eq!(SlotSet::decode(&mut Decoder(&out.0[..bytes - 1]), true), None);
        }
    }

    proptest! {
        #[test]
        fn agrees_with_a_set(slots in proptest::collection::vec(0usize..300, 0..200), from in 0usize..320, end in 0usize..320) {
            let mut set = SlotSet::default();
            let mut model = BTreeSet::new();
            for slot in slots {
                prop_assert_eq!(set.insert(slot), model.insert(slot));
            }
            prop_assert_eq!(set.len(), model.len());
            prop_assert_eq!(set.count(from, end), model.iter().filter(|s| (from..end).contains(*s)).count());
            prop_assert_eq!(set.next_absent(from, 310), (from..310).find(|s| !model.contains(s)));
            prop_assert_eq!(set.previous_absent(from), (0..=from).rev().find(|s| !model.contains(s)));
            let from_runs: BTreeSet<usize> = set.runs().flat_map(|(first, count)| first..first + count).collect();
            prop_assert_eq!(from_runs, model);
        }
    }
}
