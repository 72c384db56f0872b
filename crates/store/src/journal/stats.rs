//! Journal statistics for monitoring.

use std::time::Duration;

/// Statistics of the journal since it was opened.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct JournalStats {
    /// Rounds written.
    pub rounds: u64,
    /// Syncs.
    pub syncs: u64,
    /// Entries.
    pub frames: u64,
    /// Bytes, with headers and padding.
    pub bytes: u64,
    /// Files with needed entries, including the current one.
    pub files: u64,
    /// Total duration of syncs, including the direct writes that they cover.
    pub sync_time: Duration,
    /// Histogram of sync durations: one bucket for each of [`Self::SYNC_BOUNDS`], and one for longer syncs.
    pub sync_counts: [u64; Self::SYNC_BOUNDS.len() + 1],
}

impl JournalStats {
    /// Upper bounds of sync durations, from a disk with its own cache to a spinning one under load.
    pub const SYNC_BOUNDS: [Duration; 12] = [
        Duration::from_micros(50),
        Duration::from_micros(100),
        Duration::from_micros(250),
        Duration::from_micros(500),
        Duration::from_millis(1),
        Duration::from_micros(2500),
        Duration::from_millis(5),
        Duration::from_millis(10),
        Duration::from_millis(25),
        Duration::from_millis(50),
        Duration::from_millis(100),
        Duration::from_secs(1),
    ];

    /// Counts a sync.
    pub(super) fn record_sync(&mut self, took: Duration) {
        self.syncs += 1;
        self.sync_time += took;
        let nth = Self::SYNC_BOUNDS.partition_point(|bound| *bound < took);
        self.sync_counts[nth] += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syncs_are_counted_in_the_right_bucket() {
        let mut stats = JournalStats::default();
        assert!(JournalStats::SYNC_BOUNDS.is_sorted());
        for micros in [1, 50, 51, 1_000_000, 1_000_001] {
            stats.record_sync(Duration::from_micros(micros));
        }
        assert_eq!((stats.syncs, stats.sync_counts.iter().sum()), (5, 5u64));
        assert_eq!((stats.sync_counts[0], stats.sync_counts[1]), (2, 1));
        assert_eq!((stats.sync_counts[11], stats.sync_counts[12]), (1, 1));
        assert_eq!(stats.sync_time, Duration::from_micros(2_000_103));
    }
}
