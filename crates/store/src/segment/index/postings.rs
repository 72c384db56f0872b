//! An inverted index for a range of slots: the sorted subjects, and the ascending slots of each. Finds and counts
//! messages for a filter by visiting subjects instead of messages. It is part of a sealed segment's index file; for
//! other messages it is built in memory on demand.

use std::ops::Range;

use bytes::Bytes;
use natterjack_subject::{Filter, FilterSet, effort};
use parking_lot::Mutex;

use super::collector::SubjectTable;
use super::ranks::Ranks;
use crate::codec::{Decoder, Encoder};
use crate::sorted::skip_scan::{self, Next};

/// Size of an entry, bytes: offset of its text, and its first position in the list of slots.
const ENTRY_BYTES: usize = 8;
/// Building [`Ranks`] pays off for a count over at least the list's length divided by this.
const RANKS_DIVISOR: usize = 4;
/// All possible slots.
pub(crate) const ALL_SLOTS: Range<u32> = 0..u32::MAX;

/// Subjects with their slots.
#[derive(Debug)]
pub(crate) struct Postings {
    /// One entry per subject, and a sentinel that ends the last.
    entries: Bytes,
    /// Slots, grouped by subject.
    list: Bytes,
    texts: Bytes,
    /// Cached counts of live slots, valid until the next deletion.
    ranks: Mutex<Option<Ranks>>,
}

/// Deleted slots.
#[derive(Clone, Copy)]
pub(crate) struct DeletedSlots<'a> {
    pub(crate) is_deleted: &'a dyn Fn(u32) -> bool,
    /// Number of deleted slots, which never decreases; `None` if unknown.
    pub(crate) count: Option<usize>,
}

fn word(bytes: &[u8], at: usize) -> u32 {
    bytes
        .get(at..at + 4)
        .and_then(|b| b.try_into().ok())
        .map_or(0, u32::from_le_bytes)
}

/// Whether everything that starts with the literal part of `filter` matches.
pub(crate) fn is_prefix(filter: &Filter) -> bool {
    filter.as_bytes().strip_suffix(b">") == Some(filter.literal_prefix())
}

/// Binary search: returns the first index of `range` for which `is_before` is false. It must be true for all earlier
/// indexes.
fn partition(range: Range<usize>, is_before: impl Fn(usize) -> bool) -> usize {
    let Range { mut start, mut end } = range;
    while start < end {
        let middle = usize::midpoint(start, end);
        if is_before(middle) {
            start = middle + 1;
        } else {
            end = middle;
        }
    }
    start
}

/// Size that [`encode`] writes, bytes.
pub(super) fn encoded_len(table: &SubjectTable) -> usize {
    8 + (table.len() + 1) * ENTRY_BYTES + table.slots() * 4 + table.text_bytes()
}

/// Encodes `table` in the format of [`Postings::parse`].
pub(super) fn encode(table: &SubjectTable, out: &mut Encoder) {
    out.len(table.len());
    out.len(table.slots());
    let (mut text_at, mut position) = (0, 0);
    for (text, count) in table.iter() {
        out.len(text_at);
        out.len(position);
        text_at += text.len();
        position += count;
    }
    out.len(text_at);
    out.len(position);
    table.list().iter().for_each(|slot| out.u32(*slot));
    for (text, _) in table.iter() {
        out.0.extend_from_slice(text);
    }
}

impl Postings {
    /// Builds postings from collected subjects.
    pub(crate) fn of(table: &SubjectTable) -> Option<Self> {
        let mut out = Encoder(Vec::with_capacity(encoded_len(table)));
        encode(table, &mut out);
        Self::parse(&Bytes::from(out.0)).map(|(postings, _)| postings)
    }

