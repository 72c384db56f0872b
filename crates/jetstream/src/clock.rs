//! Time as a value: callers pass [`Now`], and nothing in this crate reads a clock.

/// One reading of both clocks, taken by the driver once per round.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Now {
    /// Wall clock, nanoseconds since the Unix epoch. May jump; used for message timestamps and persisted times.
    pub wall_ns: i64,
    /// Monotonic clock, nanoseconds since an arbitrary start. Never goes back; used for every timer.
    pub mono_ns: u64,
}

impl Now {
    /// The monotonic time at which the wall clock reaches `wall_ns`, and now if that has passed.
    pub(crate) fn mono_at(self, wall_ns: i64) -> u64 {
        self.mono_ns
            .saturating_add(u64::try_from(wall_ns.saturating_sub(self.wall_ns)).unwrap_or(0))
    }

    /// A reading with both clocks at the given nanosecond, for tests and simulations.
    #[must_use]
    pub const fn at(ns: u64) -> Self {
        Self {
            wall_ns: ns.cast_signed(),
            mono_ns: ns,
        }
    }

    /// This reading moved forward by `ns` on both clocks.
    #[must_use]
    pub const fn plus(self, ns: u64) -> Self {
        Self {
            wall_ns: self.wall_ns.saturating_add_unsigned(ns),
            mono_ns: self.mono_ns.saturating_add(ns),
        }
    }
}
