//! The time, as the state machines take it.

use natterjack_jetstream::Now;
use natterjack_net::clock;

/// The current wall clock and monotonic time.
pub(crate) fn now() -> Now {
    Now {
        wall_ns: clock::wall().0,
        mono_ns: clock::mono(),
    }
}
