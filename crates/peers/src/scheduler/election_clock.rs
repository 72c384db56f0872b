//! The clock by which this server judges the silence of its peers, and times elections. Real time is an argument.
//!
//! A server that was not running has not read its peers' heartbeats, so this clock advances only with the ticks of the
//! scheduler. After a stall it also runs slower for a while: the peers probably lack CPU time too, and elections would add
//! to the load. A server that refuses connections is still replaced without a timeout.

use std::time::Duration;

/// How far the clock advances between two ticks at most.
const STEP_MAX: Duration = Duration::from_millis(100);
/// Time between two ticks that counts as a stall.
const STALL: Duration = Duration::from_millis(500);
/// How long after a stall the server counts as overloaded.
const OVERLOAD: Duration = Duration::from_secs(3);
/// How many times slower the clock runs meanwhile.
const SLOWDOWN: u32 = 4;

#[derive(Debug, Default)]
pub(crate) struct ElectionClock {
    /// Real time of the last tick.
    ticked_at: Duration,
    /// The clock's reading at that tick.
    elapsed: Duration,
    /// Real time until which the server counts as overloaded.
    overloaded_until: Duration,
}

impl ElectionClock {
    pub(crate) fn now(&self, real: Duration) -> Duration {
        let step = real.saturating_sub(self.ticked_at).min(STEP_MAX);
        self.elapsed
            + if self.is_overloaded() {
                step / SLOWDOWN
            } else {
                step
            }
    }

    pub(super) fn is_overloaded(&self) -> bool {
        self.ticked_at < self.overloaded_until
    }

    /// Records a tick. Returns the length of the stall that it ends, if any.
    pub(super) fn tick(&mut self, real: Duration) -> Option<Duration> {
        let stall = Some(real.saturating_sub(self.ticked_at)).filter(|gap| *gap >= STALL);
        (self.elapsed, self.ticked_at) = (self.now(real), real);
        stall.inspect(|_| self.overloaded_until = real + OVERLOAD)
    }
}

#[cfg(test)]
mod tests;
