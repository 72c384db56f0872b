//! Inline commit: writes small journal batches on a mostly idle Tokio worker instead of the journal's thread, which
//! saves two thread wake-ups per sync.

mod gather;

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use natterjack_broker::conn::flush::flush_deferred;
use natterjack_net::clock;
use natterjack_net::spawn::spawn_critical;
use natterjack_store::{InlineCommitter, Store};
use tokio::runtime::{Builder, Handle};
use tokio::sync::mpsc::{Sender, channel};
use tokio::task::yield_now;

use self::gather::{Gatherer, OpenRound};

/// Time since a worker was last idle after which it counts as busy. Tasks that have yielded stay on their worker, and
/// would have to wait for the disk.
const BUSY_NS: u64 = 500_000;

thread_local! {
    /// Monotonic time until which this worker counts as idle; 0 on other threads.
    static IDLE_UNTIL: Cell<u64> = const { Cell::new(0) };
}

/// Installs the hook without which a runtime's workers accept no inline commits.
pub fn install_hooks(builder: &mut Builder) {
    builder.on_thread_unpark(|| IDLE_UNTIL.set(clock::mono() + BUSY_NS));
}

/// Accepts inline commits while the workers have time for them.
struct IdleWorkers {
    runtime: Handle,
    /// Carries the monotonic time of each accepted offer.
    offers: Sender<u64>,
    /// See [`Gatherer::keeps_up`]. A worker that gathers may never park, although it runs out of work.
    keeps_up: Arc<AtomicBool>,
}

impl IdleWorkers {
    /// Whether the current worker was idle just now, and another worker has nothing to do.
    fn are_idle(&self, now_ns: u64) -> bool {
        let metrics = self.runtime.metrics();
        let is_parked = |worker| metrics.worker_park_unpark_count(worker) % 2 == 1;
        now_ns < IDLE_UNTIL.get() && (0..metrics.num_workers()).any(is_parked)
    }
}

impl InlineCommitter for IdleWorkers {
    fn offer(&self) -> bool {
        let now_ns = clock::mono();
        (self.keeps_up.load(Ordering::Relaxed) || self.are_idle(now_ns))
            && self.offers.try_send(now_ns).is_ok()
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
    let mut gatherer = Gatherer::default();
    let keeps_up = Arc::new(AtomicBool::new(false));
    let committer = store.enable_inline_commit(Box::new(IdleWorkers {
        runtime,
        offers,
        keeps_up: Arc::clone(&keeps_up),
    }));
    spawn_critical("The task that writes the journal", async move {
        while let Some(offered_ns) = offered.recv().await {
            let mut round = OpenRound::new(offered_ns);
            while gatherer.should_wait(&mut round, clock::mono(), committer.waiters()) {
                // The worker runs its other tasks and polls the sockets.
                yield_now().await;
            }
            keeps_up.store(gatherer.keeps_up(), Ordering::Relaxed);
            flush_deferred();
            committer.write();
        }
    });
}
