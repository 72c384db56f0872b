//! Shuts JetStream down while the rest of the server keeps running.

use std::sync::Arc;

use tokio::sync::oneshot;

use super::JetStream;
use super::stream::Stream;
use crate::stream::subscriptions;

impl JetStream {
    /// Stops JetStream and releases its subscriptions, tasks and directory lock, so that it can be started again.
    pub async fn shut_down(&self) {
        let mut background = std::mem::take(&mut *self.background.lock());
        for (account, sub) in &background.subs {
            account.unsubscribe(sub);
        }
        for account in self.accounts() {
            for sub in std::mem::take(&mut *account.template_subs.lock())
                .into_values()
                .flatten()
            {
                account.account.unsubscribe(&sub);
            }
            for stream in account.all_streams() {
                subscriptions::unsubscribe_all(&stream, &account.account);
            }
        }
        for task in &background.tasks {
            task.abort();
        }
        for task in background.tasks.drain(..) {
            let _aborted = task.await;
        }
        self.stop().await;
        for account in self.accounts() {
            let streams = std::mem::take(&mut *account.streams.write());
            drop(std::mem::take(&mut *account.local_configs.write()));
            for stream in streams.into_values() {
                end_stream_task(&stream).await;
            }
        }
        // Accounts refer back to JetStream, so this breaks a reference cycle.
        self.accounts.lock().clear();
        drop(self.lock.lock().take());
    }
}

/// Ends the task of a stream and keeps its files.
async fn end_stream_task(stream: &Arc<Stream>) {
    let (sender, receiver) = oneshot::channel();
    stream.submit(move |task| task.end(sender));
    drop(receiver.await);
}
