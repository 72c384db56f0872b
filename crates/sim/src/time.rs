//! Virtual time and randomness of the run that this thread is in: both follow from the run's seed.

use std::time::Duration;

use openraft::{AsyncRuntime, Instant as _};
use openraft_rt_sim::{SimInstant, SimRuntime};
use rand::RngExt;

pub(crate) const fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

pub(crate) const fn us(n: u64) -> Duration {
    Duration::from_micros(n)
}

/// Lets so much time pass.
pub(crate) async fn pass(time: Duration) {
    let _elapsed = SimRuntime::timeout(time, std::future::pending::<()>()).await;
}

/// Time since the run began.
pub(crate) fn now() -> Duration {
    SimInstant::now().elapsed_since_start()
}

/// A number below `below`, which is not 0.
pub(crate) fn random(below: u64) -> u64 {
    SimRuntime::thread_rng().random_range(0..below)
}

/// Whether something happens that does in so many of 100 cases.
pub(crate) fn chance(percent: u64) -> bool {
    random(100) < percent
}

/// Does `task` beside everything else.
pub(crate) fn spawn<T: Future<Output = ()> + Send + 'static>(task: T) {
    drop(SimRuntime::spawn(task));
}

/// The outcome of `task`, or nothing when it takes longer than `time`.
pub(crate) async fn within<T: Send>(time: Duration, task: impl Future<Output = T> + Send) -> Option<T> {
    SimRuntime::timeout(time, task).await.ok()
}

/// One of `items`, if there is any.
pub(crate) fn any<T>(items: impl IntoIterator<Item = T>) -> Option<T> {
    let items = Vec::from_iter(items);
    let at = usize::try_from(random(items.len().max(1) as u64)).ok()?;
    items.into_iter().nth(at)
}
