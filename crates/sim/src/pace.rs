//! How fast publishers send. Mistakes show in what is under way when a fault hits, and most of a run's time would go into the
//! messages between faults. So in most runs publishers hurry only around faults; their groups also fall quiet in between.

use std::ops::Range;
use std::time::Duration;

use crate::time::{ms, now, random, us};

/// Longest pause of a publisher that hurries, microseconds.
const HURRIED_US: u64 = 20_000;
/// Publishers hurry for so long before a fault or repair, and after it.
const AROUND: Duration = ms(25);
/// Longest pause between faults, milliseconds.
const LULL_MS: u64 = 1_000;
/// One in so many seeds is steady.
const STEADY_EVERY: u64 = 32;

/// Pace of the publishers of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pace {
    /// Fast all the time, so that logs and streams grow long.
    Steady,
    /// Fast around faults.
    Bursts,
}

impl Pace {
    /// The pace of a seed.
    #[must_use]
    pub const fn of(seed: u64) -> Self {
        if seed.is_multiple_of(STEADY_EVERY) {
            Self::Steady
        } else {
            Self::Bursts
        }
    }

    /// The time in which publishers are slow, when the next fault or repair comes after `wait`.
    pub(crate) fn lull(self, wait: Duration) -> Range<Duration> {
        match self {
            Self::Steady => Range::default(),
            Self::Bursts => now() + AROUND..(now() + wait).saturating_sub(AROUND),
        }
    }
}

/// Pause of a publisher before its next message.
pub(crate) fn pause(lull: &Range<Duration>) -> Duration {
    let hurried = us(random(HURRIED_US));
    if lull.contains(&now()) {
        hurried + ms(random(LULL_MS)).min(lull.end - now())
    } else {
        hurried
    }
}
