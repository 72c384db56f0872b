//! Spawns tasks so that a panic never goes unnoticed, and runs long work without blocking the runtime.

use std::future::Future;

use futures_util::FutureExt;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::JoinHandle;

use crate::log::FATAL;
use crate::panics::catch_async;

/// Spawns a task whose panic aborts the process, so that a supervisor restarts it. For tasks that all accounts depend
/// on.
pub fn spawn_critical(name: &'static str, task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    tokio::spawn(async move {
        if let Err(cause) = catch_async(task).await {
            tracing::error!(target: FATAL, "{name} {cause}: aborting the server");
            std::process::abort();
        }
    })
}

/// Spawns the task of one connection. If it panics, `clean_up` removes the connection, and the server keeps running.
pub fn spawn_isolated(
    task: impl Future<Output = ()> + Send + 'static,
    clean_up: impl FnOnce() + Send + 'static,
) {
    tokio::spawn(catch_panic(task, clean_up));
}

/// Runs `clean_up` if `task` panics. Uses combinators, since an `async` block would store the task twice, for every
/// connection.
fn catch_panic(task: impl Future<Output = ()>, clean_up: impl FnOnce()) -> impl Future<Output = ()> {
    catch_async(task).map(|result| {
        if let Err(cause) = result {
            tracing::error!("A connection task {cause}. Please report this");
            clean_up();
        }
    })
}

/// Copying or checking this much data would delay the heartbeats of a busy server, so it uses [`run_blocking`].
pub const BLOCKING_BYTES_MIN: usize = 8 << 20;

/// Runs `work`; if `is_long`, in `block_in_place`, so that other tasks keep running.
pub fn run_blocking<T>(is_long: bool, work: impl FnOnce() -> T) -> T {
    let is_multi_thread =
        || Handle::try_current().is_ok_and(|h| h.runtime_flavor() == RuntimeFlavor::MultiThread);
    if is_long && is_multi_thread() {
        tokio::task::block_in_place(work)
    } else {
        work()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn catch_panic_does_not_double_the_future_size() {
        let task = async {
            let buffer = [1_u8; 10_000];
            tokio::task::yield_now().await;
            assert_eq!(buffer[9_999], 1);
        };
        let size = size_of_val(&task);
        assert!(size_of_val(&catch_panic(task, || {})) < size + 100);
    }

    #[tokio::test]
    async fn a_panic_runs_the_cleanup() {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        spawn_isolated(async { panic!("on purpose") }, move || {
            let _received = sender.send(());
        });
        receiver.await.unwrap();
    }
}
