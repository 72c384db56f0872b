//! Counters of a store since it was opened, for metrics.

use std::sync::atomic::{AtomicU64, Ordering};

/// Statistics of background work.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StoreStats {
    /// Checkpoints of streams that were made durable.
    pub checkpoints: u64,
    /// Bytes of messages copied to segments.
    pub drained_bytes: u64,
}

/// Atomic counters behind [`StoreStats`].
#[derive(Debug, Default)]
pub(crate) struct Counters {
    checkpoints: AtomicU64,
    drained_bytes: AtomicU64,
}

impl Counters {
    /// Counts a durable checkpoint of a stream.
    pub(crate) fn checkpointed(&self) {
        self.checkpoints.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts bytes of messages that were copied to a segment.
    pub(crate) fn drained(&self, bytes: usize) {
        self.drained_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(crate) fn stats(&self) -> StoreStats {
        StoreStats {
            checkpoints: self.checkpoints.load(Ordering::Relaxed),
            drained_bytes: self.drained_bytes.load(Ordering::Relaxed),
        }
    }
}