    /// Parses the postings at the front of `content`, and also returns the rest.
    pub(super) fn parse(content: &Bytes) -> Option<(Self, Bytes)> {
        let mut fields = Decoder(content);
        let (subjects, slots) = (fields.count()?, fields.count()?);
        let list_at = subjects
            .checked_add(1)?
            .checked_mul(ENTRY_BYTES)?
            .checked_add(8)?;
        let texts_at = list_at.checked_add(slots.checked_mul(4)?)?;
        let end = texts_at
            .checked_add(word(content, list_at - ENTRY_BYTES) as usize)
            .filter(|end| *end <= content.len())?;
        let postings = Self {
            entries: content.slice(8..list_at),
            list: content.slice(list_at..texts_at),
            texts: content.slice(texts_at..end),
            ranks: Mutex::default(),
        };
        Some((postings, content.slice(end..)))
    }

    /// Size of the parsed data, bytes.
    pub(crate) const fn bytes(&self) -> usize {
        self.entries.len() + self.list.len() + self.texts.len()
    }

    /// Additional memory in use, bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.ranks.lock().as_ref().map_or(0, |ranks| ranks.memory_bytes())
    }

    pub(crate) const fn subjects(&self) -> usize {
        (self.entries.len() / ENTRY_BYTES).saturating_sub(1)
    }

    fn field(&self, n: usize, field: usize) -> usize {
        word(&self.entries, n * ENTRY_BYTES + field * 4) as usize
    }

    /// The n-th subject in order.
    pub(crate) fn text(&self, n: usize) -> &[u8] {
        let range = self.field(n, 0)..self.field(n + 1, 0);
        self.texts.get(range).unwrap_or_default()
    }

    /// Positions of these subjects' slots in the list.
    fn positions(&self, subjects: &Range<usize>) -> Range<usize> {
        self.field(subjects.start, 1)..self.field(subjects.end, 1)
    }

    fn slot(&self, position: usize) -> u32 {
        effort::spend(1);
        word(&self.list, position * 4)
    }

    /// Subjects that may match `filter`, because they have its literal prefix.
    fn range(&self, filter: &Filter) -> Range<usize> {
        effort::spend(1);
        let prefix = filter.literal_prefix();
        let all = self.subjects();
        let start = partition(0..all, |n| self.text(n) < prefix);
        if filter.is_literal() {
            return start..start + usize::from(start < all && self.text(start) == prefix);
        }
        let end = partition(start..all, |n| self.text(n).starts_with(prefix));
        start..end
    }

    /// Number of subjects that a skip scan visits for `set`; `None` if they are more than `max`.
    pub(crate) fn visits(&self, set: &FilterSet, max: usize) -> Option<usize> {
        let (mut visits, mut from) = (0, Vec::new());
        if set.scans().len() > max {
            return None;
        }
        for filter in set.scans() {
            let Range { start: mut n, end } = self.range(filter);
            while n < end {
                visits = Some(visits + 1).filter(|visits| *visits <= max)?;
                n = match skip_scan::next(filter, self.text(n), &mut from) {
                    Next::Match => n + 1,
                    Next::SkipTo => skip_scan::seek(n + 1..end, |n| self.text(n) < from.as_slice()),
                    Next::End => end,
                };
            }
        }
        Some(visits)
    }

    /// Upper bound of the number of subjects to visit for `set`.
    pub(crate) fn lookup_cost(&self, set: &FilterSet) -> usize {
        if set.scans().len() > self.subjects() {
            return self.subjects();
        }
        let visits: usize = set.scans().iter().map(|filter| self.range(filter).len()).sum();
        // Each further scan costs a search, even if it visits nothing.
        visits.max(set.scans().len().saturating_sub(1))
    }

    /// Calls `each` with ranges of subjects that match `set`, each subject once.
    fn runs(&self, set: &FilterSet, each: &mut dyn FnMut(Range<usize>)) {
        if set.scans().len() > self.subjects() {
            let matching = (0..self.subjects()).filter(|n| set.matches(self.text(*n)));
            return matching.for_each(|n| each(n..n + 1));
        }
        for (scan, filter) in set.scans().iter().enumerate() {
            let range = self.range(filter);
            if scan == 0 && *filter == set.filters()[0] && (filter.is_literal() || is_prefix(filter)) {
                each(range);
                continue;
            }
            let (mut n, mut from) = (range.start, Vec::new());
            while n < range.end {
                let text = self.text(n);
                n += 1;
                match skip_scan::next(filter, text, &mut from) {
                    Next::Match if !set.belongs_to_scan(scan, text) => {}
                    Next::Match => each(n - 1..n),
                    Next::SkipTo => n = skip_scan::seek(n..range.end, |n| self.text(n) < from.as_slice()),
                    Next::End => break,
                }
            }
        }
    }

    /// Returns the subjects that match `set`.
    pub(crate) fn matching(&self, set: &FilterSet) -> impl Iterator<Item = usize> + use<> {
        let mut found = Vec::new();
        if set.is_all() {
            found.push(0..self.subjects());
        } else {
            self.runs(set, &mut |subjects| found.push(subjects));
        }
        found.into_iter().flatten()
    }

    /// Returns those of a subject's slots that are in `slots`, ascending.
    pub(crate) fn slots_of(&self, subject: usize, slots: &Range<u32>) -> impl Iterator<Item = u32> + use<'_> {
        self.within(self.positions(&(subject..subject + 1)), slots)
            .map(|position| self.slot(position))
    }

    /// Number of live slots in `slots` that match `set`.
    pub(crate) fn count(&self, set: &FilterSet, slots: &Range<u32>, deleted: DeletedSlots<'_>) -> u64 {
        let mut count = 0;
        self.runs(set, &mut |subjects| {
            let positions = self.positions(&subjects);
            count += if *slots == ALL_SLOTS {
                self.count_live(&positions, deleted)
            } else if subjects.len() == 1 {
                self.count_live(&self.within(positions, slots), deleted)
            } else {
                let listed = positions.map(|position| self.slot(position));
                let within = listed.filter(|slot| slots.contains(slot));
                within.filter(|slot| !(deleted.is_deleted)(*slot)).count()
            };
        });
        count as u64
    }

    /// Number of live slots at `positions` of the list.
    fn count_live(&self, positions: &Range<usize>, deleted: DeletedSlots<'_>) -> usize {
        let is_live = |position: usize| !(deleted.is_deleted)(self.slot(position));
        let all = self.list.len() / 4;
        let Some(count) = deleted.count else {
            return positions.clone().filter(|position| is_live(*position)).count();
        };
        if count == 0 {
            return positions.len();
        }
        let mut ranks = self.ranks.lock();
        let known = ranks.take().filter(|ranks| ranks.deleted == count);
        if known.is_none() && positions.len() < all / RANKS_DIVISOR {
            return positions.clone().filter(|position| is_live(*position)).count();
        }
        let known = known.unwrap_or_else(|| Ranks::new(all, count, is_live));
        ranks.insert(known).count(positions, is_live)
    }

    /// Narrows the `positions` of a single subject to those whose slots are in `slots`.
    fn within(&self, positions: Range<usize>, slots: &Range<u32>) -> Range<usize> {
        let start = partition(positions.clone(), |position| self.slot(position) < slots.start);
        start..partition(start..positions.end, |position| self.slot(position) < slots.end)
    }

    /// Calls `pick` with the slots of each matching subject that are in `slots`. It may choose one, and narrow the
    /// range for the next subjects. Returns the last choice.
    fn choose(
        &self,
        set: &FilterSet,
        slots: &Range<u32>,
        pick: impl Fn(Range<usize>, &mut Range<u32>) -> Option<u32>,
    ) -> Option<u32> {
        let mut left = slots.clone();
        let mut found = None;
        self.runs(set, &mut |subjects| {
            for n in subjects {
                let positions = self.within(self.positions(&(n..n + 1)), &left);
                found = pick(positions, &mut left).or(found);
            }
        });
        found
    }

    /// First live slot in `slots` that matches `set`.
    pub(crate) fn next(
        &self,
        set: &FilterSet,
        slots: &Range<u32>,
        is_deleted: &dyn Fn(u32) -> bool,
    ) -> Option<u32> {
        self.choose(set, slots, |mut positions, left| {
            let slot =
                positions.find_map(|position| Some(self.slot(position)).filter(|slot| !is_deleted(*slot)))?;
            left.end = slot;
            Some(slot)
        })
    }

    /// Last live slot in `slots` that matches `set`.
    pub(crate) fn last(
        &self,
        set: &FilterSet,
        slots: &Range<u32>,
        is_deleted: &dyn Fn(u32) -> bool,
    ) -> Option<u32> {
        self.choose(set, slots, |positions, left| {
            let mut positions = positions.rev();
            let slot =
                positions.find_map(|position| Some(self.slot(position)).filter(|slot| !is_deleted(*slot)))?;
            left.start = slot + 1;
            Some(slot)
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::collector::SubjectCollector;
    use super::*;

    const SUBJECTS: [&str; 6] = ["a", "a.b", "a.b.c", "a.x", "b.b", "c.d.e"];
    const FILTERS: [&str; 8] = ["a", "a.>", "*.b", "b.*", "c.d.e", "nobody", "*", "a.b.>"];

    fn set(filters: &[usize]) -> FilterSet {
        let parsed = filters
            .iter()
            .map(|n| Filter::parse(FILTERS[*n].as_bytes()).unwrap());
        FilterSet::new(parsed.collect())
    }

    #[test]
    fn a_wildcard_with_few_values_makes_a_cheap_lookup() {
        let mut subjects = SubjectCollector::default();
        for n in 0..1000 {
            subjects.add(format!("orders.{n}.paid").as_bytes(), n);
        }
        let postings = Postings::of(&subjects.into_table()).unwrap();
        let visits =
            |filter: &[u8]| postings.visits(&FilterSet::new(vec![Filter::parse(filter).unwrap()]), 32);
        assert_eq!(visits(b"*.500.>"), Some(3));
        assert_eq!(visits(b"*.*.open"), None);
    }

    proptest! {
        /// Every query gives the same answer as a scan of all messages.
        #[test]
        fn queries_agree_with_a_scan(
            messages in proptest::collection::vec((0usize..6, any::<bool>(), 1u32..4), 0..60),
            filters in proptest::collection::vec(0usize..8, 1..4),
            (from, to) in (0u32..100, 0u32..160),
        ) {
            let (mut subjects, mut slot, mut model) = (SubjectCollector::default(), 0, Vec::new());
            for (subject, deleted, step) in messages {
                slot += step;
                subjects.add(SUBJECTS[subject].as_bytes(), slot);
                model.push((slot, SUBJECTS[subject], deleted));
            }
            let postings = Postings::of(&subjects.into_table()).unwrap();
            let set = set(&filters);
            let is_deleted = |slot: u32| model.iter().any(|m| m.0 == slot && m.2);
            let is_match = |m: &&(u32, &str, bool)| set.matches(m.1.as_bytes());
            let count = model.iter().filter(|m| m.2).count();
            for deleted in [None, Some(count)].map(|count| DeletedSlots { is_deleted: &is_deleted, count }) {
                let live = model.iter().filter(is_match).filter(|m| !m.2).count();
                prop_assert_eq!(postings.count(&set, &ALL_SLOTS, deleted), live as u64);
            }
            let within: Vec<_> = model.iter().filter(is_match).filter(|m| (from..to).contains(&m.0)).collect();
            let live: Vec<u32> = within.iter().filter(|m| !m.2).map(|m| m.0).collect();
            let range = from..to;
            let (none, some) = (DeletedSlots { is_deleted: &|_| false, count: Some(0) }, DeletedSlots { is_deleted: &is_deleted, count: Some(count) });
            prop_assert_eq!(postings.count(&set, &range, none), within.len() as u64);
            prop_assert_eq!(postings.count(&set, &range, some), live.len() as u64);
            prop_assert_eq!(postings.next(&set, &range, &is_deleted), live.first().copied());
            prop_assert_eq!(postings.last(&set, &range, &is_deleted), live.last().copied());
            let known: std::collections::BTreeSet<&str> = model.iter().filter(is_match).map(|m| m.1).collect();
            prop_assert!(postings.lookup_cost(&set) >= known.len());
        }
    }
}
