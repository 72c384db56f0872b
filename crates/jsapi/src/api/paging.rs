//! Pages through a list that may change meanwhile.
//!
//! Servers page by offset, so an entry is in no page if an earlier one is removed between two requests. The total does
//! not show that, since another entry may have been added. Here each page starts before the end of the previous one,
//! and counts only if it has an entry that is known already. Otherwise the next request starts further back.
//!
//! Every entry that exists throughout is found once, provided that the server keeps their order.

use std::collections::BTreeSet;
use std::fmt;

/// Number of entries that a page shares with the previous one.
const OVERLAP: usize = 16;
/// Maximum number of pages in a row that bring nothing new.
const FRUITLESS_MAX: u32 = 64;

/// The list changes faster than it can be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct UnsteadyList;

impl fmt::Display for UnsteadyList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the list changes faster than it can be read")
    }
}

impl std::error::Error for UnsteadyList {}

/// Chooses the offsets of the requests for one list.
#[derive(Debug, Default)]
pub struct Pager {
    seen: BTreeSet<String>,
    offset: usize,
    /// How far the next page starts before the end of the known entries. 0 if it cannot overlap them.
    overlap: usize,
    fruitless: u32,
    is_done: bool,
}

impl Pager {
    /// The offset of the next request; `None` once the list is complete.
    #[must_use]
    pub fn offset(&self) -> Option<i64> {
        (!self.is_done).then(|| i64::try_from(self.offset).unwrap_or(i64::MAX))
    }

    /// Takes the response to that request: the names of its entries, and the list's `total`. Returns the names that are new.
    ///
    /// # Errors
    /// Many pages in a row have brought nothing.
    pub fn add_page<'a>(
        &mut self,
        names: impl IntoIterator<Item = &'a str>,
        total: u64,
    ) -> Result<BTreeSet<String>, UnsteadyList> {
        let names: BTreeSet<&str> = names.into_iter().collect();
        let unseen = names.iter().filter(|name| !self.seen.contains(**name));
        let mut new: BTreeSet<String> = unseen.map(|name| (*name).to_owned()).collect();
        if self.offset == 0 || self.overlap == 0 || new.len() < names.len() {
            let end = self.offset.saturating_add(names.len());
            self.is_done = names.is_empty() || end as u64 >= total;
            self.overlap = OVERLAP.min(names.len() / 2);
            self.offset = end - self.overlap;
            self.seen.extend(new.iter().cloned());
        } else {
            new.clear();
            self.overlap = self.overlap.saturating_mul(2);
            self.offset = self.offset.saturating_sub(self.overlap);
        }
        self.fruitless = if new.is_empty() { self.fruitless + 1 } else { 0 };
        if self.fruitless > FRUITLESS_MAX && !self.is_done {
            return Err(UnsteadyList);
        }
        Ok(new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(number: usize) -> String {
        format!("{number:05}")
    }

    /// Lists 1,000 entries, and calls `change` after each page.
    fn listed(
        limit: usize,
        mut change: impl FnMut(&mut BTreeSet<String>),
    ) -> (Vec<String>, BTreeSet<String>) {
        let mut list: BTreeSet<String> = (1000..2000).map(name).collect();
        let (mut pager, mut found, mut lasting) = (Pager::default(), Vec::new(), list.clone());
        while let Some(offset) = pager.offset() {
            let page = list.iter().skip(offset.try_into().unwrap()).take(limit);
            found.extend(
                pager
                    .add_page(page.map(String::as_str), list.len() as u64)
                    .unwrap(),
            );
            change(&mut list);
            lasting.retain(|name| list.contains(name));
        }
        (found, lasting)
    }

    #[test]
    fn entries_that_exist_throughout_are_found_once() {
        for (removed, added) in [
            (0, 0),
            (1, 0),
            (1, 1),
            (16, 0),
            (17, 17),
            (100, 0),
            (300, 0),
            (0, 100),
        ] {
            for mut next in [0, 5000] {
                let (found, lasting) = listed(256, |list| {
                    (0..removed).for_each(|_| drop(list.pop_first()));
                    list.extend((next..next + added).map(name));
                    next += added;
                });
                let distinct: BTreeSet<String> = found.iter().cloned().collect();
                assert!(
                    distinct.len() == found.len() && distinct.is_superset(&lasting),
                    "{removed} {added}"
                );
            }
        }
        assert_eq!(listed(1, |_| {}).0.len(), 1000);
    }

    #[test]
    fn a_server_that_ignores_the_offset_is_not_asked_for_ever() {
        let mut pager = Pager::default();
        assert!((0..100).any(|_| pager.add_page(["a", "b"], u64::MAX).is_err()));
    }
}
