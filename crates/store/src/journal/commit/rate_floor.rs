//! Detects when delaying group commits lowers throughput, as it does for synchronous publishers.

use std::time::{Duration, Instant};

/// Checks the average throughput against a minimum.
#[derive(Debug)]
pub(super) struct RateFloor {
    /// The end of the grace period.
    due_from: Instant,
    per_second: f64,
    count: u32,
}

impl RateFloor {
    /// Requires `per_second` on average. `lag_max` is a grace period, so that a short disk stall is tolerated.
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
