//! Inline commit: writes small journal batches on a mostly idle Tokio worker instead of the journal's thread, which
//! saves two thread wake-ups per sync.

mod gather;
mod standby;

use std::cell::{Cell, OnceCell};
use std::sync::Arc;

use natterjack_broker::conn::flush::flush_deferred;
use natterjack_net::clock;
use natterjack_net::spawn::{spawn_critical, yield_now};
use natterjack_store::{InlineCommitter, Store};
use tokio::runtime::{Builder, Handle};
use tokio::sync::mpsc::{Sender, channel};

use self::gather::{Gatherer, Load};
use self::standby::Standby;

/// Time since a worker was last idle after which it counts as busy. Tasks that have yielded stay on their worker, and
/// would have to wait for the disk.
const BUSY_NS: u64 = 500_000;

thread_local! {
    /// Monotonic time until which this worker counts as idle; 0 on other threads.
    static IDLE_UNTIL: Cell<u64> = const { Cell::new(0) };
    /// The standby state of this thread's runtime.
    static STANDBY: OnceCell<Arc<Standby>> = const { OnceCell::new() };
}

/// Installs the hooks without which a runtime's workers accept no inline commits.
pub fn install_hooks(builder: &mut Builder) {
    let standby = Arc::new(Standby::default());
    let shared = Arc::clone(&standby);
    builder
        .on_thread_start(move || STANDBY.with(|cell| drop(cell.set(Arc::clone(&shared)))))
        .on_thread_park(move || standby.before_park())
        .on_thread_unpark(mark_worker_idle);
}

fn mark_worker_idle() {
    IDLE_UNTIL.set(clock::mono() + BUSY_NS);
}

/// Accepts an inline commit if the current worker was idle just now and another worker has nothing to do.
struct IdleWorkers {
    runtime: Handle,
    offers: Sender<()>,
}

impl InlineCommitter for IdleWorkers {
    fn offer(&self) -> bool {
        let metrics = self.runtime.metrics();
        let is_parked = |worker| metrics.worker_park_unpark_count(worker) % 2 == 1;
        let has_standby = || STANDBY.with(|cell| cell.get().is_some_and(|standby| standby.has_workers()));
        clock::mono() < IDLE_UNTIL.get()
            && (has_standby() || (0..metrics.num_workers()).any(is_parked))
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
        let mut gatherer = Gatherer::default();
        while offered.recv().await.is_some() {
            let load = loop {
                match gatherer.poll(clock::mono(), committer.waiters()) {
                    Some(load) => break load,
                    // The worker runs its other tasks and polls the sockets.
                    None => yield_now().await,
                }
            };
            if load == Load::Light {
                STANDBY.with(|cell| cell.get().map(|standby| standby.extend()));
            }
            flush_deferred();
            committer.write();
            if load == Load::Light {
                // A worker that gathers may never park, although it runs out of work.
                mark_worker_idle();
            }
        }
    });
}
