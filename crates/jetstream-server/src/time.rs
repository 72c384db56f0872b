//! The time, as the state machines take it.

use natterjack_jetstream::Now;
use natterjack_net::clock;

/// The current time. A wrong wall clock would expire messages on all replicas, so the other servers may overrule it.
pub(crate) fn now() -> Now {
    let mono_ns = clock::mono();
    Now {
        wall_ns: clock::agreed_wall(mono_ns).0,
        mono_ns,
    }
}
