//! Runs hyper's tasks in the tokio task of their raft channel.

use futures_util::FutureExt as _;

#[derive(Debug, Clone, Copy)]
pub(super) struct GroupExecutor;

impl<F: Future + Send + 'static> hyper::rt::Executor<F> for GroupExecutor {
    fn execute(&self, task: F) {
        natterjack_runtime::spawn(task.map(drop));
    }
}
