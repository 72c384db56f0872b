//! Measures round trips with the heartbeats, and detects when this server's own link is the slow one. Timeouts adapt to
//! slow links, so a leader behind a congested link would otherwise keep leading and slow down all its clients.

use std::time::Duration;

use super::frames::Heartbeat;

/// Round trip from which a link may count as slow.
const SLOW_THRESHOLD: Duration = Duration::from_millis(500);
/// How many times faster the other servers must reach each other.
const SLOW_FACTOR: u32 = 4;
/// How long both conditions must hold, so that a brief stall moves no leader.
const SLOW_DURATION_MIN: Duration = Duration::from_secs(3);

/// Encodes a time for a heartbeat, where 0 means none.
pub(super) fn to_wire(time: Option<Duration>) -> u64 {
    time.map_or(0, |time| {
        u64::try_from(time.as_millis()).unwrap_or(u64::MAX).max(1)
    })
}

pub(super) fn from_wire(ms: u64) -> Option<Duration> {
    (ms > 0).then(|| Duration::from_millis(ms))
}

/// The last heartbeat received on a channel: its send time by the sender's clock, and its arrival time by this
/// server's.
#[derive(Debug, Default)]
pub(super) struct Echo(Option<(Duration, Duration)>);

impl Echo {
    pub(super) fn receive(&mut self, heartbeat: &Heartbeat, now: Duration) {
        self.0 = from_wire(heartbeat.sent_ms).map(|sent| (sent, now));
    }

    /// Sets the timestamps of a heartbeat that is sent at `now`.
    pub(super) fn stamp(&self, heartbeat: &mut Heartbeat, now: Duration) {
        let echo = |(sent, arrived): (Duration, Duration)| sent.saturating_add(now.saturating_sub(arrived));
        (heartbeat.sent_ms, heartbeat.echo_ms) = (to_wire(Some(now)), to_wire(self.0.map(echo)));
    }
}

/// The round trip that `heartbeat` completes by arriving at `now`.
pub(super) fn measure(heartbeat: &Heartbeat, now: Duration) -> Option<Duration> {
    from_wire(heartbeat.echo_ms).map(|sent| now.saturating_sub(sent))
}

/// Round trips of another connected server of this cluster.
#[derive(Debug, Clone, Copy)]
pub(super) struct RoundTrips {
    pub(super) from_here: Duration,
    /// The shortest round trip that the other server reports to any server.
    pub(super) best: Option<Duration>,
}

/// The state of this server's link to its cluster.
#[derive(Debug, Default)]
pub(super) struct LinkState {
    /// Round trip to the nearest server.
    pub(super) best: Option<Duration>,
    slow_since: Option<Duration>,
    pub(super) is_slow: bool,
}

impl LinkState {
    /// Updates the state from the current measurements. Returns whether `is_slow` has changed.
    pub(super) fn update(&mut self, others: &[RoundTrips], now: Duration) -> bool {
        self.best = others.iter().map(|other| other.from_here).min();
        let is_slow_now = self.best.is_some_and(|local| {
            let reported = others.iter().filter_map(|other| other.best);
            local >= SLOW_THRESHOLD && reported.filter(|best| *best <= local / SLOW_FACTOR).count() >= 2
        });
        self.slow_since = is_slow_now.then(|| self.slow_since.unwrap_or(now));
        let is_slow = self
            .slow_since
            .is_some_and(|since| now >= since + SLOW_DURATION_MIN);
        std::mem::replace(&mut self.is_slow, is_slow) != is_slow
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    #[test]
    fn a_round_trip_excludes_the_remote_clock_and_hold_time() {
        let (mut remote, mut out, mut back) = (Echo::default(), Heartbeat::default(), Heartbeat::default());
        Echo::default().stamp(&mut out, ms(100));
        assert_eq!(measure(&out, ms(9030)), None);
        remote.receive(&out, ms(9030));
        remote.stamp(&mut back, ms(9230));
        assert_eq!(measure(&back, ms(360)), Some(ms(60)));
    }

    #[test]
    fn a_link_is_slow_only_if_it_stays_slower_than_the_others() {
        let mut link = LinkState::default();
        let mut is_slow = |now, others: [(u64, u64); 2]| {
            let others = others.map(|(from_here, best)| RoundTrips {
                from_here: ms(from_here),
                best: from_wire(best),
            });
            link.update(&others, ms(now));
            link.is_slow
        };
        let congested = [(1000, 2), (900, 2)];
        assert!(!is_slow(0, congested) && !is_slow(2999, congested) && is_slow(3000, congested));
        for healthy in [
            [(1000, 1000); 2],
            [(1000, 2), (2, 2)],
            [(400, 2); 2],
            [(1000, 0); 2],
        ] {
            assert!(!is_slow(4000, healthy) && !is_slow(9000, healthy), "{healthy:?}");
        }
    }
}
