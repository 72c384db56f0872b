//! The store's background threads: they copy records to segments, seal and compact them, and write checkpoints.
//!
//! Each stream has a *lane*, whose jobs run in order. One thread runs the lanes that have an urgent job, and the others
//! run the rest. So thousands of quiet streams do not delay a busy one, and a busy one cannot starve them.

mod queue;

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, mpsc};
use std::thread::JoinHandle;

use parking_lot::{Condvar, Mutex, MutexGuard};

pub(crate) use self::queue::Priority;
use self::queue::{LaneId, Queue};

type Job = Box<dyn FnOnce() + Send>;

/// A checkpoint mostly waits for its syncs, and the file system commits concurrent syncs together.
const ROUTINE_THREADS: usize = 4;

/// Callback from another thread when a stream's background job has ended.
pub type Wake = Box<dyn Fn() + Send + Sync>;

/// Outcome of a job.
#[derive(Debug)]
pub(crate) struct Outcome<T>(Arc<Mutex<Option<std::thread::Result<T>>>>);

impl<T> Outcome<T> {
    /// Takes the outcome, once the job has ended. A panic of the job continues here, in the stream that it belongs to.
    pub(crate) fn take(&self) -> Option<T> {
        let outcome = self.0.lock().take()?;
        Some(outcome.unwrap_or_else(|payload| resume_unwind(payload)))
    }
}

impl<T, E> Outcome<Result<T, E>> {
    /// Whether the job has ended with an error.
    pub(crate) fn is_err(&self) -> bool {
        matches!(*self.0.lock(), Some(Ok(Err(_)) | Err(_)))
    }
}

/// Notifies a stream's owner when a job of the stream has ended.
#[derive(Clone, Default)]
struct Notifier(Arc<OnceLock<Wake>>);

impl fmt::Debug for Notifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Notifier").field(&self.0.get().is_some()).finish()
    }
}

#[derive(Default)]
struct State {
    // unbounded: each stream has only a few jobs in flight, and waits for them before it submits more.
    queue: Queue<Job>,
    is_stopping: bool,
}

/// What the threads share with the handles.
#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    /// Wakes a thread of each priority.
    wake: [Condvar; 2],
}

impl Shared {
    /// Runs the jobs of `priority` until the worker is stopped and no job is left.
    fn run(&self, priority: Priority) {
        let mut state = self.state.lock();
        loop {
            if let Some((lane, job)) = state.queue.start(priority) {
                MutexGuard::unlocked(&mut state, job);
                self.notify(state.queue.finish(lane));
            } else if state.is_stopping && state.queue.is_empty() {
                return self.notify(Priority::ALL);
            } else {
                self.wake[priority as usize].wait(&mut state);
            }
        }
    }

    fn push(&self, lane: LaneId, priority: Priority, job: Job) {
        let mut state = self.state.lock();
        if !state.is_stopping {
            self.notify(state.queue.push(lane, priority, job));
        }
    }

    fn notify(&self, threads: impl IntoIterator<Item = Priority>) {
        for priority in threads {
            self.wake[priority as usize].notify_one();
        }
    }
}

#[derive(Default)]
struct Threads {
    shared: Arc<Shared>,
    handles: Mutex<Vec<JoinHandle<()>>>,
    last_lane: AtomicU64,
}

impl fmt::Debug for Threads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Threads").finish_non_exhaustive()
    }
}

