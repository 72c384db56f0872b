//! Commit delay: on a slow disk, a round briefly waits for the publishers that the last round acknowledged.
//!
//! Without it, publishers that wait for each acknowledgement return just after the next sync has begun, so each of
//! their messages takes two syncs. With it they share one. The delay is counted from the end of the last sync, so a
//! message on an idle journal never waits. If the expected messages do not arrive in time, the delay backs off.

use std::time::{Duration, Instant};

/// Upper bound of the commit delay, which is otherwise half the average sync latency.
const DELAY_MAX: Duration = Duration::from_millis(5);
/// Maximum backoff: the number of syncs that skip the commit delay after it has timed out repeatedly.
const BACKOFF_MAX: u32 = 64;

/// The messages and commands that the next round waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Target {
    /// Number that ends the delay: those queued during the last sync, plus one for each that it acknowledged.
    pub(crate) waiters: u64,
    /// With fewer than this many at the deadline, the delay backs off.
    waiters_min: u64,
    pub(crate) deadline: Instant,
}

/// Decides whether the next round waits.
#[derive(Debug, Default)]
pub(crate) struct CommitDelay {
    target: Option<Target>,
    /// Number of syncs that skip the delay after its next timeout.
    backoff: u32,
    /// Number of syncs that still skip the delay.
    skipped: u32,
}

impl CommitDelay {
    /// Records a sync that ended at `now`. It made `completed` messages and commands durable; `queued` arrived meanwhile.
    pub(crate) fn on_sync(&mut self, now: Instant, sync_latency: Duration, completed: u64, queued: u64) {
        self.target = (self.skipped == 0).then(|| Target {
            waiters: queued + completed,
            waiters_min: queued + completed - completed / 4,
            deadline: now + (sync_latency / 2).min(DELAY_MAX),
        });
        self.skipped = self.skipped.saturating_sub(1);
    }

    /// Returns what to wait for with `queued` messages and commands, or `None` to start their round.
    pub(crate) fn wait_for(&mut self, now: Instant, queued: u64) -> Option<Target> {
        let target = self.target?;
        if queued < target.waiters && now < target.deadline {
            return Some(target);
        }
        self.target = None;
        if queued >= target.waiters_min {
            self.backoff /= 2;
        } else {
            self.skipped = self.backoff;
            self.backoff = (self.backoff * 2).clamp(1, BACKOFF_MAX);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SYNC: Duration = Duration::from_millis(2);

    /// Commits messages that arrive at the sorted times in `arrivals`, for a second. If there is a `turnaround`, each
    /// publisher sends its next message that long after its acknowledgement. Returns the mean latency / [`SYNC`].
    fn mean_latency(mut arrivals: Vec<Duration>, turnaround: Option<Duration>) -> f64 {
        let (start, mut now, mut delay) = (Instant::now(), Duration::ZERO, CommitDelay::default());
        let (mut total, mut count) = (Duration::ZERO, 0);
        while now < Duration::from_secs(1) {
            now = now.max(arrivals[0]);
            let queued = |now| arrivals.partition_point(|at| *at <= now);
            while delay.wait_for(start + now, queued(now) as u64).is_some() {
                now += Duration::from_micros(10);
            }
            let completed = queued(now);
            now += SYNC;
            delay.on_sync(
                start + now,
                SYNC,
                completed as u64,
                (queued(now) - completed) as u64,
            );
            for n in 0..u32::try_from(completed).unwrap() {
                total += now - arrivals.remove(0);
                count += 1;
                arrivals.extend(turnaround.map(|turnaround| now + turnaround + SYNC / 100 * n));
            }
        }
        total.div_duration_f64(SYNC * count)
    }

    fn every(interval: Duration, count: u32) -> Vec<Duration> {
        (0..count).map(|n| interval * n).collect()
    }

    #[test]
    fn waiting_publishers_share_one_sync() {
        let latency = mean_latency(every(SYNC / 8, 8), Some(SYNC / 10));
        assert!(latency < 1.1, "{latency}");
    }

    #[test]
    fn a_lone_publisher_never_waits() {
        let latency = mean_latency(every(SYNC, 1), Some(SYNC / 10));
        assert!(latency <= 1.0, "{latency}");
    }

    #[test]
    fn a_steady_rate_is_hardly_delayed() {
        // Without a delay, a message waits half a sync for its round.
        for per_sync in [2, 3, 10, 50] {
            let latency = mean_latency(every(SYNC / per_sync, 1000 * per_sync), None);
            assert!(latency < 1.55, "{per_sync}: {latency}");
        }
    }
}
