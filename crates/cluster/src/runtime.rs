//! Time and randomness, from tokio in the server and from a seed in the simulation.

use std::future::ready;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};
pub use natterjack_runtime::ServerRuntime;
use natterjack_store::{LogIndex, MemberLog};
pub use openraft_rt::AsyncRuntime;
use rand::RngExt as _;

/// Interval between checks whether a write has finished.
const SAVE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Number of polls between two attempts to write a checkpoint.
const SAVE_RETRY_POLLS: u32 = 100;
/// A disk that takes longer than this for a write counts as failed.
const SAVE_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) async fn sleep<Rt: AsyncRuntime>(time: Duration) {
    Rt::sleep(time).await;
}

/// Returns the output of `task`, or `None` if `cancel` completes first.
pub(crate) async fn cancel_on<T>(
    cancel: impl Future<Output = ()>,
    task: impl Future<Output = T>,
) -> Option<T> {
    match select(pin!(task), pin!(cancel)).await {
        Either::Left((outcome, _)) => Some(outcome),
        Either::Right(_) => None,
    }
}

pub(crate) async fn timeout<Rt: AsyncRuntime, T>(
    limit: Duration,
    task: impl Future<Output = T>,
) -> Option<T> {
    cancel_on(sleep::<Rt>(limit), task).await
}

pub(crate) fn random<Rt: AsyncRuntime>() -> u64 {
    Rt::thread_rng().random()
}

/// Saves the `state` of a group without messages at `at`, unless it is saved. A write that fails, as on a full disk, is repeated.
pub(crate) async fn save_checkpoint<Rt: AsyncRuntime>(
    log: &MemberLog,
    at: LogIndex,
    state: &[u8],
) -> Result<(), String> {
    let mut polls = 0_u32;
    await_saved::<Rt, _>(|| {
        if log.saved() < at && polls.is_multiple_of(SAVE_RETRY_POLLS) {
            log.save(at, state);
        }
        polls += 1;
        ready(Some(log.saved() >= at))
    })
    .await
}

/// Polls `is_saved` until it returns `Some(true)`. It returns `None` once its stream has stopped.
///
/// # Errors
/// A message for the log, after a timeout or if the stream has stopped.
pub async fn await_saved<Rt: AsyncRuntime, F: Future<Output = Option<bool>>>(
    mut is_saved: impl FnMut() -> F,
) -> Result<(), String> {
    let waiting = async {
        while !is_saved().await.ok_or("the stream has stopped")? {
            sleep::<Rt>(SAVE_POLL_INTERVAL).await;
        }
        Ok(())
    };
    timeout::<Rt, _>(SAVE_TIMEOUT, waiting)
        .await
        .ok_or("timed out waiting for the disk")?
}
