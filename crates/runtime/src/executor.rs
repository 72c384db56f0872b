//! Runs a group of tasks inside one tokio task. When they wake each other, tokio's scheduler is not involved.

use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use tokio::runtime::Handle;

/// Maximum iterations of the poll loop before a group yields to other tokio tasks.
const PASSES_MAX: usize = 16;

type Task = BoxFuture<'static, ()>;

tokio::task_local! {
    /// The group that is being polled.
    static CURRENT: Arc<Scheduler>;
}

/// Runs `main`, and all tasks that it or they [`spawn`], in the calling task. Tasks that outlive `main` move to a new
/// tokio task together. A task that blocks delays the whole group.
pub async fn colocate<F: Future>(main: F) -> F::Output {
    let mut group = DetachOnDrop(Group::new());
    let main_waker = Arc::new(MainWaker {
        is_woken: AtomicBool::new(true),
        scheduler: Arc::clone(&group.0.scheduler),
    });
    let (waker, mut main) = (Waker::from(Arc::clone(&main_waker)), pin!(main));
    let mut poll_main = |_: &Group| {
        if main_waker.is_woken.swap(false, Ordering::AcqRel) {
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

/// The waker of a group.
#[derive(Default)]
struct Scheduler {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Tasks that were spawned during this iteration of the poll loop.
    spawned: Vec<Task>,
    /// Whether a task was woken during this iteration of the poll loop, so that another is needed.
    is_woken: bool,
    /// The waker of the tokio task. `None` while that runs or is scheduled.
    waker: Option<Waker>,
}

impl Wake for Scheduler {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let waker = {
            let mut state = self.state.lock();
            state.is_woken = true;
            state.waker.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

/// The waker of the future that was passed to [`colocate`].
struct MainWaker {
    is_woken: AtomicBool,
    scheduler: Arc<Scheduler>,
}

impl Wake for MainWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.is_woken.store(true, Ordering::Release);
        self.scheduler.wake_by_ref();
    }
}

struct Group {
    tasks: FuturesUnordered<Task>,
    scheduler: Arc<Scheduler>,
}

impl Group {
    fn new() -> Self {
        Self {
            tasks: FuturesUnordered::new(),
            scheduler: Arc::default(),
        }
    }

    fn is_empty(&self) -> bool {
        self.tasks.is_empty() && self.scheduler.state.lock().spawned.is_empty()
    }

    /// The poll loop: polls the woken tasks and then `finish`, until `finish` is ready or no task is woken.
    fn poll_until<T>(&mut self, context: &Context<'_>, mut finish: impl FnMut(&Self) -> Poll<T>) -> Poll<T> {
        let waker = Waker::from(Arc::clone(&self.scheduler));
        CURRENT.sync_scope(Arc::clone(&self.scheduler), || {
            let mut state = self.scheduler.state.lock();
            state.waker = None;
            for _ in 0..PASSES_MAX {
                state.is_woken = false;
                self.tasks.extend(state.spawned.drain(..));
                drop(state);
                while self.tasks.poll_next_unpin(&mut Context::from_waker(&waker)) == Poll::Ready(Some(())) {}
                if let Poll::Ready(output) = finish(self) {
                    return Poll::Ready(output);
                }
                state = self.scheduler.state.lock();
                if !state.is_woken && state.spawned.is_empty() {
                    state.waker = Some(context.waker().clone());
                    return Poll::Pending;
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
            let mut group = std::mem::replace(&mut self.0, Group::new());
            let finish = |group: &Group| {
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
