//! Finds an item of a list by its key: by scanning while the list is short, and through a hash table once it is long.

use std::hash::{BuildHasher, Hash};

use hashbrown::HashTable;

use crate::effort;

/// Longest list that has no table.
const SCAN_MAX: usize = if cfg!(test) { 2 } else { 32 };

#[derive(Debug, Default)]
struct Table {
    positions: HashTable<usize>,
    hasher: foldhash::fast::RandomState,
}

/// The positions of a list's items, whose keys may repeat. The list's owner reports every change.
#[derive(Debug, Default)]
pub(super) struct Lookup(Option<Box<Table>>);

impl Lookup {
    /// Whether `list` needs a lookup.
    pub(super) const fn is_needed<T>(list: &[T]) -> bool {
        list.len() > SCAN_MAX
    }

    /// The position of an item with `key`.
    pub(super) fn find<'a, T, K: Hash + Eq>(
        &self,
        list: &'a [T],
        key: &K,
        key_of: impl Fn(&'a T) -> K,
    ) -> Option<usize> {
        let Some(table) = &self.0 else {
            effort::spend(list.len());
            return list.iter().position(|item| key_of(item) == *key);
        };
        effort::spend(1);
        let is_match = |at: &usize| key_of(&list[*at]) == *key;
        table
            .positions
            .find(table.hasher.hash_one(key), is_match)
            .copied()
    }

    /// Records the items that were appended to `list`.
    pub(super) fn after_push<'a, T, K: Hash>(&mut self, list: &'a [T], key_of: impl Fn(&'a T) -> K) {
        if self.0.is_none() && !Self::is_needed(list) {
            return;
        }
        let Table { positions, hasher } = &mut **self.0.get_or_insert_default();
        let hash = |at: &usize| hasher.hash_one(key_of(&list[*at]));
        for at in positions.len()..list.len() {
            positions.insert_unique(hash(&at), at, hash);
        }
    }

    /// Records that `list.swap_remove(at)` follows.
    pub(super) fn before_swap_remove<'a, T, K: Hash>(
        &mut self,
        list: &'a [T],
        at: usize,
        key_of: impl Fn(&'a T) -> K,
    ) {
        if list.len() <= SCAN_MAX / 2 {
            self.0 = None;
        }
        let Some(Table { positions, hasher }) = self.0.as_deref_mut() else {
            return;
        };
        let hash = |at: usize| hasher.hash_one(key_of(&list[at]));
        if let Ok(entry) = positions.find_entry(hash(at), |known| *known == at) {
            entry.remove();
        }
        let last = list.len() - 1;
        if let Some(moved) = positions.find_mut(hash(last), |known| *known == last) {
            *moved = at;
        }
    }
}
