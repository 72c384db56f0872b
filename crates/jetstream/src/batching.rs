//! Limits on atomic and fast batches: open batches per stream and per server, messages per batch, and the idle timeout.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::limits::{
    BATCH_MESSAGES_MAX, BATCH_TIMEOUT_NS, BATCHES_MAX, BATCHES_TOTAL_MAX, FAST_BATCHES_MAX,
    FAST_BATCHES_TOTAL_MAX,
};

/// Counts open batches across all streams of a server, like a semaphore.
#[derive(Debug)]
pub struct Places {
    taken: AtomicUsize,
    max: AtomicUsize,
}

impl Places {
    /// Allows `max` open batches.
    #[must_use]
    pub const fn new(max: usize) -> Self {
        Self {
            taken: AtomicUsize::new(0),
            max: AtomicUsize::new(max),
        }
    }

    /// Returns a permit for another batch, if the limit allows.
    pub(crate) fn take(self: &Arc<Self>) -> Option<Permit> {
        let max = self.max.load(Ordering::Relaxed);
        let more = |n: usize| (n < max).then_some(n + 1);
        self.taken
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, more)
            .ok()
            .map(|_| Permit(Arc::clone(self)))
    }
}

/// Permit for one open batch, released on drop.
#[derive(Debug)]
pub(crate) struct Permit(Arc<Places>);

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.taken.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Limits on the number of open batches of one kind.
#[derive(Debug, Clone)]
pub struct Room {
    /// Maximum per stream.
    pub per_stream: usize,
    /// Permits shared by all streams of the server.
    pub total: Arc<Places>,
}

/// Batch limits of a stream.
#[derive(Debug, Clone)]
pub struct BatchLimits {
    /// Atomic batches.
    pub atomic: Room,
    /// Fast batches.
    pub fast: Room,
    /// Maximum number of messages in an atomic batch.
    pub messages_max: u64,
    /// Time without a message after which a batch is abandoned, nanoseconds.
    pub timeout_ns: u64,
}

impl Default for BatchLimits {
    fn default() -> Self {
        let room = |per_stream, total| Room {
            per_stream,
            total: Arc::new(Places::new(total)),
        };
        Self {
            atomic: room(BATCHES_MAX, BATCHES_TOTAL_MAX),
            fast: room(FAST_BATCHES_MAX, FAST_BATCHES_TOTAL_MAX),
            messages_max: BATCH_MESSAGES_MAX,
            timeout_ns: BATCH_TIMEOUT_NS,
        }
    }
}

impl BatchLimits {
    /// Sets the per-stream and per-server limits of both kinds of batch; `None` keeps the current value.
    #[must_use]
    pub fn with_rooms(mut self, per_stream: Option<usize>, total: Option<usize>) -> Self {
        for room in [&mut self.atomic, &mut self.fast] {
            room.per_stream = per_stream.unwrap_or(room.per_stream);
            if let Some(max) = total {
                room.total = Arc::new(Places::new(max));
            }
        }
        self
    }

    /// Takes over the permit counters of `before`, so that batches that are already open count against the new limits.
    #[must_use]
    pub fn in_place_of(mut self, before: &Self) -> Self {
        for (room, before) in [(&mut self.atomic, &before.atomic), (&mut self.fast, &before.fast)] {
            let max = room.total.max.load(Ordering::Relaxed);
            before.total.max.store(max, Ordering::Relaxed);
            room.total = Arc::clone(&before.total);
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_are_given_back() {
        let limits = BatchLimits::default().with_rooms(Some(7), Some(1));
        assert_eq!((limits.atomic.per_stream, limits.fast.per_stream), (7, 7));
        let place = limits.atomic.total.take().unwrap();
        assert!(limits.atomic.total.take().is_none());
        // Fast batches have their own permits.
        assert!(limits.fast.total.take().is_some());
        drop(place);
        assert!(limits.atomic.total.take().is_some());
    }

    #[test]
    fn open_batches_count_under_new_limits() {
        let before = BatchLimits::default().with_rooms(None, Some(3));
        let held = [before.atomic.total.take(), before.atomic.total.take()];
        let limits = BatchLimits::default()
            .with_rooms(None, Some(2))
            .in_place_of(&before);
        assert!(limits.atomic.total.take().is_none());
        drop(held);
        assert!(limits.atomic.total.take().is_some());
    }
}
