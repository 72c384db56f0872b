//! The publish rate. Bugs show in what is in flight when a fault hits, and messages between faults would take most of a
//! run's time. So in most runs publishers send in bursts around faults, which also lets groups become idle in between.

use std::ops::Range;
use std::time::Duration;

use crate::time::{ms, now, random, us};

/// Maximum pause of a publisher during a burst, in microseconds.
const BURST_PAUSE_US: u64 = 20_000;
/// How long a burst lasts before and after a fault or repair.
const BURST_MARGIN: Duration = ms(25);
/// Maximum pause of a publisher between bursts, in milliseconds.
const LULL_MS: u64 = 1_000;
/// One in this many seeds uses [`Pace::Steady`].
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

    /// The period in which publishers are slow, if the next fault or repair comes after `wait`.
    pub(crate) fn lull(self, wait: Duration) -> Range<Duration> {
        match self {
            Self::Steady => Range::default(),
            Self::Bursts => now() + BURST_MARGIN..(now() + wait).saturating_sub(BURST_MARGIN),
        }
    }
}

/// Pause of a publisher before its next message.
pub(crate) fn pause(lull: &Range<Duration>) -> Duration {
    let burst_pause = us(random(BURST_PAUSE_US));
    if lull.contains(&now()) {
        burst_pause + ms(random(LULL_MS)).min(lull.end - now())
    } else {
        burst_pause
    }
}
