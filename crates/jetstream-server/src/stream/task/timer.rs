//! The timer of a stream's task. Its deadline rarely changes between rounds, and registering a new timer for each would
//! take the lock of tokio's timers twice.

use std::pin::Pin;
use std::time::Duration;

use natterjack_net::clock;
use tokio::time::{Sleep, sleep};

pub(super) struct Timer {
    sleep: Pin<Box<Sleep>>,
    due_ns: u64,
}

impl Timer {
    pub(super) fn new() -> Self {
        Self {
            sleep: Box::pin(sleep(Duration::ZERO)),
            due_ns: 0,
        }
    }

    /// Completes at monotonic time `due_ns`, or up to a millisecond later.
    pub(super) fn until(&mut self, due_ns: u64) -> Pin<&mut Sleep> {
        // An overdue deadline waits for the next tick again, so that the task cannot spin on it.
        if due_ns != self.due_ns || self.sleep.is_elapsed() {
            let wait = Duration::from_nanos(due_ns.saturating_sub(clock::mono()));
            self.sleep.as_mut().reset(tokio::time::Instant::now() + wait);
            self.due_ns = due_ns;
        }
        self.sleep.as_mut()
    }
}
