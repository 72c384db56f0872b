//! Prefix sums that count the live slots in part of a postings list with two lookups instead of one per slot. Built on
//! demand, and rebuilt after more deletions.

use std::ops::Range;

/// Distance between stored counts, slots.
const STEP: usize = 64;

/// Stored counts.
#[derive(Debug)]
pub(crate) struct Ranks {
    /// Number of deleted slots when the counts were computed.
    pub(super) deleted: usize,
    /// Live slots before every [`STEP`]-th position.
    before: Vec<u32>,
}

impl Ranks {
    /// Counts the live slots of a list of `len`.
    pub(super) fn new(len: usize, deleted: usize, is_live: impl Fn(usize) -> bool) -> Self {
        let mut before = Vec::with_capacity(len / STEP + 1);
        let mut live = 0;
        for position in 0..len {
            if position % STEP == 0 {
                before.push(live);
            }
            live += u32::from(is_live(position));
        }
        if len.is_multiple_of(STEP) {
            before.push(live);
        }
        Self { deleted, before }
    }

    /// Number of live slots before `position`.
    fn rank(&self, position: usize, is_live: &impl Fn(usize) -> bool) -> usize {
        let stored = self.before.get(position / STEP).map_or(0, |n| *n as usize);
        let start = position - position % STEP;
        stored + (start..position).filter(|position| is_live(*position)).count()
    }

    /// Number of live slots in `positions`.
    pub(super) fn count(&self, positions: &Range<usize>, is_live: impl Fn(usize) -> bool) -> usize {
        self.rank(positions.end, &is_live) - self.rank(positions.start, &is_live)
    }

    /// Memory in use, bytes.
    pub(super) const fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.before.capacity() * size_of::<u32>()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn agrees_with_a_linear_count(live in proptest::collection::vec(any::<bool>(), 0..300), a in 0usize..301, b in 0usize..301) {
            let ranks = Ranks::new(live.len(), 0, |position| live[position]);
            let (a, b) = (a.min(live.len()), b.min(live.len()));
            let positions = a.min(b)..a.max(b);
            let expected = live[positions.clone()].iter().filter(|l| **l).count();
            prop_assert_eq!(ranks.count(&positions, |position| live[position]), expected);
        }
    }
}
