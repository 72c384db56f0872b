//! Collections of filters: a set that checks whether any filter matches, and a trie that finds the keys whose filters
//! match.

use std::collections::HashMap;
use std::sync::Arc;

use crate::effort;
use crate::index::SubjectIndex;
use crate::subject::Filter;
use crate::sublist::{MatchSet, Sublist, Subscriber};
use crate::token::FULL;

/// From this many filters on, a set uses an index instead of trying each filter.
const INDEXED_MIN: usize = 12;
/// Most wildcard filters under one literal prefix that are scanned one by one.
const SEPARATE_SCANS_MAX: usize = 64;

/// What a long set keeps to avoid trying each filter.
#[derive(Debug)]
struct Index {
    subjects: SubjectIndex,
    /// See [`FilterSet::scans`]; `None` if those are the filters themselves.
    merged: Option<MergedScans>,
}

/// The scans of a set in which some filters share one.
#[derive(Debug)]
struct MergedScans {
    /// In the order of their first filters.
    scans: Vec<Filter>,
    /// For each filter, the position of its scan.
    scan_of: Vec<usize>,
}

impl MergedScans {
    /// Replaces each large group of wildcard filters under a common prefix with the scan of that prefix.
    fn of(filters: &[Filter]) -> Option<Self> {
        let wildcards = filters
            .iter()
            .enumerate()
            .filter(|(_, filter)| !filter.is_literal());
        let mut by_prefix: Vec<_> = wildcards
            .map(|(n, filter)| (filter.literal_prefix(), n))
            .collect();
        effort::spend(by_prefix.len());
        by_prefix.sort_unstable();
        let (mut shared, mut rest) = (HashMap::new(), &by_prefix[..]);
        while let Some(&(prefix, _)) = rest.first() {
            let group;
            (group, rest) = rest.split_at(rest.partition_point(|(other, _)| other.starts_with(prefix)));
            if group.len() > SEPARATE_SCANS_MAX {
                shared.extend(group.iter().map(|(_, n)| (*n, prefix)));
            }
        }
        if shared.is_empty() {
            return None;
        }
        let (mut scans, mut by_shared_prefix) = (Vec::new(), HashMap::new());
        let mut add = |scan: Filter| {
            scans.push(scan);
            scans.len() - 1
        };
        let scan_of = filters
            .iter()
            .enumerate()
            .map(|(n, filter)| match shared.get(&n) {
                None => add(filter.clone()),
                Some(&prefix) => *by_shared_prefix.entry(prefix).or_insert_with(|| {
                    add(Filter::parse(&[prefix, FULL].concat()).unwrap_or_else(|_| Filter::all()))
                }),
            });
        let scan_of = scan_of.collect();
        Some(Self { scans, scan_of })
    }
}

/// A set of filters that matches if any of them does. An empty set matches everything.
#[derive(Debug, Clone, Default)]
pub struct FilterSet {
    filters: Vec<Filter>,
    /// Built for sets of at least `INDEXED_MIN` filters.
    index: Option<Arc<Index>>,
}

impl PartialEq for FilterSet {
    fn eq(&self, other: &Self) -> bool {
        self.filters == other.filters
    }
}

impl Eq for FilterSet {}

impl FilterSet {
    /// A set of `filters`; an empty list or one that contains `>` restricts nothing.
    #[must_use]
    pub fn new(mut filters: Vec<Filter>) -> Self {
        if filters.iter().any(Filter::is_all) {
            filters.clear();
        }
        let is_long = filters.len() >= INDEXED_MIN;
        let index = is_long.then(|| {
            Arc::new(Index {
                subjects: SubjectIndex::of(filters.iter().map(Filter::as_bytes)),
                merged: MergedScans::of(&filters),
            })
        });
        Self { filters, index }
    }

    /// The set that matches everything.
    #[must_use]
    pub fn all() -> Self {
        Self::default()
    }

    /// Whether nothing is restricted.
    #[must_use]
    pub fn is_all(&self) -> bool {
        self.filters.is_empty()
    }

    /// The filters; empty when nothing is restricted.
    #[must_use]
    pub fn filters(&self) -> &[Filter] {
        &self.filters
    }

    /// Whether the literal `subject` matches.
    #[must_use]
    pub fn matches(&self, subject: &[u8]) -> bool {
        self.filters.is_empty() || self.first_match(subject).is_some()
    }

    /// The position of the first filter that matches the literal `subject`.
    #[must_use]
    pub fn first_match(&self, subject: &[u8]) -> Option<usize> {
        match &self.index {
            Some(index) => index.subjects.covering(subject, None).map(|n| n as usize),
            None => self.filters.iter().position(|f| f.matches(subject)),
        }
    }

    /// The filters with which to search a sorted list for the set's subjects, such that the work does not grow with
    /// the product of filters and subjects. They may match more than the set; see [`Self::belongs_to_scan`].
    #[must_use]
    pub fn scans(&self) -> &[Filter] {
        self.merged().map_or(&self.filters, |merged| &merged.scans)
    }

    /// Whether `subject`, which the n-th scan has found, matches the set and is counted by that scan and no other.
    #[must_use]
    pub fn belongs_to_scan(&self, n: usize, subject: &[u8]) -> bool {
        let scan_of = |filter: usize| self.merged().map_or(filter, |merged| merged.scan_of[filter]);
        self.filters.len() <= 1 || self.first_match(subject).map(scan_of) == Some(n)
    }

