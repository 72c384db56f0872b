//! Writes small rounds of the journal on a worker of the runtime that has little else to do, which saves two wake-ups of
//! threads for each sync.

use std::cell::Cell;

use natterjack_store::{Borrower, Store};
use tokio::runtime::Handle;
use tokio::sync::mpsc::{Sender, channel};

use crate::clock;
use crate::spawn::vital;

/// Time without a pause after which a worker counts as busy, nanoseconds. Tasks that have yielded stay with their worker,
/// and would wait for the disk.
const BUSY_NS: u64 = 500_000;

thread_local! {
    /// Time until which this worker counts as idle, nanoseconds; 0 on other threads.
    static IDLE_UNTIL: Cell<u64> = const { Cell::new(0) };
}

/// Notes that this worker of the runtime had nothing to do until now.
pub(crate) fn note_pause() {
    IDLE_UNTIL.set(clock::mono() + BUSY_NS);
}

/// Accepts rounds on a worker that has just paused, while another pauses.
struct Idle {
    runtime: Handle,
    offers: Sender<()>,
}

impl Borrower for Idle {
    fn offer(&self) -> bool {
        let metrics = self.runtime.metrics();
        let is_parked = |worker| metrics.worker_park_unpark_count(worker) % 2 == 1;
        clock::mono() < IDLE_UNTIL.get()
            && (0..metrics.num_workers()).any(is_parked)
            && self.offers.try_send(()).is_ok()
    }

    fn stalls(&self) {
        // The blocked worker may be the one that watched sockets and timers. Any task wakes another, which takes that over.
        drop(self.runtime.spawn(async {}));
    }
}

/// Has the runtime borrow rounds of `store` until that is closed.
pub(super) fn borrow(store: &Store) {
    let (offers, mut offered) = channel(1);
    let runtime = Handle::current();
    let rounds = store.lend_rounds(Box::new(Idle { runtime, offers }));
    vital("The task that writes the journal", async move {
        while offered.recv().await.is_some() {
            rounds.write();
        }
    });
}
