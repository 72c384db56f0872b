//! Decides when to preallocate the next journal file, from how fast the current one fills. Zero-filling a file at full
//! speed delays the journal's syncs, and a quiet server would not need it for a long time.

use std::time::{Duration, Instant};

/// The rate is measured over each of this many parts of a file.
const PARTS: u64 = 16;
/// The next file is never preallocated before this many parts are used.
const EARLIEST_PARTS: u64 = 4;
/// It is preallocated at the latest when this many parts are used, in case a burst follows.
const LATEST_PARTS: u64 = 12;
/// Between those, it is preallocated once the current file is expected to be full within this time.
const LEAD_TIME: Duration = Duration::from_secs(4);

/// The progress of the current file.
#[derive(Debug, Default)]
pub(crate) struct FillRate {
    /// Number of parts used, and when that last changed.
    last: Option<(u64, Instant)>,
    /// Expected time until the file is full. Zero while it is unknown.
    remaining: Duration,
}

impl FillRate {
    /// Records that `used` of `file_bytes` are written. Once the next file is due, returns the time over which to spread
    /// its zeros. In simulations `clock` returns `None`, and the next file is due after `EARLIEST_PARTS`.
    pub(crate) fn advance(
        &mut self,
        used: u64,
        file_bytes: u64,
        clock: impl FnOnce() -> Option<Instant>,
    ) -> Option<Duration> {
        let parts = used.saturating_mul(PARTS) / file_bytes.max(1);
        if self.last.is_none_or(|(last, _)| last < parts)
            && let Some(now) = clock()
            && let Some((last, then)) = self.last.replace((parts, now))
        {
            let count = |parts| u32::try_from(parts).unwrap_or(u32::MAX);
            self.remaining = (now - then) / count(parts - last) * count(PARTS.saturating_sub(parts));
        }
        let is_soon = used > file_bytes / PARTS * EARLIEST_PARTS && self.remaining <= LEAD_TIME;
        // A third of the time leaves room for the rate to grow, and for the writes themselves.
        (is_soon || parts >= LATEST_PARTS).then(|| self.remaining.min(LEAD_TIME) / 3)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PART_BYTES: u64 = 1024;

    /// Fills a file, taking `part_ms` for each part. Returns after how many parts the next file is due, and its pace.
    fn due(part_ms: impl Fn(u64) -> u64) -> (u64, Duration) {
        let (mut rate, mut now) = (FillRate::default(), Instant::now());
        let step = |parts| {
            now += Duration::from_millis(part_ms(parts));
            let spread = rate.advance(parts * PART_BYTES + 1, PARTS * PART_BYTES, || Some(now));
            spread.map(|spread| (parts, spread))
        };
        (0..PARTS).find_map(step).unwrap()
    }

    #[test]
    fn a_slower_writer_gets_its_next_file_later_and_more_slowly() {
        assert_eq!(due(|_| 1), (4, Duration::from_millis(4)));
        assert_eq!(due(|_| 500), (8, LEAD_TIME / 3));
        assert_eq!(due(|_| 60_000), (12, LEAD_TIME / 3));
    }

    #[test]
    fn a_burst_after_a_quiet_time_is_noticed() {
        let burst = |parts| if parts < 6 { 60_000 } else { 3 };
        assert_eq!(due(burst), (6, Duration::from_millis(10)));
    }

    #[test]
    fn without_a_clock_the_next_file_is_due_after_a_quarter() {
        let due = |used| FillRate::default().advance(used, 4096, || None);
        assert_eq!((due(1024), due(1025)), (None, Some(Duration::ZERO)));
    }
}
