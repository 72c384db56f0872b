//! Predicts the size of an inline group commit (a round) from the previous one, and waits briefly until it is reached.
//! The publishers of one client process send with gaps longer than a few polls, so they would otherwise need two syncs.

/// Longest wait for the next expected message. About half of a fast write and sync.
const GAP_NS_MAX: u64 = 80_000;
/// Minimum size of a round, in messages and commands, for a prediction. Smaller sizes vary too much.
const WAITERS_MIN: u64 = 4;
/// Maximum predicted size. With more publishers, it is faster to sync while the rest are still sending.
const WAITERS_MAX: u64 = 16;
/// Added to the score by a round that waited in vain. Other rounds subtract one.
const MISS_SCORE: u32 = 3;
/// Score at which waiting is suspended, as it is under a steady rate.
const SCORE_MAX: u32 = 12;
/// Number of rounds for which it is suspended.
const SUSPENDED_ROUNDS: u32 = 128;

#[derive(Debug, Default)]
pub(super) struct Expected {
    waiters: u64,
    score: u32,
    suspended_rounds: u32,
}

impl Expected {
    /// Whether a round that has had `waiters` for `quiet_ns` should wait for more.
    pub(super) const fn should_wait(&self, waiters: u64, quiet_ns: u64) -> bool {
        self.suspended_rounds == 0 && waiters < self.waiters && quiet_ns < GAP_NS_MAX
    }

    /// Records a round that starts with `waiters`.
    pub(super) fn on_round(&mut self, waiters: u64) {
        if self.suspended_rounds > 0 {
            self.suspended_rounds -= 1;
        } else if waiters >= self.waiters {
            self.score = self.score.saturating_sub(1);
        } else {
            self.score += MISS_SCORE;
            if self.score >= SCORE_MAX {
                (self.score, self.suspended_rounds) = (0, SUSPENDED_ROUNDS);
            }
        }
        self.waiters = if waiters < WAITERS_MIN {
            0
        } else {
            waiters.min(WAITERS_MAX)
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of these rounds that wait in vain.
    fn misses(rounds: &[u64]) -> usize {
        let mut expected = Expected::default();
        let is_miss = |waiters: &&u64| {
            let is_miss = expected.should_wait(**waiters, 0);
            assert!(!expected.should_wait(**waiters, GAP_NS_MAX));
            expected.on_round(**waiters);
            is_miss
        };
        rounds.iter().filter(is_miss).count()
    }

    #[test]
    fn a_publisher_that_is_rarely_late_is_always_waited_for() {
        assert_eq!(misses(&[8, 8, 8, 8, 7].repeat(200)), 200);
    }

    #[test]
    fn irregular_small_or_large_rounds_rarely_wait() {
        assert!(misses(&[5, 2].repeat(500)) < 50);
        assert_eq!(misses(&[3, 1].repeat(500)), 0);
        assert_eq!(misses(&[40, 20].repeat(500)), 0);
    }
}
