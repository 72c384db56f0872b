//! What a store reports about itself: health, damage and statistics.

use std::time::Duration;

use super::{Health, Store};
use crate::journal::JournalStats;
use crate::memory::MemoryUse;
use crate::stats::StoreStats;

impl Store {
    /// Health of the store.
    #[must_use]
    pub fn health(&self) -> Health {
        if let Some(why) = self.context.journal.poison() {
            return Health::Poisoned(why);
        }
        if self.context.journal.is_full() {
            return Health::Full;
        }
        let reports = self.context.damage.reports();
        if reports.is_empty() {
            Health::Ok
        } else {
            Health::Damaged(reports)
        }
    }

    /// Returns the damage reports from index `from` on.
    #[must_use]
    pub fn damage(&self, from: usize) -> Vec<String> {
        self.context.damage.reports_from(from)
    }

    /// Marks the first `count` reports of [`Self::damage`] as repaired, because other servers have supplied the lost
    /// data. No damaged messages may remain.
    pub fn mark_repaired(&self, count: usize) {
        self.context.damage.mark_repaired(count);
    }

    /// Takes the warnings since the last call: failed operations that are being retried.
    #[must_use]
    pub fn take_warnings(&self) -> Vec<String> {
        let mut warnings = self.context.journal.take_warnings();
        warnings.extend(self.context.damage.take_warnings());
        warnings
    }

    /// Takes the notices of harmless events since the last call.
    #[must_use]
    pub fn take_notices(&self) -> Vec<String> {
        self.context.damage.take_notices()
    }

    /// Statistics of the journal.
    #[must_use]
    pub fn journal_stats(&self) -> JournalStats {
        self.context.journal.stats()
    }

    /// Returns how long entries have been waiting for the journal's disk; zero if none are.
    #[must_use]
    pub fn writing_for(&self) -> Duration {
        self.context.journal.writing_for()
    }

    /// Statistics of background work.
    #[must_use]
    pub fn stats(&self) -> StoreStats {
        self.context.counters.stats()
    }

    /// Use of [`StoreOptions::memory_bytes_max`].
    #[must_use]
    pub fn memory_use(&self) -> MemoryUse {
        self.context.memory.in_use()
    }
}
