//! Read cache of a stream's recent large messages. They are written with direct I/O, so a reader that is just behind the
//! tail would otherwise fetch them from disk, in competition with the writes.
//!
//! The cache keeps the tail's buffers after they are drained, as far back as readers have lately been. A stream without
//! lagging readers caches nothing. Deleted messages are not evicted early, so callers must check that a message is live.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;

use crate::ids::Seq;
use crate::memory::MemoryBudget;

/// Size from which reading a record enables the cache. It is low in tests, so that the model tests cover the cache.
const RECORD_BYTES_MIN: usize = if cfg!(test) { 80 } else { 16 * 1024 };
/// A reader's lag is forgotten after one or two of these periods, nanoseconds.
const PERIOD_NS: i64 = 5_000_000_000;

#[derive(Debug)]
pub(crate) struct ReadCache {
    budget: Arc<MemoryBudget>,
    /// In ascending order.
    records: VecDeque<(Seq, Bytes)>,
    /// The largest distance of a read from the end of the stream in this period, in messages.
    lag: AtomicU64,
    previous_lag: u64,
    period_start_ns: i64,
}

impl ReadCache {
    pub(crate) const fn new(budget: Arc<MemoryBudget>) -> Self {
        Self {
            budget,
            records: VecDeque::new(),
            lag: AtomicU64::new(0),
            previous_lag: 0,
            period_start_ns: 0,
        }
    }

    pub(crate) fn get(&self, seq: Seq) -> Option<&Bytes> {
        let n = self.records.binary_search_by_key(&seq, |(seq, _)| *seq).ok()?;
        Some(&self.records[n].1)
    }

    /// Records a read of the drained record `seq` of `bytes`, in a stream that ends at `last`. Ignores readers that are
    /// too far behind for the cache to help.
    pub(crate) fn on_read(&self, seq: Seq, bytes: usize, last: Seq) {
        let lag = last.0.saturating_sub(seq.0) + 1;
        if bytes >= RECORD_BYTES_MIN && lag <= (self.budget.read_cache_bytes_max() / bytes) as u64 {
            self.lag.fetch_max(lag, Ordering::Relaxed);
        }
    }

    /// Adds the `drained` slots of the tail, which start at `first`, unless one of them was deleted.
    pub(crate) fn insert<'a>(
        &mut self,
        first: Seq,
        drained: impl Iterator<Item = &'a Option<Bytes>> + Clone,
    ) {
        // Records share buffers, so caching its neighbours would keep a deleted one in memory, uncounted.
        if self.records_max() == 0 || drained.clone().any(Option::is_none) {
            return;
        }
        for (record, seq) in drained.flatten().zip(first.0..=u64::MAX) {
            self.budget.add_to_read_cache(record.len());
            self.records.push_back((Seq(seq), record.clone()));
        }
        self.evict(self.records_max());
    }

    /// Shrinks the cache to what readers still need, and what the budget allows.
    pub(crate) fn expire(&mut self, now_ns: i64) {
        if !(self.period_start_ns..self.period_end_ns()).contains(&now_ns) {
            self.previous_lag = std::mem::take(self.lag.get_mut());
            self.period_start_ns = now_ns;
        }
        self.evict(self.records_max());
    }

    /// When to call [`Self::expire`] at the latest.
    pub(crate) fn next_expiry_ns(&self) -> Option<i64> {
        (!self.records.is_empty()).then(|| self.period_end_ns())
    }

    /// Drops the records before `seq`.
    pub(crate) fn drop_before(&mut self, seq: Seq) {
        let before = self.records.partition_point(|(cached, _)| *cached < seq);
        self.evict((self.records.len() - before) as u64);
    }

    pub(crate) fn clear(&mut self) {
        self.evict(0);
    }

    const fn period_end_ns(&self) -> i64 {
        self.period_start_ns.saturating_add(PERIOD_NS)
    }

    fn records_max(&self) -> u64 {
        self.lag.load(Ordering::Relaxed).max(self.previous_lag)
    }

    fn evict(&mut self, records_max: u64) {
        while (self.records.len() as u64 > records_max || self.budget.is_read_cache_over())
            && let Some((_, record)) = self.records.pop_front()
        {
            self.budget.remove_from_read_cache(record.len());
        }
        if self.records.is_empty() {
            self.records.shrink_to_fit();
        }
    }
}

impl Drop for ReadCache {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES: usize = 1024;
    const BUDGET_BYTES: usize = 1024 * BYTES;
    const LAST: u64 = 1000;

    /// A cache whose reader was `lag` messages behind, after messages up to [`LAST`] were drained.
    fn filled(budget: &Arc<MemoryBudget>, lag: u64) -> ReadCache {
        let mut cache = ReadCache::new(Arc::clone(budget));
        cache.on_read(Seq(1), BYTES, Seq(lag));
        let record = Some(Bytes::from(vec![0; BYTES]));
        cache.insert(Seq(1), (1..=LAST).map(|_| &record));
        cache
    }

    fn cached(cache: &ReadCache) -> Vec<u64> {
        (1..=LAST).filter(|seq| cache.get(Seq(*seq)).is_some()).collect()
    }

    #[test]
    fn it_reaches_back_to_a_reader_unless_that_is_too_far() {
        let budget = MemoryBudget::new(BUDGET_BYTES);
        assert_eq!(cached(&filled(&budget, 3)), [998, 999, 1000]);
        assert!(cached(&filled(&budget, 500)).is_empty());
    }

    #[test]
    fn streams_share_one_limit_and_yield_to_the_indexes() {
        let budget = MemoryBudget::new(BUDGET_BYTES);
        let (mut first, second) = (filled(&budget, 100), filled(&budget, 100));
        assert_eq!(budget.in_use().bytes, budget.read_cache_bytes_max());
        drop(second);
        assert_eq!(budget.in_use().bytes, 100 * BYTES);
        let _indexes = budget.reserve(BUDGET_BYTES);
        first.expire(1);
        assert!(cached(&first).is_empty());
    }

    #[test]
    fn it_is_freed_after_a_whole_period_without_reads() {
        let budget = MemoryBudget::new(BUDGET_BYTES);
        let mut cache = filled(&budget, 3);
        for expected in [3, 0] {
            cache.expire(cache.next_expiry_ns().unwrap());
            assert_eq!(budget.in_use().bytes, expected * BYTES);
        }
        assert_eq!(cache.next_expiry_ns(), None);
    }
}
