//! A reusable timer for a task's main loop, whose deadline rarely changes. `tokio::time::timeout` would take the lock
//! that all workers share for their timers twice in each iteration.

use std::pin::Pin;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};

use crate::clock;

#[derive(Debug)]
pub struct Timer {
    sleep: Pin<Box<Sleep>>,
    due_ns: u64,
}

impl Default for Timer {
    fn default() -> Self {
        Self {
            sleep: Box::pin(sleep(Duration::ZERO)),
            due_ns: 0,
        }
    }
}

impl Timer {
    /// Waits for `future`. Returns `None` at monotonic time `due_ns`, or up to a millisecond later. The future is
    /// borrowed, since the task would otherwise hold it twice.
    pub async fn timeout<F: Future>(&mut self, due_ns: u64, future: Pin<&mut F>) -> Option<F::Output> {
        // An overdue deadline waits for the next tick again, so that the task cannot spin on it.
        if due_ns != self.due_ns || self.sleep.is_elapsed() {
            let wait = Duration::from_nanos(due_ns.saturating_sub(clock::mono()));
            self.sleep.as_mut().reset(Instant::now() + wait);
            self.due_ns = due_ns;
        }
        tokio::select! {
            biased;
            output = future => Some(output),
            () = self.sleep.as_mut() => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};
    use std::pin::pin;

    use super::*;

    #[tokio::test]
    async fn follows_a_deadline_that_moves_either_way() {
        let mut timer = Timer::default();
        for _ in 0..2 {
            let brief = pin!(tokio::task::yield_now());
            assert_eq!(timer.timeout(u64::MAX, brief).await, Some(()));
            let due_ns = clock::mono() + 5_000_000;
            assert_eq!(timer.timeout(due_ns, pin!(pending::<()>())).await, None);
            assert!(clock::mono() >= due_ns);
        }
    }

    #[tokio::test]
    async fn an_overdue_deadline_fires_again_unless_the_future_is_ready() {
        let mut timer = Timer::default();
        for _ in 0..2 {
            assert_eq!(timer.timeout(1, pin!(pending::<()>())).await, None);
            assert_eq!(timer.timeout(1, pin!(ready(7))).await, Some(7));
        }
    }
}
