//! Batch delay: the leader of a replicated stream briefly waits for the publishers that it has just acknowledged, so
//! that their next messages share one raft entry.
//!
//! An entry costs the cluster as much CPU time as about ten messages. Where CPUs are scarce, one entry for all waiting
//! publishers therefore commits sooner than many small ones. Elsewhere, and for publishers that do not wait, the delay
//! only adds latency. So the latency is measured with and without it, and the delay backs off unless it pays.
//! Periods are counted in busy commits: those with at least [`MESSAGES_MIN`] messages queued or in flight.

/// Delaying fewer concurrent messages would save too few entries.
const MESSAGES_MIN: usize = 6;
/// Number of messages that ends the delay. More publishers than this take turns, so that some send while the entry of
/// the others is synced. One entry for all would leave the CPUs idle meanwhile.
const MESSAGES_MAX: usize = 24;
/// Upper bound of the delay, which is otherwise twice the latency of undelayed entries.
const DELAY_NS_MAX: u64 = 5_000_000;
/// Score at which the delay backs off. An entry that is much slower than the baseline adds one, and a
/// quicker one subtracts one. A background write slows several entries in a row.
const SCORE_MAX: u32 = 12;
/// Added to the score when the expected messages do not arrive in time.
const TIMEOUT_SCORE: u32 = SCORE_MAX / 2;
/// Number of busy commits that measure the latency of undelayed entries. Also the shortest backoff.
const BASELINE_COMMITS: u32 = 32;
/// Number of delayed entries after which that latency is measured again.
const BASELINE_INTERVAL: u32 = 256;
/// Longest backoff, in busy commits.
const BACKOFF_MAX: u32 = 16_384;

/// The entry whose latency is being measured.
#[derive(Debug)]
struct Sample {
    /// When its messages arrived, on average.
    arrived_ns: u64,
    /// Number of uncommitted messages in this entry and those before it.
    remaining: usize,
    is_delayed: bool,
}

/// Messages that are being delayed.
#[derive(Debug, Default)]
struct Held {
    messages: usize,
    /// The sum of their waits until `counted_ns`.
    waited_ns: u64,
    counted_ns: u64,
}

/// Decides when queued messages are proposed. Only messages that are to be acknowledged count.
#[derive(Debug, Default)]
pub(super) struct BatchDelay {
    in_flight: usize,
    /// The most messages that were queued or in flight at a commit since the last proposal.
    expected: usize,
    has_committed: bool,
    /// The time of the last proposal or commit, from which the delay is counted. An idle stream never waits.
    active_ns: u64,
    held: Option<Held>,
    /// The mean wait of the messages that the delay has just released.
    released_after_ns: Option<u64>,
    sample: Option<Sample>,
    /// Moving average of the latency of undelayed entries.
    baseline_ns: u64,
    /// Number of delayed entries since the baseline was measured.
    delayed: u32,
    score: u32,
    /// Number of busy commits by which the next backoff is extended.
    backoff: u32,
    skipped: Skipped,
}

/// Number of busy commits that still skip the delay. A new leader starts by measuring its baseline.
#[derive(Debug)]
struct Skipped(u32);

impl Default for Skipped {
    fn default() -> Self {
        Self(BASELINE_COMMITS)
    }
}

impl Skipped {
    /// Only sustained concurrency enables the delay, not the backlog after a stall.
    fn on_commit(&mut self, is_busy: bool) {
        if is_busy {
            self.0 = self.0.saturating_sub(1);
        } else if self.0 < BASELINE_COMMITS {
            self.0 += 1;
        }
    }
}

impl BatchDelay {
    /// When the delayed messages must be proposed.
    pub(super) fn deadline_ns(&self) -> Option<u64> {
        self.held.as_ref().map(|_| self.due_ns())
    }

    fn due_ns(&self) -> u64 {
        self.active_ns + (2 * self.baseline_ns).min(DELAY_NS_MAX)
    }

