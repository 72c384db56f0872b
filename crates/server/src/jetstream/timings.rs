//! JetStream's latency histograms for `/metrics`: publish to ack, commit, and delivery. Streams with the same replica
//! count share a histogram, which bounds the number of series.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Upper bounds of the buckets, from a fast disk to a consumer that is a minute behind.
pub(crate) const BOUNDS: [Duration; 18] = [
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
type Counts<T> = [T; BOUNDS.len() + 1];

fn place(took_ns: u64) -> usize {
    BOUNDS.partition_point(|bound| bound.as_nanos() < u128::from(took_ns))
}

/// A histogram of durations.
#[derive(Debug, Default)]
pub(crate) struct Histogram {
    counts: Counts<AtomicU64>,
    sum_ns: AtomicU64,
}

impl Histogram {
    fn add(&self, place: usize, count: u64, sum_ns: u64) {
        self.counts[place].fetch_add(count, Relaxed);
        self.sum_ns.fetch_add(sum_ns, Relaxed);
    }

    /// Returns the count of each bucket, and the sum of all durations.
    pub(crate) fn read(&self) -> (Counts<u64>, Duration) {
        let counts = std::array::from_fn(|at| self.counts[at].load(Relaxed));
        (counts, Duration::from_nanos(self.sum_ns.load(Relaxed)))
    }
}

/// The histograms of all streams, indexed by replica count minus one.
#[derive(Debug, Default)]
pub(crate) struct Timings {
    /// From receiving a message to its ack.
    pub(crate) publish: [Histogram; REPLICAS_MAX],
    /// From proposing an entry with messages to its commit.
    pub(crate) commit: [Histogram; REPLICAS_MAX],
    /// From a message's timestamp to its first delivery by a consumer.
    pub(crate) delivery: [Histogram; REPLICAS_MAX],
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
    place: usize,
    count: u64,
    sum_ns: u64,
}

impl Stopwatch {
    /// Starts a round.
    pub(super) fn begin(&mut self, replicas: i64, now_ns: i64, received_ns: u64) {
        let most = REPLICAS_MAX - 1;
        self.replicas = usize::try_from(replicas - 1).unwrap_or(0).min(most);
        (self.now_ns, self.received_ns) = (now_ns, received_ns);
    }

    /// Ends a round.
    pub(super) fn end(&mut self, into: &Timings) {
        self.received_ns = 0;
        self.settle(into);
    }

    /// Records a committed entry and its publish acks.
    pub(super) fn stored(&self, into: &Timings, stored: &natterjack_jetstream::Stored, now_ns: u64) {
        let took = now_ns.saturating_sub(stored.proposed_ns);
        into.commit[self.replicas].add(place(took), 1, took);
        if stored.received_ns > 0 && stored.told > 0 {
            let took = now_ns.saturating_sub(stored.received_ns);
            let sum = took.saturating_mul(stored.told);
            into.publish[self.replicas].add(place(took), stored.told, sum);
        }
    }

    /// Records the first delivery of a message by a consumer.
    pub(super) fn sent(&mut self, into: &Timings, ts_ns: i64) {
        let took = u64::try_from(self.now_ns.saturating_sub(ts_ns)).unwrap_or(0);
        let place = place(took);
        if place != self.place {
            self.settle(into);
            self.place = place;
        }
        self.count += 1;
        self.sum_ns = self.sum_ns.saturating_add(took);
    }

    fn settle(&mut self, into: &Timings) {
        if self.count > 0 {
            into.delivery[self.replicas].add(self.place, self.count, self.sum_ns);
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
    fn times_are_counted_by_their_bounds() {
        let timings = Timings::default();
        let mut watch = Stopwatch::default();
        watch.begin(3, 100 * MS.cast_signed(), 5 * MS);
        let stored = Stored {
            told: 7,
            received_ns: 5 * MS,
            proposed_ns: 9 * MS,
        };
        watch.stored(&timings, &stored, 10 * MS);
        for age in [1, 1, 90] {
            watch.sent(&timings, (100 - age) * MS.cast_signed());
        }
        watch.end(&timings);
        let read = |histograms: &[Histogram; REPLICAS_MAX]| {
            let (counts, sum) = histograms[2].read();
            let found = counts.iter().enumerate().filter(|(_, count)| **count > 0);
            let found = found.map(|(at, count)| (BOUNDS[at].as_micros(), *count));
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
        watch.sent(&timings, 0);
        watch.end(&timings);
        let (counts, _) = timings.delivery[0].read();
        assert_eq!(counts.last(), Some(&1));
    }
}
