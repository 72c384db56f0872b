//! Spawns tasks so that a panic never goes unnoticed, and runs long work without blocking the runtime.

use std::future::Future;
use std::panic::AssertUnwindSafe;

use futures_util::FutureExt;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::JoinHandle;

use crate::log::FATAL;

/// Spawns a task whose panic aborts the process, so that a supervisor restarts it. That is better than a stream that
/// never responds.
pub(crate) fn vital(name: &'static str, task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    tokio::spawn(async move {
        if AssertUnwindSafe(task).catch_unwind().await.is_err() {
            tracing::error!(target: FATAL, "{name} panicked: aborting the server");
            std::process::abort();
        }
    })
}

/// Spawns the task of one connection. If it panics, `clean_up` removes the connection, and the server keeps running.
pub(crate) fn contained(
    task: impl Future<Output = ()> + Send + 'static,
    clean_up: impl FnOnce() + Send + 'static,
) {
    tokio::spawn(guarded(task, clean_up));
}

/// Runs `clean_up` if `task` panics. Uses combinators, since an `async` block would store the task twice, for every
/// connection.
fn guarded(task: impl Future<Output = ()>, clean_up: impl FnOnce()) -> impl Future<Output = ()> {
    AssertUnwindSafe(task).catch_unwind().map(|ended| {
        if ended.is_err() {
            tracing::error!("A connection task panicked: please report this with the lines above");
            clean_up();
        }
    })
}

/// Copying or checking this much data would delay the heartbeats of a busy server, so it uses [`run_blocking`].
pub(crate) const LONG_BYTES: usize = 8 << 20;

/// Runs `work`; if `is_long`, in `block_in_place`, so that other tasks keep running.
pub(crate) fn aside<T>(is_long: bool, work: impl FnOnce() -> T) -> T {
    let has_others = || Handle::try_current().is_ok_and(|h| h.runtime_flavor() == RuntimeFlavor::MultiThread);
    if is_long && has_others() {
        tokio::task::block_in_place(work)
    } else {
        work()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guarded_task_takes_its_room_once() {
        let task = async {
            let held = [1_u8; 10_000];
            tokio::task::yield_now().await;
            assert_eq!(held[9_999], 1);
        };
        let size = size_of_val(&task);
        assert!(size_of_val(&guarded(task, || {})) < size + 100);
    }

    #[tokio::test]
    async fn a_panic_is_cleaned_up_after() {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        contained(async { panic!("on purpose") }, move || {
            let _received = sender.send(());
        });
        receiver.await.unwrap();
    }
}
