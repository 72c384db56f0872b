//! Keeps one account's long work from delaying the others, since Tokio does not preempt a task.
//!
//! Loops that grow with a request or with stored data count their steps in [`effort`], which calls back here. In a
//! watched poll that has these effects:
//!
//! 1. After [`SLICE_NS`] the poll [is overdue](is_overdue), and its task should yield at the next opportunity.
//! 2. After [`LEAVE_NS`] the thread hands its worker to another thread, and finishes the poll beside the runtime.
//! 3. While an account has overdue polls, its JetStream tasks take [`Turns`], so that many of them together can fill
//!    neither the run queues nor the CPUs.
//!
//! The clock is read only once per [`effort::REPORT_STEPS`] steps.

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use natterjack_net::clock;
use natterjack_net::spawn::run_blocking;
use natterjack_subject::effort::{self, Observer};
use parking_lot::{RwLockReadGuard, RwLockWriteGuard};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::yield_now;

/// Duration from which a poll is overdue.
const SLICE_NS: u64 = 2_000_000;
/// Duration from which a poll leaves its worker.
const LEAVE_NS: u64 = 10_000_000;
/// Assumed duration of a step that is still to come.
const STEP_NS: u64 = 50;
/// Shortest and longest time that another thread gets to take over a worker.
const HANDOVER_NS: (u64, u64) = (200_000, 5_000_000);
/// How long an account's tasks take turns after an overdue poll.
const TURNS_NS: u64 = 20_000_000;
/// Fewest tasks of an account that may run at once. Some of them may be waiting for the disk.
const TURNS_MIN: usize = 8;
/// Longest wait of a worker for a lock.
const LOCK_WAIT: Duration = Duration::from_millis(1);

/// Times of the watched poll, monotonic.
#[derive(Clone, Copy)]
struct Deadlines {
    overdue_ns: u64,
    leave_ns: u64,
}

thread_local! {
    /// Set at the first report of the watched poll.
    static DEADLINES: Cell<Option<Deadlines>> = const { Cell::new(None) };
    static IS_OVERDUE: Cell<bool> = const { Cell::new(false) };
    /// The turns of the watched poll's account.
    static TURNS: RefCell<Option<Arc<Turns>>> = const { RefCell::new(None) };
}

/// Whether the current task has used up its time slice, and should yield.
#[inline]
#[must_use]
pub fn is_overdue() -> bool {
    IS_OVERDUE.get()
}

/// Yields if the current task [is overdue](is_overdue).
pub async fn yield_if_overdue() {
    if is_overdue() {
        yield_now().await;
    }
}

/// Runs `work`, and leaves the worker if that takes long. Inside a watched poll it is part of that poll.
pub fn watch<T>(work: impl FnOnce() -> T) -> T {
    /// Ends the watch, also after a panic.
    struct Reset(Option<Observer>);

    impl Drop for Reset {
        fn drop(&mut self) {
            if self.0.is_none() {
                effort::set_observer(None);
                DEADLINES.set(None);
                IS_OVERDUE.set(false);
                TURNS.set(None);
            }
        }
    }

    let _reset = Reset(effort::set_observer(Some(on_effort)));
    work()
}

/// Watches every poll of `task`. It is passed pinned, so that the caller's future does not hold it twice.
pub fn watched<F: Future>(mut task: Pin<&mut F>) -> impl Future<Output = F::Output> {
    poll_fn(move |context| watch(|| task.as_mut().poll(context)))
}

/// Like [`watched`], for a task that is about to be spawned.
pub async fn watched_task<F: Future>(task: F) -> F::Output {
    watched(pin!(task)).await
}

fn on_effort(coming_steps: usize) {
    let now_ns = clock::mono();
    let mut deadlines = DEADLINES.get().unwrap_or(Deadlines {
        overdue_ns: now_ns + SLICE_NS,
        leave_ns: now_ns + LEAVE_NS,
    });
    let coming_ns = (coming_steps as u64).saturating_mul(STEP_NS);
    let end_ns = now_ns.saturating_add(coming_ns);
    if end_ns >= deadlines.overdue_ns {
        IS_OVERDUE.set(true);
        TURNS.with_borrow(|turns| {
            if let Some(turns) = turns {
                turns.until_ns.store(now_ns + TURNS_NS, Ordering::Relaxed);
            }
        });
    }
    if end_ns >= deadlines.leave_ns {
        // At its end, `block_in_place` takes the worker back only if no other thread has it yet. Tokio does not tell
        // which happened, so this is repeated as long as the poll lasts.
        let pause = Duration::from_nanos((coming_ns / 16).clamp(HANDOVER_NS.0, HANDOVER_NS.1));
        run_blocking(true, || std::thread::sleep(pause));
        deadlines.leave_ns = clock::mono() + LEAVE_NS;
    }
    DEADLINES.set(Some(deadlines));
}

/// Limits how many tasks of one account run at once, while some of their polls are overdue.
#[derive(Debug)]
pub struct Turns {
    permits: Semaphore,
    /// Monotonic time until which tasks need a permit, or 0.
    until_ns: AtomicU64,
}

impl Default for Turns {
    fn default() -> Self {
        let workers = Handle::try_current().map_or(0, |runtime| runtime.metrics().num_workers());
        Self {
            permits: Semaphore::new(workers.max(TURNS_MIN)),
            until_ns: AtomicU64::new(0),
        }
    }
}

impl Turns {
    /// Runs `task` like [`watched`], and makes each poll wait for its turn if necessary.
    pub fn run<F: Future>(self: &Arc<Self>, task: Pin<&mut F>) -> impl Future<Output = F::Output> {
        self.take_turns(false, task)
    }