    /// Whether the `queued` messages should wait for more. `queued` is `None` if they must not. Unless they wait, the
    /// caller proposes them and calls [`Self::on_proposed`].
    pub(super) fn should_wait(&mut self, now_ns: u64, queued: Option<usize>, in_flight: usize) -> bool {
        if in_flight < self.in_flight {
            self.on_commit(now_ns, queued.unwrap_or(0), self.in_flight - in_flight);
        }
        self.in_flight = in_flight;
        let held = self.held.take();
        let is_enabled = self.skipped.0 == 0 && self.expected >= MESSAGES_MIN;
        let Some(queued) = queued.filter(|queued| is_enabled && *queued > 0) else {
            return false;
        };
        let waited =
            |held: &Held| held.waited_ns + held.messages as u64 * now_ns.saturating_sub(held.counted_ns);
        let waited_ns = held.as_ref().map_or(0, waited);
        if queued >= self.expected.min(MESSAGES_MAX) {
            self.released_after_ns = Some(waited_ns / queued as u64);
        } else if now_ns < self.due_ns() {
            self.held = Some(Held {
                messages: queued,
                waited_ns,
                counted_ns: now_ns,
            });
        } else {
            self.expected = 0;
            // If a commit is late, its publishers have had no chance to send again.
            if held.is_some() && in_flight == 0 {
                self.penalize(TIMEOUT_SCORE);
            }
        }
        self.held.is_some()
    }

    /// Records the number of messages in flight after the queued ones were proposed.
    pub(super) fn on_proposed(&mut self, now_ns: u64, in_flight: usize) {
        let released_after_ns = self.released_after_ns.take();
        if in_flight > self.in_flight {
            (self.active_ns, self.has_committed) = (now_ns, false);
            self.sample.get_or_insert_with(|| Sample {
                arrived_ns: now_ns - released_after_ns.unwrap_or(0),
                remaining: in_flight,
                is_delayed: released_after_ns.is_some(),
            });
        }
        self.in_flight = in_flight;
    }

    fn on_commit(&mut self, now_ns: u64, queued: usize, committed: usize) {
        let earlier = if self.has_committed { self.expected } else { 0 };
        self.expected = earlier.max(queued + self.in_flight);
        (self.active_ns, self.has_committed) = (now_ns, true);
        self.skipped.on_commit(self.expected >= MESSAGES_MIN);
        let is_committed = |sample: &mut Sample| {
            sample.remaining = sample.remaining.saturating_sub(committed);
            sample.remaining == 0
        };
        if let Some(sample) = self.sample.take_if(is_committed) {
            let latency_ns = now_ns.saturating_sub(sample.arrived_ns);
            if sample.is_delayed {
                self.judge(latency_ns);
            } else {
                self.baseline_ns = self.baseline_ns - self.baseline_ns / 8 + latency_ns / 8;
            }
        }
    }

    /// Compares the latency of a delayed entry with the baseline. Up to a third more is tolerated, since the saved CPU
    /// time also speeds up the rest of the publishers' round trip.
    fn judge(&mut self, latency_ns: u64) {
        if latency_ns > self.baseline_ns + self.baseline_ns / 3 {
            return self.penalize(1);
        }
        if latency_ns < self.baseline_ns - self.baseline_ns / 16 {
            self.score = self.score.saturating_sub(1);
            self.backoff -= self.backoff.div_ceil(16);
        }
        self.delayed += 1;
        if self.delayed >= BASELINE_INTERVAL {
            (self.delayed, self.skipped) = (0, Skipped::default());
        }
    }

