//! JetStream's latency histograms for `/metrics`: publish to ack, commit, and delivery. Streams with the same replica
//! count share a histogram, which bounds the number of series.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Upper bounds of the buckets, from a fast disk to a consumer that is a minute behind.
pub const BUCKET_BOUNDS: [Duration; 18] = [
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
    Duration::from_millis(250),
    Duration::from_millis(500),
    Duration::from_secs(1),
    Duration::from_millis(2500),
    Duration::from_secs(5),
    Duration::from_secs(10),
    Duration::from_secs(60),
];

/// Maximum replica count of a stream.
const REPLICAS_MAX: usize = 5;

/// One count per bucket, and one for everything above the last bound.
type Counts<T> = [T; BUCKET_BOUNDS.len() + 1];

fn bucket_index(elapsed_ns: u64) -> usize {
    BUCKET_BOUNDS.partition_point(|bound| bound.as_nanos() < u128::from(elapsed_ns))
}

/// A histogram of durations.
#[derive(Debug, Default)]
pub struct Histogram {
    counts: Counts<AtomicU64>,
    sum_ns: AtomicU64,
}

impl Histogram {
    fn add(&self, bucket: usize, count: u64, sum_ns: u64) {
        self.counts[bucket].fetch_add(count, Relaxed);
        self.sum_ns.fetch_add(sum_ns, Relaxed);
    }

    /// Returns the count of each bucket, and the sum of all durations.
    pub fn read(&self) -> (Counts<u64>, Duration) {
        let counts = std::array::from_fn(|at| self.counts[at].load(Relaxed));
        (counts, Duration::from_nanos(self.sum_ns.load(Relaxed)))
    }
}

/// The histograms of all streams, indexed by replica count minus one.
#[derive(Debug, Default)]
pub struct Timings {
    /// From receiving a message to its ack.
    pub publish: [Histogram; REPLICAS_MAX],
    /// From proposing an entry with messages to its commit.
    pub commit: [Histogram; REPLICAS_MAX],
    /// From a message's timestamp to its first delivery by a consumer.
    pub delivery: [Histogram; REPLICAS_MAX],
}

/// Records the latencies of one stream's task. Consecutive deliveries in the same bucket are added to the shared
/// histogram together.
#[derive(Debug, Default)]
pub(super) struct Stopwatch {
    replicas: usize,
    /// Wall-clock time at which the round began.
    now_ns: i64,
    /// Monotonic time at which the round's first message arrived; 0 between rounds.
    pub(super) received_ns: u64,
    /// Bucket of the deliveries that have not been added yet.
    bucket: usize,
    count: u64,
    sum_ns: u64,
}

impl Stopwatch {
    /// Starts a round.
    pub(super) fn begin(&mut self, replicas: i64, now_ns: i64, received_ns: u64) {
        let max_index = REPLICAS_MAX - 1;
        self.replicas = usize::try_from(replicas - 1).unwrap_or(0).min(max_index);
        (self.now_ns, self.received_ns) = (now_ns, received_ns);
    }

    /// Ends a round.
    pub(super) fn end(&mut self, timings: &Timings) {
        self.received_ns = 0;
        self.flush(timings);
    }

    /// Records a committed entry and its publish acks.
    pub(super) fn record_commit(
        &self,
        timings: &Timings,
        stored: &natterjack_jetstream::Stored,
        now_ns: u64,
    ) {
        let elapsed = now_ns.saturating_sub(stored.proposed_ns);
        timings.commit[self.replicas].add(bucket_index(elapsed), 1, elapsed);
        if stored.received_ns > 0 && stored.acks > 0 {
            let elapsed = now_ns.saturating_sub(stored.received_ns);
            let sum = elapsed.saturating_mul(stored.acks);
            timings.publish[self.replicas].add(bucket_index(elapsed), stored.acks, sum);
        }
    }

    /// Records the first delivery of a message by a consumer.
    pub(super) fn record_delivery(&mut self, timings: &Timings, ts_ns: i64) {
        let elapsed = u64::try_from(self.now_ns.saturating_sub(ts_ns)).unwrap_or(0);
        let bucket = bucket_index(elapsed);
        if bucket != self.bucket {
            self.flush(timings);
            self.bucket = bucket;
        }
        self.count += 1;
        self.sum_ns = self.sum_ns.saturating_add(elapsed);
    }

    fn flush(&mut self, timings: &Timings) {
        if self.count > 0 {
            timings.delivery[self.replicas].add(self.bucket, self.count, self.sum_ns);
            (self.count, self.sum_ns) = (0, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use natterjack_jetstream::Stored;

    use super::*;

    const MS: u64 = 1_000_000;

    #[test]
    fn durations_are_counted_in_their_buckets() {
        let timings = Timings::default();
        let mut watch = Stopwatch::default();
        watch.begin(3, 100 * MS.cast_signed(), 5 * MS);
        let stored = Stored {
            acks: 7,
            received_ns: 5 * MS,
            proposed_ns: 9 * MS,
        };
        watch.record_commit(&timings, &stored, 10 * MS);
        for age in [1, 1, 90] {
            watch.record_delivery(&timings, (100 - age) * MS.cast_signed());
        }
        watch.end(&timings);
        let read = |histograms: &[Histogram; REPLICAS_MAX]| {
            let (counts, sum) = histograms[2].read();
            let found = counts.iter().enumerate().filter(|(_, count)| **count > 0);
            let found = found.map(|(at, count)| (BUCKET_BOUNDS[at].as_micros(), *count));
            (found.collect::<Vec<_>>(), sum.as_millis())
        };
        assert_eq!(read(&timings.publish), (vec![(5000, 7)], 35));
        assert_eq!(read(&timings.commit), (vec![(1000, 1)], 1));
        assert_eq!(read(&timings.delivery), (vec![(1000, 2), (100_000, 1)], 92));
    }

    #[test]
    fn messages_that_waited_for_days_are_counted_too() {
        let timings = Timings::default();
        let mut watch = Stopwatch::default();
        watch.begin(0, i64::MAX, 0);
        watch.record_delivery(&timings, 0);
        watch.end(&timings);
        let (counts, _) = timings.delivery[0].read();
        assert_eq!(counts.last(), Some(&1));
    }
}