impl Threads {
    fn stop(&self) {
        self.shared.state.lock().is_stopping = true;
        self.shared.notify(Priority::ALL);
        let handles = std::mem::take(&mut *self.handles.lock());
        // A job may drop the last reference. The threads then exit after it, without being joined.
        let current = std::thread::current().id();
        if handles.iter().all(|handle| handle.thread().id() != current) {
            handles.into_iter().for_each(|handle| drop(handle.join()));
        }
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Handle of one lane. The first one is the store's own, for the groups without messages.
#[derive(Debug, Default)]
pub(crate) struct Worker {
    /// `None` if the caller runs the jobs, as in simulations.
    threads: Option<Arc<Threads>>,
    lane: LaneId,
    notifier: Notifier,
    /// Whether a job was submitted through this handle. If not, no job is about to create a file for its stream.
    was_used: AtomicBool,
}

impl Worker {
    /// Runs jobs in the caller, for simulations.
    pub(crate) fn inline() -> Self {
        Self::default()
    }

    pub(crate) fn start() -> std::io::Result<Self> {
        let threads = Threads::default();
        let routine = std::iter::repeat_n((Priority::Routine, "store-routine"), ROUTINE_THREADS);
        for (priority, name) in routine.chain([(Priority::Urgent, "store")]) {
            let shared = Arc::clone(&threads.shared);
            let thread = std::thread::Builder::new().name(name.into());
            threads
                .handles
                .lock()
                .push(thread.spawn(move || shared.run(priority))?);
        }
        Ok(Self {
            threads: Some(Arc::new(threads)),
            ..Self::default()
        })
    }

    /// Creates the lane of a stream, whose owner can be notified of ended jobs.
    pub(crate) fn for_stream(&self) -> Self {
        let next_lane = |threads: &Arc<Threads>| threads.last_lane.fetch_add(1, Ordering::Relaxed) + 1;
        Self {
            threads: self.threads.clone(),
            lane: self.threads.as_ref().map_or(0, next_lane),
            ..Self::default()
        }
    }

    /// Registers `wake` to be called after every job submitted through this handle.
    pub(crate) fn wake_with(&self, wake: Wake) {
        let _already_set = self.notifier.0.set(wake);
    }

    /// Asks the owner for upkeep, as if a job had ended.
    pub(crate) fn wake(&self) {
        self.notifier.0.get().inspect(|wake| wake());
    }

    /// Whether a job was ever submitted through this handle.
    pub(crate) fn was_used(&self) -> bool {
        self.was_used.load(Ordering::Relaxed)
    }

    /// Queues an urgent `job`.
    pub(crate) fn submit<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> Outcome<T> {
        self.submit_as(Priority::Urgent, job)
    }

    /// Queues `job` behind the earlier ones of this lane.
    pub(crate) fn submit_as<T: Send + 'static>(
        &self,
        priority: Priority,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Outcome<T> {
        self.was_used.store(true, Ordering::Relaxed);
        let slot = Arc::new(Mutex::new(None));
        let (result, notifier) = (Arc::clone(&slot), self.notifier.clone());
        let is_inline = self.threads.is_none();
        let job: Job = Box::new(move || {
            // The thread serves all streams, so it must survive. A simulation fails at once instead.
            let outcome = if is_inline {
                Ok(job())
            } else {
                catch_unwind(AssertUnwindSafe(job))
            };
            *result.lock() = Some(outcome);
            if let Some(wake) = notifier.0.get() {
                wake();
            }
        });
        match &self.threads {
            Some(threads) => threads.shared.push(self.lane, priority, job),
            None => job(),
        }
        Outcome(slot)
    }

    /// Makes the queued jobs of this lane urgent.
    pub(crate) fn expedite(&self) {
        if let Some(threads) = &self.threads {
            threads.shared.push(self.lane, Priority::Urgent, Box::new(|| ()));
        }
    }

    /// Waits until the jobs submitted to this lane so far have finished.
    pub(crate) fn drain(&self) {
        self.wait_for(Priority::Urgent, |_| vec![self.lane]);
    }

    /// The same for all lanes, without making their jobs urgent.
    pub(crate) fn drain_all(&self) {
        self.wait_for(Priority::Routine, Queue::lanes);
    }

    fn wait_for(&self, priority: Priority, lanes: impl FnOnce(&Queue<Job>) -> Vec<LaneId>) {
        let Some(threads) = &self.threads else { return };
        let lanes = lanes(&threads.shared.state.lock().queue);
        let (sender, receiver) = mpsc::sync_channel::<()>(0);
        for lane in lanes {
            let sender = sender.clone();
            threads
                .shared
                .push(lane, priority, Box::new(move || drop(sender)));
        }
        drop(sender);
        let _all_dropped = receiver.recv();
    }

    /// Runs the queued jobs of all lanes, and ends the threads. Later jobs are dropped.
    pub(crate) fn stop(&self) {
        self.threads.iter().for_each(|threads| threads.stop());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_reaches_only_the_owner_of_its_job() {
        let worker = Worker::start().unwrap();
        let failed = worker.submit::<()>(|| panic!("on purpose"));
        let other = worker.for_stream().submit(|| 7);
        worker.drain_all();
        assert_eq!(other.take(), Some(7));
        assert!(catch_unwind(AssertUnwindSafe(|| failed.take())).is_err());
    }

    #[test]
    fn neither_priority_waits_for_the_other() {
        for (stuck, other) in [
            (Priority::Routine, Priority::Urgent),
            (Priority::Urgent, Priority::Routine),
        ] {
            let worker = Worker::start().unwrap();
            let (senders, waited): (Vec<_>, Vec<_>) = (0..ROUTINE_THREADS)
                .map(|_| {
                    let (sender, receiver) = mpsc::channel();
                    let wait = move || receiver.recv_timeout(std::time::Duration::from_secs(30));
                    (sender, worker.for_stream().submit_as(stuck, wait))
                })
                .unzip();
            let release = move || senders.iter().try_for_each(|sender| sender.send(()));
            let _sent = worker.for_stream().submit_as(other, release);
            worker.stop();
            assert!(waited.iter().all(|waited| waited.take() == Some(Ok(()))));
        }
    }
}