    fn penalize(&mut self, score: u32) {
        self.score += score;
        if self.score >= SCORE_MAX {
            self.skipped = Skipped(BASELINE_COMMITS + self.backoff);
            self.backoff = (4 * self.skipped.0).min(BACKOFF_MAX);
            (self.score, self.delayed) = (0, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeSet, VecDeque};

    use super::*;

    /// Microseconds, as are all times of the model.
    const DURATION: u64 = 10_000_000;

    /// A cluster in which an entry takes `shared` of a resource that all entries share, and then `parallel`.
    #[derive(Clone, Copy)]
    struct Cluster {
        shared: u64,
        parallel: u64,
    }

    const FEW_CORES: Cluster = Cluster {
        shared: 400,
        parallel: 300,
    };
    const MANY_CORES: Cluster = Cluster {
        shared: 10,
        parallel: 690,
    };
    const SLOW_DISK: Cluster = Cluster {
        shared: 10,
        parallel: 3000,
    };

    /// Commits the messages that arrive at `arrivals`. Publisher `n` sends another `turnaround(n)` after each
    /// acknowledgement. Returns all latencies, sorted.
    fn latencies(
        cluster: Cluster,
        has_delay: bool,
        arrivals: &[u64],
        turnaround: impl Fn(usize) -> Option<u64>,
    ) -> Vec<u64> {
        let mut arrivals: BTreeSet<(u64, usize)> = arrivals.iter().copied().zip(0..).collect();
        let (mut delay, mut queued, mut latencies) = (BatchDelay::default(), Vec::new(), Vec::new());
        let (mut in_flight, mut busy_until) = (VecDeque::<(u64, u64, usize)>::new(), 0);
        for now in (0..DURATION).step_by(20) {
            while let Some((_, sent, n)) = in_flight.pop_front_if(|(due, ..)| *due <= now) {
                latencies.push(now - sent);
                arrivals.extend(turnaround(n).map(|turnaround| (now + turnaround, n)));
            }
            while arrivals.first().is_some_and(|(at, _)| *at <= now) {
                queued.extend(arrivals.pop_first());
            }
            if has_delay && delay.should_wait(now * 1000, Some(queued.len()), in_flight.len()) {
                assert!(delay.deadline_ns().unwrap() <= now * 1000 + DELAY_NS_MAX);
            } else if !queued.is_empty() {
                busy_until = busy_until.max(now) + cluster.shared;
                in_flight.extend(
                    queued
                        .drain(..)
                        .map(|(sent, n)| (busy_until + cluster.parallel, sent, n)),
                );
                delay.on_proposed(now * 1000, in_flight.len());
            }
        }
        latencies.sort_unstable();
        latencies
    }

    /// Returns the messages committed with the delay, in percent of those without it.
    fn throughput(cluster: Cluster, publishers: u64, turnaround: impl Fn(usize) -> u64) -> usize {
        let arrivals: Vec<u64> = (0..publishers).map(|n| n * 100).collect();
        let count = |has_delay| latencies(cluster, has_delay, &arrivals, |n| Some(turnaround(n))).len();
        count(true) * 100 / count(false)
    }

    #[test]
    fn waiting_publishers_share_entries_where_entries_compete() {
        for publishers in [8, 32] {
            let percent = throughput(FEW_CORES, publishers, |n| 100 + 20 * n as u64);
            assert!(percent > 200, "{publishers}: {percent}");
        }
    }

    #[test]
    fn a_timeout_behind_a_late_commit_is_no_reason_to_back_off() {
        let score_after_timeout = |in_flight| {
            let mut delay = BatchDelay {
                expected: 64,
                baseline_ns: DELAY_NS_MAX,
                skipped: Skipped(0),
                ..BatchDelay::default()
            };
            assert!(delay.should_wait(0, Some(10), in_flight));
            assert!(!delay.should_wait(DELAY_NS_MAX, Some(10), in_flight));
            delay.score
        };
        assert_eq!([54, 0].map(score_after_timeout), [0, TIMEOUT_SCORE]);
    }

    #[test]
    fn a_lone_publisher_never_waits() {
        assert_eq!(throughput(FEW_CORES, 1, |_| 100), 100);
    }

    #[test]
    fn one_slow_publisher_does_not_hold_up_the_others() {
        for slow in [600, 1200, 5000] {
            let percent = throughput(MANY_CORES, 8, |n| if n == 0 { slow } else { 100 });
            assert!(percent >= 97, "{slow}: {percent}");
        }
    }

    #[test]
    fn the_tail_of_a_burst_is_rarely_delayed() {
        // 100 messages, and a pause that is long enough for all their acknowledgements.
        let arrivals: Vec<u64> = (0..500_000).map(|n| n / 100 * 2000 + n % 100 * 5).collect();
        let all = latencies(MANY_CORES, true, &arrivals, |_| None);
        assert!(all[all.len() * 99 / 100] < 1000);
    }

    #[test]
    fn a_steady_rate_keeps_its_99th_percentile() {
        for interval in [1000, 300, 100] {
            let arrivals: Vec<u64> = (0..DURATION).step_by(interval).collect();
            let all = latencies(MANY_CORES, true, &arrivals, |_| None);
            assert!(all[all.len() * 99 / 100] < 800, "{interval}");
        }
    }

    #[test]
    fn a_low_rate_is_never_delayed_on_a_slow_disk() {
        let arrivals: Vec<u64> = (0..DURATION).step_by(1000).collect();
        let all = latencies(SLOW_DISK, true, &arrivals, |_| None);
        assert!(all[all.len() - 1] < 3100);
    }

    #[test]
    fn a_backlog_after_a_stall_does_not_start_the_delay() {
        let stalled = |at: u64| {
            if at % 100_000 < 8000 {
                at + 8000 - at % 100_000
            } else {
                at
            }
        };
        let arrivals: Vec<u64> = (0..DURATION).step_by(1000).map(stalled).collect();
        let run = |has_delay| latencies(SLOW_DISK, has_delay, &arrivals, |_| None);
        assert!(run(true) == run(false));
    }
}
