//! Seeded bugs (mutants) that simulations enable to test their own checks. In other builds [`has`] is always false.

#[cfg(sim)]
use std::cell::Cell;

#[cfg(sim)]
thread_local! {
    static ENABLED: Cell<Option<&'static str>> = const { Cell::new(None) };
}

/// Enables the mutant `name` on this thread, and disables any other.
#[cfg(sim)]
pub fn make(name: Option<&'static str>) {
    ENABLED.set(name);
}

/// Whether the mutant `name` is enabled.
#[cfg(sim)]
#[must_use]
pub fn has(name: &str) -> bool {
    ENABLED.get() == Some(name)
}

/// Always false outside of simulations.
#[cfg(not(sim))]
#[must_use]
pub const fn has(_name: &str) -> bool {
    false
}
