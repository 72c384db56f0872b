//! The timing of a lost quorum. The first of a stream's remaining peers becomes its responder: it answers API requests
//! in place of a leader, and publishes the advisories.

use std::time::{Duration, Instant};

/// Time without a quorum before requests get errors, since a peer may just be restarting.
const GRACE_PERIOD: Duration = Duration::from_secs(4);
/// Time until the first advisory, and between later ones.
const ADVISORY_INTERVAL: Duration = Duration::from_secs(10);

/// An ongoing loss of quorum.
#[derive(Debug, Clone, Copy)]
pub(crate) struct QuorumLoss {
    since: Instant,
    last_advisory: Instant,
}

impl QuorumLoss {
    pub(crate) const fn new(now: Instant) -> Self {
        Self {
            since: now,
            last_advisory: now,
        }
    }

    /// Whether the loss has lasted long enough to respond with errors.
    pub(super) fn is_past_grace(&self, now: Instant) -> bool {
        now.duration_since(self.since) >= GRACE_PERIOD
    }

    /// Returns whether an advisory is due, and if so restarts the interval.
    pub(crate) fn take_advisory_due(&mut self, now: Instant) -> bool {
        let is_due = now.duration_since(self.last_advisory) >= ADVISORY_INTERVAL;
        if is_due {
            self.last_advisory = now;
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_begin_after_four_seconds_and_advisories_come_every_ten() {
        let begin = Instant::now();
        let at = |seconds| begin + Duration::from_secs(seconds);
        let mut quorum_loss = QuorumLoss::new(begin);
        assert!(!quorum_loss.is_past_grace(at(3)) && quorum_loss.is_past_grace(at(4)));
        let due: Vec<u64> = (0..25)
            .filter(|n| quorum_loss.take_advisory_due(at(*n)))
            .collect();
        assert_eq!(due, [10, 20]);
    }
}
