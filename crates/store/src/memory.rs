//! Memory budget that all streams of a store share for subject indexes, caches, and messages that are not in segments
//! yet. The largest users write to disk first.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::subjects::BlockCache;

/// A stream's subject table may use at most the budget divided by this.
const STREAM_DIVISOR: usize = 8;
/// Absolute limit of a stream's subject table, bytes. More would not make it faster.
pub(crate) const STREAM_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Size below which a subject table stays in memory while few streams share the budget, bytes.
const SMALL_BYTES_MAX: usize = 64 * 1024;
/// Size below which a subject table stays in memory however many streams there are, bytes.
const SMALL_BYTES_MIN: usize = 4 * 1024;
/// All small tables together may use the budget divided by this.
const SMALL_DIVISOR: usize = 4;
/// Histories of existing messages are built at once if they need at most the budget divided by this.
const HISTORIES_DIVISOR: usize = 2;
/// The cache of index blocks gets the budget divided by this.
const CACHE_DIVISOR: usize = 8;
/// Maximum size of the block cache, bytes. The page cache holds the files as well.
const CACHE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The read caches of all streams together may use the budget divided by this.
const READ_CACHE_DIVISOR: usize = 8;
/// Their absolute limit, bytes.
const READ_CACHE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Use of a store's memory budget.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryUse {
    /// Memory in use, bytes: subject indexes and offsets of streams on disk, messages that are not in segments yet, and
    /// cached messages and index blocks.
    pub bytes: usize,
    /// The part of `bytes` used by cached index blocks.
    pub cached: usize,
    /// [`StoreOptions::memory_bytes_max`](crate::StoreOptions::memory_bytes_max).
    pub bytes_max: usize,
    /// Number of file streams that share the budget.
    pub streams: usize,
}

impl MemoryUse {
    /// Memory that a stream may use beyond the limit, bytes: a small table, the previous one while it is written, and
    /// messages that are being copied to a segment.
    pub const SLACK_PER_STREAM: usize = 6 * SMALL_BYTES_MAX;
}

/// Budget of all streams together, and its use.
#[derive(Debug)]
pub(crate) struct MemoryBudget {
    bytes_max: usize,
    used: AtomicUsize,
    /// The part of `used` that is in read caches.
    read_cache_bytes: AtomicUsize,
    streams: AtomicUsize,
    cache_bytes_max: usize,
    pub(crate) cache: Arc<BlockCache>,
}

impl MemoryBudget {
    pub(crate) fn new(bytes_max: usize) -> Arc<Self> {
        let cache = (bytes_max / CACHE_DIVISOR).min(CACHE_BYTES_MAX);
        Arc::new(Self {
            bytes_max: bytes_max - cache,
            used: AtomicUsize::new(0),
            read_cache_bytes: AtomicUsize::new(0),
            streams: AtomicUsize::new(0),
            cache_bytes_max: cache,
            cache: Arc::new(BlockCache::new(cache)),
        })
    }

    /// Memory in use.
    pub(crate) fn in_use(&self) -> MemoryUse {
        let cached = self.cache.bytes();
        MemoryUse {
            bytes: self.used.load(Ordering::Relaxed) + cached,
            cached,
            bytes_max: self.bytes_max + self.cache_bytes_max,
            streams: self.streams.load(Ordering::Relaxed),
        }
    }

    /// Counts temporary memory, for example of a copy, until the returned guard is dropped.
    pub(crate) fn reserve(self: &Arc<Self>, bytes: usize) -> Reservation {
        self.used.fetch_add(bytes, Ordering::Relaxed);
        Reservation {
            budget: Arc::clone(self),
            bytes,
        }
    }

    /// Whether the streams together exceed the budget.
    pub(crate) fn is_over(&self) -> bool {
        self.used.load(Ordering::Relaxed) > self.bytes_max
    }

    pub(crate) fn read_cache_bytes_max(&self) -> usize {
        (self.bytes_max / READ_CACHE_DIVISOR).min(READ_CACHE_BYTES_MAX)
    }