    /// Like [`Self::run`], but every poll waits for its turn. For tasks of which one request starts thousands.
    pub async fn run_in_background<F: Future>(self: Arc<Self>, task: F) -> F::Output {
        self.take_turns(true, pin!(task)).await
    }

    async fn take_turns<F: Future>(self: &Arc<Self>, always: bool, mut task: Pin<&mut F>) -> F::Output {
        loop {
            let mut permit = None;
            if always || self.are_in_force() {
                permit = self.permits.acquire().await.ok();
                // Otherwise the worker would run one waiting task after the other, without polling its sockets.
                yield_now().await;
            }
            let mut is_polled = false;
            let output = poll_fn(|context| {
                if std::mem::replace(&mut is_polled, true) {
                    return Poll::Ready(None);
                }
                let polled = watch(|| {
                    TURNS.set(Some(Arc::clone(self)));
                    task.as_mut().poll(context)
                });
                drop(permit.take());
                polled.map(Some)
            });
            if let Some(output) = output.await {
                return output;
            }
        }
    }

    fn are_in_force(&self) -> bool {
        let until_ns = self.until_ns.load(Ordering::Relaxed);
        if until_ns == 0 {
            return false;
        }
        let are_in_force = clock::mono() < until_ns;
        if !are_in_force {
            let _extended = self
                .until_ns
                .compare_exchange(until_ns, 0, Ordering::Relaxed, Ordering::Relaxed);
        }
        are_in_force
    }
}

/// A lock that may be held during long work. A thread that has to wait for it leaves its worker.
#[derive(Debug, Default)]
pub struct RwLock<T>(parking_lot::RwLock<T>);

impl<T> RwLock<T> {
    pub const fn new(value: T) -> Self {
        Self(parking_lot::RwLock::new(value))
    }

    #[inline]
    pub fn read(&self) -> RwLockReadGuard<'_, T> {
        let guard = self.0.try_read_for(LOCK_WAIT);
        guard.unwrap_or_else(|| run_blocking(true, || self.0.read()))
    }

    #[inline]
    pub fn write(&self) -> RwLockWriteGuard<'_, T> {
        let guard = self.0.try_write_for(LOCK_WAIT);
        guard.unwrap_or_else(|| run_blocking(true, || self.0.write()))
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::atomic::{AtomicBool, AtomicUsize};
    use std::time::Instant;

    use super::*;

    const DEADLINE: Duration = Duration::from_secs(60);

    /// Counts steps, without yielding, until `is_done`.
    fn work_until(is_done: impl Fn() -> bool) {
        let began = Instant::now();
        while !is_done() {
            assert!(began.elapsed() < DEADLINE);
            effort::spend(1);
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn a_long_poll_lets_other_tasks_run_on_the_only_worker() {
        let long = async {
            let has_run = Arc::new(AtomicBool::new(false));
            let flag = Arc::clone(&has_run);
            tokio::spawn(async move { flag.store(true, Ordering::Relaxed) });
            work_until(|| has_run.load(Ordering::Relaxed));
            assert!(is_overdue());
            yield_if_overdue().await;
            assert!(!is_overdue());
        };
        let task = tokio::spawn(async { watched(pin!(long)).await });
        task.await.unwrap();
    }

    #[test]
    fn announced_work_is_overdue_at_once_and_only_while_watched() {
        watch(|| {
            watch(|| effort::spend(1_000_000));
            assert!(is_overdue());
        });
        effort::spend(1_000_000);
        assert!(!is_overdue());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn the_long_polls_of_an_account_take_turns() {
        let turns = Arc::new(Turns::default());
        turns.until_ns.store(u64::MAX, Ordering::Relaxed);
        let all_permits = turns.permits.acquire_many(u32::try_from(TURNS_MIN).unwrap());
        let all_permits = all_permits.await.unwrap();
        let polls = Arc::new(AtomicUsize::new(0));
        let (shared, counter) = (Arc::clone(&turns), Arc::clone(&polls));
        let task = tokio::spawn(async move {
            let long = async {
                counter.fetch_add(1, Ordering::Relaxed);
                assert_eq!(shared.permits.available_permits(), TURNS_MIN - 1);
                shared.until_ns.store(0, Ordering::Relaxed);
                work_until(is_overdue);
                assert_ne!(shared.until_ns.load(Ordering::Relaxed), 0);
                yield_now().await;
            };
            shared.run(pin!(long)).await;
        });
        let later = tokio::spawn(async {
            for _ in 0..10 {
                yield_now().await;
            }
        });
        later.await.unwrap();
        assert_eq!(polls.load(Ordering::Relaxed), 0);
        drop(all_permits);
        task.await.unwrap();
        assert_eq!(turns.permits.available_permits(), TURNS_MIN);
    }

    #[test]
    fn waiting_for_a_lock_does_not_block_the_only_worker() {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let runtime = builder.worker_threads(1).build().unwrap();
        let (lock, (sender, receiver)) = (Arc::new(RwLock::new(7)), std::sync::mpsc::sync_channel(1));
        let (guard, shared) = (lock.write(), Arc::clone(&lock));
        let reader = runtime.spawn(async move {
            tokio::spawn(async move { sender.send(()) });
            *shared.read()
        });
        assert_eq!(receiver.recv_timeout(DEADLINE), Ok(()));
        drop(guard);
        assert_eq!(runtime.block_on(reader).unwrap(), 7);
    }
}
