//! The crate's threads: one for the network and timers, and a pool for files and decoding.

use std::sync::Arc;

use natterjack_tier::BucketError;
use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::{AbortHandle, JoinHandle};

#[derive(Debug, Default)]
enum State {
    #[default]
    Unstarted,
    Running {
        handle: Handle,
        /// Dropping it ends the thread.
        _stop: oneshot::Sender<()>,
    },
    Stopped,
}

#[derive(Debug, Default)]
pub(crate) struct Worker(Mutex<State>);

fn start() -> Option<State> {
    let (stop, stopped) = oneshot::channel();
    let (started, handle) = std::sync::mpsc::sync_channel(1);
    let run = move || {
        let mut builder = Builder::new_current_thread();
        let Ok(runtime) = builder.enable_all().thread_name("tier-io").build() else {
            return;
        };
        drop(started.send(runtime.handle().clone()));
        let _closed = runtime.block_on(stopped);
        // A thread may be stuck on a dead disk.
        runtime.shutdown_background();
    };
    std::thread::Builder::new().name("tier".into()).spawn(run).ok()?;
    Some(State::Running {
        handle: handle.recv().ok()?,
        _stop: stop,
    })
}

fn not_running() -> BucketError {
    BucketError::Unavailable("the thread of tiered storage is not running".into())
}

struct AbortOnDrop(AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Worker {
    /// Spawns `task`, and starts the thread if necessary. Returns `None` after [`Self::stop`], or if the thread cannot be
    /// started.
    pub(crate) fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> Option<JoinHandle<T>> {
        let mut state = self.0.lock();
        if matches!(*state, State::Unstarted) {
            *state = start()?;
        }
        let State::Running { handle, .. } = &*state else {
            return None;
        };
        let handle = handle.clone();
        drop(state);
        Some(handle.spawn(task))
    }

    /// Runs `task` until it ends or the caller stops waiting.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        task: impl Future<Output = Result<T, BucketError>> + Send + 'static,
    ) -> Result<T, BucketError> {
        let task = self.spawn(task).ok_or_else(not_running)?;
        let _abort = AbortOnDrop(task.abort_handle());
        task.await.map_err(|_| not_running())?
    }

    pub(crate) fn stop(&self) {
        *self.0.lock() = State::Stopped;
    }
}

/// Runs blocking work on a limited number of threads, in the order of arrival.
#[derive(Debug)]
pub(crate) struct Pool(Arc<Semaphore>);

impl Pool {
    pub(crate) fn new(threads: usize) -> Self {
        Self(Arc::new(Semaphore::new(threads)))
    }

    /// Runs `work` once a thread of the pool is free. Must be called on the worker.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, BucketError> {
        let permit = Arc::clone(&self.0).acquire_owned().await;
        let work = move || {
            // The closure owns the permit, since work whose caller has stopped waiting still occupies its thread.
            let _permit = permit;
            work()
        };
        tokio::task::spawn_blocking(work).await.map_err(|_| not_running())
    }
}