    pub(crate) fn add_to_read_cache(&self, bytes: usize) {
        self.read_cache_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.used.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn remove_from_read_cache(&self, bytes: usize) {
        self.read_cache_bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.used.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Whether the read caches exceed their limit, or the streams the whole budget.
    pub(crate) fn is_read_cache_over(&self) -> bool {
        self.read_cache_bytes.load(Ordering::Relaxed) > self.read_cache_bytes_max() || self.is_over()
    }

    /// Size below which tables stay in memory, bytes: the more streams, the smaller.
    fn small_bytes(&self) -> usize {
        let streams = self.streams.load(Ordering::Relaxed).max(1);
        (self.bytes_max / SMALL_DIVISOR / streams).clamp(SMALL_BYTES_MIN, SMALL_BYTES_MAX)
    }
}

/// Guard of temporary memory.
#[derive(Debug)]
pub(crate) struct Reservation {
    budget: Arc<MemoryBudget>,
    bytes: usize,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.budget.used.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// One stream's share of the budget.
#[derive(Debug)]
pub(crate) struct Share {
    budget: Arc<MemoryBudget>,
    bytes: usize,
}

impl Share {
    pub(crate) fn new(budget: Arc<MemoryBudget>) -> Self {
        budget.streams.fetch_add(1, Ordering::Relaxed);
        Self { budget, bytes: 0 }
    }

    /// Sets the stream's memory use: its subject `table`, which can spill to disk, and everything else. Returns whether
    /// to spill the table.
    pub(crate) fn set(&mut self, table: usize, others: usize) -> bool {
        let bytes = table.saturating_add(others);
        let before = std::mem::replace(&mut self.bytes, bytes);
        // Wraps around, so that adding it can also reduce the sum.
        let change = bytes.wrapping_sub(before);
        self.budget.used.fetch_add(change, Ordering::Relaxed);
        table > (self.budget.bytes_max / STREAM_DIVISOR).min(STREAM_BYTES_MAX) || self.should_spill(table)
    }

    /// Whether the streams together exceed the budget.
    pub(crate) fn is_over(&self) -> bool {
        self.budget.is_over()
    }

    /// Whether to spill a table of this size to disk because the budget is exceeded.
    pub(crate) fn should_spill(&self, bytes: usize) -> bool {
        self.is_over() && bytes >= self.budget.small_bytes()
    }

    /// Memory limit for building the histories of all subjects at once, bytes.
    pub(crate) fn histories_max(&self) -> usize {
        if self.is_over() {
            0
        } else {
            self.budget.bytes_max / HISTORIES_DIVISOR
        }
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.set(0, 0);
        self.budget.streams.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_streams_share() {
        let memory = MemoryBudget::new(8 * 1024 * 1024);
        let mut shares: Vec<Share> = (0..20).map(|_| Share::new(Arc::clone(&memory))).collect();
        assert!(!shares[0].set(512 * 1024, 0));
        assert!(shares[0].set(2 * 1024 * 1024, 0), "more than its part");
        assert!(shares.iter_mut().any(|s| s.set(512 * 1024, 0)), "all together");
        assert!(
            shares[1].is_over() && !shares[1].set(1, 512 * 1024),
            "nothing to write"
        );
        drop(shares);
        let in_use = memory.in_use();
        assert_eq!((in_use.bytes, in_use.streams), (0, 0));
    }

    #[test]
    fn temporary_memory_is_returned() {
        let memory = MemoryBudget::new(1024 * 1024);
        let reservation = memory.reserve(5000);
        assert_eq!(memory.in_use().bytes, 5000);
        drop(reservation);
        assert_eq!(memory.in_use().bytes, 0);
    }

    #[test]
    fn more_streams_leave_less_memory_for_each() {
        let memory = MemoryBudget::new(1024 * 1024);
        assert_eq!(memory.small_bytes(), SMALL_BYTES_MAX);
        let shares: Vec<Share> = (0..1000).map(|_| Share::new(Arc::clone(&memory))).collect();
        assert_eq!(memory.small_bytes(), SMALL_BYTES_MIN);
        drop(shares);
        assert_eq!(memory.small_bytes(), SMALL_BYTES_MAX);
    }
}
