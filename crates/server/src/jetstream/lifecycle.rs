//! Shuts JetStream down while the rest of the server keeps running.

use std::sync::Arc;

use tokio::sync::oneshot;

use super::JetStream;
use super::services;
use super::stream::Stream;

impl JetStream {
    /// Stops JetStream and releases its subscriptions, tasks and directory lock, so that it can be started again.
    pub(crate) async fn retire(&self) {
        let mut serving = std::mem::take(&mut *self.serving.lock());
        for (account, sub) in &serving.subs {
            account.unsubscribe(sub);
        }
        for account in self.accounts() {
            for sub in std::mem::take(&mut *account.template_subs.lock())
                .into_values()
                .flatten()
            {
                account.account.unsubscribe(&sub);
            }
            for stream in account.held() {
                services::silence(&stream, &account.account);
            }
        }
        for task in &serving.tasks {
            task.abort();
        }
        for task in serving.tasks.drain(..) {
            let _aborted = task.await;
        }
        self.stop().await;
        for account in self.accounts() {
            let streams = std::mem::take(&mut *account.streams.write());
            drop(std::mem::take(&mut *account.directory.write()));
            for stream in streams.into_values() {
                end(&stream).await;
            }
        }
        // Accounts refer back to JetStream, so this breaks a reference cycle.
        self.accounts.lock().clear();
        drop(self.lock.lock().take());
    }
}

/// Ends the task of a stream and keeps its files.
async fn end(stream: &Arc<Stream>) {
    let (sender, receiver) = oneshot::channel();
    stream.call(move |task| task.end(sender));
    drop(receiver.await);
}
