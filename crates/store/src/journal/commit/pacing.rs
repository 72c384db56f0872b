//! Sync pacing: spaces out the syncs on a disk that is fast, but stalls when it gets too many.
//!
//! A throttled virtual disk completes syncs quickly until its quota is used up, and then blocks until the next period.
//! Fewer and larger rounds stay within the quota. They cost a steady load no throughput, but slow down publishers that
//! wait for each acknowledgement. So pacing starts only after repeated stalls, and stops if the message rate drops.

use std::ops::Range;
use std::time::{Duration, Instant};

use super::rate_floor::RateFloor;

/// Minimum time between the starts of two paced rounds.
const INTERVAL: Duration = Duration::from_micros(500);
/// Number of messages and commands at which a paced or spaced round starts at once.
pub(super) const WAITERS_MAX: u64 = 32;
/// Time for a write and sync that counts as a stall.
const STALL_MIN: Duration = Duration::from_millis(4);
/// Time between two stalls that start pacing. The rate without pacing is measured between them.
const STALL_DISTANCE: Range<Duration> = Duration::from_millis(250)..Duration::from_secs(1);
/// Share of that rate that pacing must keep.
const RATE_SHARE_MIN: f64 = 0.95;
/// How far the messages may fall behind that share, as they do in a stall.
const LAG_MAX: Duration = Duration::from_millis(20);
/// How long pacing lasts, and how long it is suspended after the rate has dropped.
const PERIOD: Duration = Duration::from_secs(10);

/// Returns how long a commit of `queued` messages and commands is delayed: until `next_round`, or `None` to start now.
pub(super) fn wait_until(next_round: Option<Instant>, now: Instant, queued: u64) -> Option<Instant> {
    next_round.filter(|next| now < *next && queued < WAITERS_MAX)
}

/// Totals of the rounds since a stall.
#[derive(Debug, Clone, Copy)]
struct Totals {
    since: Instant,
    syncs: u32,
    waiters: u32,
}

impl Totals {
    const fn new(since: Instant) -> Self {
        Self {
            since,
            syncs: 0,
            waiters: 0,
        }
    }

    fn add(&mut self, waiters: u32) {
        self.syncs = self.syncs.saturating_add(1);
        self.waiters = self.waiters.saturating_add(waiters);
    }

    /// Whether pacing would merge rounds. A lone publisher has nothing to merge.
    fn can_merge(&self, elapsed: Duration) -> bool {
        INTERVAL * self.syncs > elapsed && (2..WAITERS_MAX).contains(&u64::from(self.waiters / self.syncs))
    }
}

#[derive(Debug, Default)]
enum State {
    #[default]
    Off,
    /// The disk has stalled once.
    Measuring(Totals),
    Pacing {
        until: Instant,
        /// Counts messages and commands.
        floor: RateFloor,
        next_round: Instant,
    },
    Suspended {
        until: Instant,
    },
}

/// Decides whether rounds are paced.
#[derive(Debug, Default)]
pub(crate) struct Pacer(State);

impl Pacer {
    /// Records a round that took from `began` to `now`, and made `waiters` messages and commands durable.
    pub(crate) fn on_sync(&mut self, began: Instant, now: Instant, waiters: u64) {
        let is_stall = now - began >= STALL_MIN;
        let waiters = u32::try_from(waiters).unwrap_or(u32::MAX);
        match &mut self.0 {
            State::Off if is_stall => self.0 = State::Measuring(Totals::new(now)),
            State::Measuring(totals) => {
                totals.add(waiters);
                let elapsed = now - totals.since;
                if !is_stall || elapsed < STALL_DISTANCE.start {
                    return;
                }
                self.0 = if elapsed < STALL_DISTANCE.end && totals.can_merge(elapsed) {
                    let rate = f64::from(totals.waiters) / elapsed.as_secs_f64();
                    State::Pacing {
                        until: now + PERIOD,
                        floor: RateFloor::new(now, RATE_SHARE_MIN * rate, LAG_MAX),
                        next_round: now,
                    }
                } else {
                    State::Measuring(Totals::new(now))
                };
            }
            State::Pacing {
                until,
                floor,
                next_round,
            } => {
                floor.add(waiters);
                *next_round = began + INTERVAL;
                if floor.is_missed(now) {
                    self.0 = State::Suspended { until: now + PERIOD };
                } else if now >= *until {
                    self.0 = State::Off;
                }
            }
            State::Suspended { until } if now >= *until => self.0 = State::Off,
            State::Off | State::Suspended { .. } => {}
        }
    }

    /// The earliest start of the next round, while rounds are paced.
    pub(crate) const fn next_round(&self) -> Option<Instant> {
        match self.0 {
            State::Pacing { next_round, .. } => Some(next_round),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SYNC: Duration = Duration::from_micros(200);
    const QUOTA_PERIOD: Duration = Duration::from_millis(100);
    /// Syncs in each period of a throttled disk. Without pacing it stalls for the last tenth.
    const QUOTA: u32 = 450;
    const RUN: Duration = Duration::from_secs(30);

    #[derive(Debug, Default)]
    struct Counts {
        messages: u64,
        stalls: u32,
        delays: u32,
    }

    /// Commits for [`RUN`] on a disk that allows `quota` syncs a period. `queued` gets the time and the number of
    /// committed messages.
    fn run(quota: u32, queued: impl Fn(Duration, u64) -> u64) -> Counts {
        let (start, mut pacer, mut counts) = (Instant::now(), Pacer::default(), Counts::default());
        let (mut now, mut refill_at, mut left) = (start, start, 0);
        while now < start + RUN {
            if let Some(until) = wait_until(pacer.next_round(), now, queued(now - start, counts.messages)) {
                now = until;
                counts.delays += 1;
            }
            let (began, waiters) = (now, queued(now - start, counts.messages));
            if left == 0 || now >= refill_at {
                (now, refill_at, left) = (now.max(refill_at), refill_at + QUOTA_PERIOD, quota);
            }
            (now, left) = (now + SYNC, left - 1);
            counts.messages += waiters;
            counts.stalls += u32::from(now - began >= STALL_MIN);
            pacer.on_sync(began, now, waiters);
        }
        counts
    }

    /// 20,000 messages a second.
    fn steady(time: Duration, committed: u64) -> u64 {
        u64::try_from(time.as_micros() / 50).unwrap() - committed
    }

    #[test]
    fn a_steady_rate_stays_within_the_quota() {
        // Without pacing, each of the 300 periods has a stall.
        let counts = run(QUOTA, steady);
        assert!((1..=15).contains(&counts.stalls), "{counts:?}");
    }

    #[test]
    fn a_disk_without_stalls_is_never_paced() {
        assert_eq!(run(u32::MAX, steady).delays, 0);
    }

    #[test]
    fn waiting_publishers_keep_their_rate() {
        for publishers in [1, 2, 8, 256] {
            let counts = run(QUOTA, |_, _| publishers);
            let unpaced = 300 * u64::from(QUOTA) * publishers;
            assert!(counts.messages > unpaced / 100 * 99, "{publishers}: {counts:?}");
            assert_eq!(counts.delays == 0, matches!(publishers, 1 | 256), "{publishers}");
        }
    }
}
