//! The throughput check of sync pacing and round spacing. Both delay commits, which slows down publishers that wait for
//! each acknowledgement.

use std::time::{Duration, Instant};

/// Compares the progress since a start with a minimum rate.
#[derive(Debug)]
pub(super) struct RateFloor {
    /// The start, plus the time by which progress may lag.
    due_from: Instant,
    per_second: f64,
    count: u32,
}

impl RateFloor {
    /// Progress may fall behind `per_second` by `lag_max`, as it does in a stall.
    pub(super) fn new(now: Instant, per_second: f64, lag_max: Duration) -> Self {
        Self {
            due_from: now + lag_max,
            per_second,
            count: 0,
        }
    }

    pub(super) const fn add(&mut self, count: u32) {
        self.count = self.count.saturating_add(count);
    }

    pub(super) fn is_missed(&self, now: Instant) -> bool {
        f64::from(self.count) < self.per_second * now.saturating_duration_since(self.due_from).as_secs_f64()
    }
}