    fn merged(&self) -> Option<&MergedScans> {
        self.index.as_ref()?.merged.as_ref()
    }
}

#[derive(Debug, Clone)]
struct Entry<K> {
    filter: Arc<[u8]>,
    key: K,
}

impl<K: Copy + Eq + std::hash::Hash> Subscriber for Entry<K> {
    type Id = K;

    fn id(&self) -> K {
        self.key
    }

    fn subject(&self) -> &[u8] {
        &self.filter
    }

    fn queue(&self) -> Option<&[u8]> {
        None
    }
}

/// Maps filters to keys, and finds the keys for a literal subject without scanning all filters.
#[derive(Debug)]
pub struct FilterTrie<K: Copy + Eq + std::hash::Hash> {
    trie: Sublist<Entry<K>>,
    scratch: MatchSet<Entry<K>>,
}

impl<K: Copy + Eq + std::hash::Hash> Default for FilterTrie<K> {
    fn default() -> Self {
        Self {
            trie: Sublist::with_cache(false),
            scratch: MatchSet::default(),
        }
    }
}

impl<K: Copy + Eq + std::hash::Hash> FilterTrie<K> {
    /// Adds `filter` for `key`. A key may have several filters.
    pub fn insert(&mut self, filter: &Filter, key: K) {
        let inserted = self.trie.insert(Entry {
            filter: filter.as_bytes().into(),
            key,
        });
        debug_assert!(inserted.is_ok(), "a Filter is valid");
    }

    /// Removes `filter` for `key`. Returns whether it was present.
    pub fn remove(&mut self, filter: &Filter, key: K) -> bool {
        self.trie.remove(&Entry {
            filter: filter.as_bytes().into(),
            key,
        })
    }

    /// Calls `each` for every key with a filter that matches the literal `subject`; once per matching filter.
    pub fn for_each_match(&mut self, subject: &[u8], mut each: impl FnMut(K)) {
        if self.trie.is_empty() {
            return;
        }
        self.scratch.clear();
        self.trie.match_into(subject, &mut self.scratch);
        for entry in &self.scratch.plain {
            each(entry.key);
        }
    }

    /// Number of filters.
    #[must_use]
    pub fn len(&self) -> usize {
        self.trie.len()
    }

    /// Whether there is no filter.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.trie.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter(text: &str) -> Filter {
        Filter::parse(text.as_bytes()).unwrap()
    }

    #[test]
    fn sets() {
        let set = FilterSet::new(vec![filter("a.*"), filter("b")]);
        assert!(set.matches(b"a.x") && set.matches(b"b") && !set.matches(b"c"));
        assert!(FilterSet::new(vec![filter(">"), filter("b")]).is_all());
        assert!(FilterSet::all().matches(b"anything"));
    }

    #[test]
    fn a_long_set_finds_the_same_as_a_short_one() {
        let texts: Vec<String> = (0..40).map(|n| format!("a.{n}")).collect();
        let mut filters: Vec<Filter> = texts.iter().map(|t| filter(t)).collect();
        filters.push(filter("b.*"));
        let set = FilterSet::new(filters.clone());
        for subject in ["a.7", "a.39", "a.40", "b.x", "b", "a"] {
            let tried = filters.iter().position(|f| f.matches(subject.as_bytes()));
            assert_eq!(set.first_match(subject.as_bytes()), tried, "{subject}");
            assert_eq!(set.matches(subject.as_bytes()), tried.is_some());
        }
        assert_eq!(set, FilterSet::new(filters));
    }

    #[test]
    fn many_wildcards_under_one_prefix_share_a_scan() {
        let mut filters = vec![filter("a.1.7"), filter("b.*")];
        filters.extend(
            (0..100)
                .flat_map(|n| [format!("a.*.{n}"), format!("a.{n}.*.z")])
                .map(|t| filter(&t)),
        );
        filters.extend((0..100).map(|n| filter(&format!("c.{n}.>"))));
        let set = FilterSet::new(filters);
        assert_eq!(set.scans()[..4], ["a.1.7", "b.*", "a.>", "c.0.>"].map(filter));
        assert_eq!(set.scans().len(), 103);
        for subject in ["a.1.7", "a.2.7", "a.2.x", "a.5.y.z", "b.x", "c.99.x", "c.100.x"].map(str::as_bytes) {
            let scans = set.scans().iter().enumerate();
            let owners = scans.filter(|(n, scan)| scan.matches(subject) && set.belongs_to_scan(*n, subject));
            assert_eq!(owners.count(), usize::from(set.matches(subject)));
        }
    }

    #[test]
    fn trie_finds_keys() {
        let mut trie = FilterTrie::default();
        trie.insert(&filter("a.*"), 1);
        trie.insert(&filter("a.b"), 2);
        trie.insert(&filter("b.>"), 3);
        let mut found = Vec::new();
        trie.for_each_match(b"a.b", |k| found.push(k));
        found.sort_unstable();
        assert_eq!(found, [1, 2]);
        assert!(trie.remove(&filter("a.*"), 1) && !trie.remove(&filter("a.*"), 1));
        found.clear();
        trie.for_each_match(b"a.b", |k| found.push(k));
        assert_eq!(found, [2]);
    }

    #[test]
    fn literal_prefixes() {
        assert_eq!(filter("a.b.*").literal_prefix(), b"a.b.");
        assert_eq!(filter(">").literal_prefix(), b"");
        assert_eq!(filter("a.b").literal_prefix(), b"a.b");
    }
}
