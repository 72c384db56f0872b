//! The store's background thread: copies records to segments, seals and compacts them, writes checkpoints. Jobs run in
//! order.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

type Job = Box<dyn FnOnce() + Send>;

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

#[derive(Debug)]
struct Thread {
    sender: Mutex<Option<mpsc::Sender<Job>>>,
    handle: Mutex<Option<std::thread::JoinHandle<()>>>,
    /// Whether the caller runs the jobs, as in simulations.
    is_inline: bool,
}

/// Handle of the thread; clones share it.
#[derive(Debug)]
pub(crate) struct Worker {
    thread: Arc<Thread>,
    notifier: Notifier,
    /// Whether a job was submitted through this handle. If not, no job is about to create a file for its stream.
    was_used: AtomicBool,
}

impl Worker {
    /// Runs jobs in the caller, for simulations.
    pub(crate) fn inline() -> Self {
        let thread = Thread {
            sender: Mutex::default(),
            handle: Mutex::default(),
            is_inline: true,
        };
        Self {
            thread: Arc::new(thread),
            notifier: Notifier::default(),
            was_used: AtomicBool::new(false),
        }
    }

    pub(crate) fn start() -> std::io::Result<Self> {
        // unbounded: each stream has only a few jobs in flight, and waits for them before it submits more.
        let (sender, receiver) = mpsc::channel::<Job>();
        let handle = std::thread::Builder::new().name("store".into()).spawn(move || {
            for job in receiver {
                job();
            }
        })?;
        let thread = Thread {
            sender: Mutex::new(Some(sender)),
            handle: Mutex::new(Some(handle)),
            is_inline: false,
        };
        Ok(Self {
            thread: Arc::new(thread),
            notifier: Notifier::default(),
            was_used: AtomicBool::new(false),
        })
    }

    /// Handle for one stream, whose owner can be notified of ended jobs.
    pub(crate) fn for_stream(&self) -> Self {
        Self {
            thread: Arc::clone(&self.thread),
            notifier: Notifier::default(),
            was_used: AtomicBool::new(false),
        }
    }

    /// Registers `wake` to be called after every job submitted through this handle.
    pub(crate) fn wake_with(&self, wake: Wake) {
        let _already_set = self.notifier.0.set(wake);
    }

    /// Whether a job was ever submitted through this handle.
    pub(crate) fn was_used(&self) -> bool {
        self.was_used.load(Ordering::Relaxed)
    }

    /// Queues `job`.
    pub(crate) fn submit<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> Outcome<T> {
        self.was_used.store(true, Ordering::Relaxed);
        let slot = Arc::new(Mutex::new(None));
        let (result, notifier) = (Arc::clone(&slot), self.notifier.clone());
        let is_inline = self.thread.is_inline;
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
        if is_inline {
            job();
        } else if let Some(sender) = &*self.thread.sender.lock() {
            let _ended = sender.send(job);
        }
        Outcome(slot)
    }

    /// Waits until all jobs submitted so far have finished.
    pub(crate) fn drain(&self) {
        let (sender, receiver) = mpsc::sync_channel::<()>(1);
        let _slot = self.submit(move || {
            let _closed = sender.send(());
        });
        let _ended = receiver.recv();
    }

    pub(crate) fn stop(&self) {
        self.thread.stop();
    }
}

impl Thread {
    fn stop(&self) {
        drop(self.sender.lock().take());
        let handle = self.handle.lock().take();
        // The worker thread itself may drop the last reference. It then exits without being joined.
        if let Some(handle) = handle.filter(|t| t.thread().id() != std::thread::current().id()) {
            let _panicked = handle.join();
        }
    }
}

impl Drop for Thread {
    fn drop(&mut self) {
        self.stop();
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
        worker.drain();
        assert_eq!(other.take(), Some(7));
        assert!(catch_unwind(AssertUnwindSafe(|| failed.take())).is_err());
    }
}
