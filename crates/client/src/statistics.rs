//! Traffic counters. Byte counts include headers and payloads.

use std::sync::atomic::{AtomicU64, Ordering};

/// A client's message and byte counts, accumulated across reconnects. The counters never decrease.
#[derive(Debug, Default)]
pub struct Statistics {
    /// Bytes received.
    pub in_bytes: AtomicU64,
    /// Bytes published.
    pub out_bytes: AtomicU64,
    /// Messages received.
    pub in_messages: AtomicU64,
    /// Messages published.
    pub out_messages: AtomicU64,
    /// Connections established, including the first.
    pub connects: AtomicU64,
}

impl Statistics {
    pub(crate) fn received(&self, bytes: usize) {
        self.in_messages.fetch_add(1, Ordering::Relaxed);
        self.in_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(crate) fn published(&self, bytes: usize) {
        self.out_messages.fetch_add(1, Ordering::Relaxed);
        self.out_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}
