//! Runs a group of tasks inside one tokio task. When they wake each other, tokio's scheduler is not involved.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::runtime::Handle;

/// Maximum number of tasks that a group polls before it yields to other tokio tasks.
const POLLS_MAX: usize = 256;
/// The slot number of the future that was passed to [`colocate`], which is not among the group's slots.
const MAIN: usize = usize::MAX;

type Task = BoxFuture<'static, ()>;

tokio::task_local! {
    /// The group that is being polled.
    static CURRENT: Arc<Scheduler>;
}

/// Runs `main`, and all tasks that it or they [`spawn`], in the calling task. Tasks that outlive `main` move to a new
/// tokio task together. A task that blocks delays the whole group.
pub async fn colocate<F: Future>(main: F) -> F::Output {
    let mut group = DetachOnDrop(Group::default());
    let main_waker = TaskWaker::new(MAIN, &group.0.scheduler);
    let (waker, mut main) = (Waker::from(Arc::clone(&main_waker)), pin!(main));
    waker.wake_by_ref();
    let mut poll_main = |_: &Group, slot| {
        if slot == MAIN {
            main_waker.dequeue();
            main.as_mut().poll(&mut Context::from_waker(&waker))
        } else {
            Poll::Pending
        }
    };
    poll_fn(|context| group.0.poll_until(context, &mut poll_main)).await
}

/// Spawns `task` into the current group, or as a tokio task outside [`colocate`]. A panic ends only that task.
pub fn spawn(task: impl Future<Output = ()> + Send + 'static) {
    let task = AssertUnwindSafe(task).catch_unwind().map(drop).boxed();
    match CURRENT.try_with(Arc::clone) {
        Ok(scheduler) => scheduler.state.lock().spawned.push(task),
        Err(_) => drop(tokio::spawn(task)),
    }
}

/// The run queue of a group.
#[derive(Default)]
struct Scheduler {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Tasks that have no slot yet.
    spawned: Vec<Task>,
    /// The slots of the woken tasks.
    ready: VecDeque<usize>,
    /// The waker of the tokio task. `None` while that runs or is scheduled.
    waker: Option<Waker>,
}

/// Wakes whichever task is in a slot. A waker that outlives its task causes a spurious poll at worst.
struct TaskWaker {
    slot: usize,
    is_queued: AtomicBool,
    scheduler: Arc<Scheduler>,
}

impl TaskWaker {
    fn new(slot: usize, scheduler: &Arc<Scheduler>) -> Arc<Self> {
        Arc::new(Self {
            slot,
            is_queued: AtomicBool::new(false),
            scheduler: Arc::clone(scheduler),
        })
    }

    /// Returns whether the caller must add the slot to the run queue.
    fn enqueue(&self) -> bool {
        !self.is_queued.swap(true, Ordering::AcqRel)
    }

    /// Must precede each poll. Unlike a store, the swap synchronises with wake-ups that found the flag already set.
    fn dequeue(&self) {
        self.is_queued.swap(false, Ordering::AcqRel);
    }
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.enqueue() {
            return;
        }
        let waker = {
            let mut state = self.scheduler.state.lock();
            state.ready.push_back(self.slot);
            state.waker.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

/// A task and its waker. Slots are reused, so that spawning rarely allocates a waker.
struct Slot {
    task: Option<Task>,
    shared: Arc<TaskWaker>,
    waker: Waker,
}

#[derive(Default)]
struct Group {
    slots: Vec<Slot>,
    free: Vec<usize>,
    scheduler: Arc<Scheduler>,
}

impl Group {
    fn is_empty(&self) -> bool {
        self.free.len() == self.slots.len() && self.scheduler.state.lock().spawned.is_empty()
    }

    /// Stores `task` in a free slot. Returns the slot number if the caller must add it to the run queue.
    fn insert(&mut self, task: Task) -> Option<usize> {
        let number = self.free.pop().unwrap_or_else(|| {
            let shared = TaskWaker::new(self.slots.len(), &self.scheduler);
            let waker = Waker::from(Arc::clone(&shared));
            self.slots.push(Slot {
                task: None,
                shared,
                waker,
            });
            self.slots.len() - 1
        });
        let slot = &mut self.slots[number];
        slot.task = Some(task);
        slot.shared.enqueue().then_some(number)
    }

    fn poll_slot(&mut self, number: usize) {
        let Some(slot) = self.slots.get_mut(number) else {
            return;
        };
        slot.shared.dequeue();
        let context = &mut Context::from_waker(&slot.waker);
        if slot
            .task
            .take_if(|task| task.poll_unpin(context).is_ready())
            .is_some()
        {
            self.free.push(number);
        }
    }

    /// Polls tasks until the run queue is empty or `finish` is ready. Calls `finish` with the slot number after each poll.
    fn poll_until<T>(
        &mut self,
        context: &Context<'_>,
        mut finish: impl FnMut(&Self, usize) -> Poll<T>,
    ) -> Poll<T> {
        let scheduler = Arc::clone(&self.scheduler);
        CURRENT.sync_scope(Arc::clone(&scheduler), || {
            for _ in 0..POLLS_MAX {
                let mut state = scheduler.state.lock();
                let State {
                    spawned,
                    ready,
                    waker,
                } = &mut *state;
                ready.extend(spawned.drain(..).filter_map(|task| self.insert(task)));
                let Some(slot) = ready.pop_front() else {
                    *waker = Some(context.waker().clone());
                    return Poll::Pending;
                };
                *waker = None;
                drop(state);
                self.poll_slot(slot);
                if let Poll::Ready(output) = finish(self, slot) {
                    return Poll::Ready(output);
                }
            }
            context.waker().wake_by_ref();
            Poll::Pending
        })
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        // Wakers can keep the scheduler alive after the group, which would leak these tasks.
        let spawned = std::mem::take(&mut self.scheduler.state.lock().spawned);
        drop(spawned);
    }
}

/// Moves the unfinished tasks of a group to a tokio task of their own.
struct DetachOnDrop(Group);

impl Drop for DetachOnDrop {
    fn drop(&mut self) {
        if !self.0.is_empty()
            && let Ok(runtime) = Handle::try_current()
        {
            let mut group = std::mem::take(&mut self.0);
            let finish = |group: &Group, _| {
                if group.is_empty() {
                    Poll::Ready(())
                } else {
                    Poll::Pending
                }
            };
            runtime.spawn(poll_fn(move |context| group.poll_until(context, finish)));
        }
    }
}

#[cfg(test)]
mod tests;
