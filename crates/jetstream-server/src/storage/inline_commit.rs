//! Inline commit: writes small journal batches on a mostly idle Tokio worker instead of the journal's thread, which
//! saves two thread wake-ups per sync.

use std::cell::Cell;

use natterjack_net::clock;
use natterjack_net::spawn::spawn_critical;
use natterjack_store::{InlineCommitter, Store};
use tokio::runtime::Handle;
use tokio::sync::mpsc::{Sender, channel};

/// Time since a worker was last idle after which it counts as busy. Tasks that have yielded stay on their worker, and
/// would have to wait for the disk.
const BUSY_NS: u64 = 500_000;

thread_local! {
    /// Monotonic time until which this worker counts as idle; 0 on other threads.
    static IDLE_UNTIL: Cell<u64> = const { Cell::new(0) };
}

/// Records that the current worker was idle until now.
pub fn mark_worker_idle() {
    IDLE_UNTIL.set(clock::mono() + BUSY_NS);
}

/// Accepts an inline commit if the current worker was idle just now and another worker is parked.
struct IdleWorkers {
    runtime: Handle,
    offers: Sender<()>,
}

impl InlineCommitter for IdleWorkers {
    fn offer(&self) -> bool {
        let metrics = self.runtime.metrics();
        let is_parked = |worker| metrics.worker_park_unpark_count(worker) % 2 == 1;
        clock::mono() < IDLE_UNTIL.get()
            && (0..metrics.num_workers()).any(is_parked)
            && self.offers.try_send(()).is_ok()
    }

    fn stalls(&self) {
        // The blocked worker may be the one that polls sockets and timers. Spawning a task wakes another worker to take
        // that over.
        drop(self.runtime.spawn(async {}));
    }
}

/// Enables inline commits for `store` until it is closed.
pub(crate) fn start(store: &Store) {
    let (offers, mut offered) = channel(1);
    let runtime = Handle::current();
    let committer = store.enable_inline_commit(Box::new(IdleWorkers { runtime, offers }));
    spawn_critical("The task that writes the journal", async move {
        while offered.recv().await.is_some() {
            committer.write();
        }
    });
}
