//! Standby: under a light publish load, all Tokio workers but one sleep, so that tasks stay on one thread.
//!
//! Tokio wakes a parked worker whenever two tasks are ready, and an idle worker takes over the sockets during each sync.
//! For tasks of a few microseconds, those wake-ups and the moves between cores cost more than the work. Tokio has no
//! setting for this, so a worker that has run out of tasks blocks in a task instead of parking. One worker stays
//! active and extends the standby with each commit. If it is overloaded or stalls, the standby expires.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::thread::{self, ThreadId};
use std::time::Duration;

use natterjack_net::clock;
use natterjack_net::spawn::yields;
use tokio::runtime::Handle;

/// How long a standby lasts after it was last extended, and so the longest that it can delay any task.
const STANDBY_NS: u64 = 4_000_000;
/// Larger runtimes have no standby. Each worker on standby wakes once per [`STANDBY_NS`], which would outweigh the gain.
const WORKERS_MAX: usize = 16;

/// Identifies a worker, and changes when a task yields on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct WorkerState(ThreadId, u64);

impl WorkerState {
    fn current() -> Self {
        Self(thread::current().id(), yields())
    }
}

/// Shared by the workers of one runtime.
#[derive(Debug, Default)]
pub(super) struct Standby {
    /// Monotonic time at which it ends.
    until_ns: AtomicU64,
    /// Number of workers on standby.
    workers: AtomicUsize,
}

impl Standby {
    /// Starts or extends the standby.
    pub(super) fn extend(&self) {
        self.until_ns.store(clock::mono() + STANDBY_NS, Ordering::Relaxed);
    }

    fn remaining(&self) -> Option<Duration> {
        let remaining = self.until_ns.load(Ordering::Relaxed).checked_sub(clock::mono());
        remaining.map(Duration::from_nanos)
    }

    /// Puts the calling worker on standby, if the standby has not expired and another worker stays active.
    pub(super) fn before_park(self: &Arc<Self>) {
        if self.remaining().is_none() {
            return;
        }
        let runtime = Handle::current();
        let all = runtime.metrics().num_workers();
        let join = |workers: usize| (workers + 1 < all && all <= WORKERS_MAX).then_some(workers + 1);
        if self
            .workers
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, join)
            .is_ok()
        {
            // The worker usually runs this task next. Blocking right here would leave it marked as searching for work,
            // and tokio would then wake no worker for the tasks of other threads.
            let (standby, idle) = (Arc::clone(self), WorkerState::current());
            drop(runtime.spawn(async move { standby.block(idle) }));
        }
    }

    /// Blocks only the worker that was `idle`, and only if no task has yielded on it since: no other worker can run
    /// such a task. Yields inside tokio are not counted, so this returns even if the standby was extended meanwhile.
    fn block(&self, idle: WorkerState) {
        if WorkerState::current() == idle {
            thread::sleep(self.remaining().unwrap_or_default());
        }
        self.workers.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;
    use std::time::Instant;

    use tokio::runtime::{Builder, Runtime};

    use super::*;

    const DEADLINE: Duration = Duration::from_secs(60);

    /// Starts a runtime of three workers, and calls `extend` until two of them are on standby.
    fn runtime_on_standby(extend: impl Fn(&Standby)) -> Runtime {
        let standby = Arc::new(Standby::default());
        let hook = Arc::clone(&standby);
        let mut builder = Builder::new_multi_thread();
        builder
            .worker_threads(3)
            .on_thread_park(move || hook.before_park());
        let (runtime, began) = (builder.build().unwrap(), Instant::now());
        while standby.workers.load(Ordering::Relaxed) < 2 {
            assert!(began.elapsed() < DEADLINE, "the workers do not go on standby");
            extend(&standby);
            runtime.block_on(runtime.spawn(async {})).unwrap();
        }
        runtime
    }

    #[test]
    fn one_worker_remains_for_the_tasks_of_other_threads() {
        let for_ever = |standby: &Standby| standby.until_ns.store(u64::MAX, Ordering::Relaxed);
        // Dropping it would wait for the workers on standby.
        let runtime = std::mem::ManuallyDrop::new(runtime_on_standby(for_ever));
        let (sender, receiver) = sync_channel(1);
        for n in 0..1000 {
            let sender = sender.clone();
            runtime.spawn(async move { sender.send(n) });
            assert_eq!(receiver.recv_timeout(DEADLINE), Ok(n));
        }
    }

    #[test]
    fn a_worker_with_a_yielded_task_does_not_stand_by() {
        let standby = Standby::default();
        standby.until_ns.store(u64::MAX, Ordering::Relaxed);
        standby.workers.store(2, Ordering::Relaxed);
        let (other_worker, (sender, receiver)) = (WorkerState::current(), sync_channel(1));
        thread::spawn(move || {
            standby.block(other_worker);
            let idle = WorkerState::current();
            futures_util::FutureExt::now_or_never(natterjack_net::spawn::yield_now());
            standby.block(idle);
            sender.send(standby.workers.load(Ordering::Relaxed))
        });
        assert_eq!(receiver.recv_timeout(DEADLINE), Ok(0));
    }

    #[test]
    fn the_others_return_when_the_last_worker_stalls() {
        let runtime = runtime_on_standby(Standby::extend);
        let (sender, receiver) = sync_channel(1);
        let stalled = runtime.spawn(async move { receiver.recv_timeout(DEADLINE) });
        runtime.spawn(async move { sender.send(()) });
        assert_eq!(runtime.block_on(stalled).unwrap(), Ok(()));
    }
}
