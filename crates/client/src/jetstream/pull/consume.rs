//! Continuous pull with a callback, which runs in its own task for one message at a time.

use std::future::Future;

use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::{ConsumeOptions, Messages, PullConsumer};
use crate::jetstream::delivery::Delivery;
use crate::jetstream::error::PullError;

/// How to stop a continuous pull.
#[derive(Debug)]
enum StopMode {
    /// Stop immediately.
    Stop,
    /// Stop after the messages already received.
    Drain,
}

/// Handle to a continuous pull in a background task. Dropping it stops the pull, like [`stop`](Self::stop).
#[derive(Debug)]
pub struct Consuming {
    stop_tx: mpsc::Sender<StopMode>,
    task: JoinHandle<()>,
}

impl PullConsumer {
    /// Pulls continuously and calls `handler` for each message and each error, one at a time. Stops after an error that
    /// [is final](PullError::is_final), or when the client is closed.
    ///
    /// # Errors
    /// As [`messages`](Self::messages).
    pub fn consume<F, Fut>(&self, options: ConsumeOptions, handler: F) -> Result<Consuming, PullError>
    where
        F: FnMut(Result<Delivery, PullError>) -> Fut + Send + 'static,
        Fut: Future<Output = ()> + Send + 'static,
    {
        let messages = self.messages(options)?;
        let (end, stop_rx) = mpsc::channel(1);
        let task = tokio::spawn(run(messages, stop_rx, handler));
        Ok(Consuming { stop_tx: end, task })
    }
}

async fn run<F, Fut>(mut messages: Messages, mut stop_rx: mpsc::Receiver<StopMode>, mut handler: F)
where
    F: FnMut(Result<Delivery, PullError>) -> Fut,
    Fut: Future<Output = ()>,
{
    let mut draining = false;
    loop {
        let next = tokio::select! {
            biased;
            end = stop_rx.recv(), if !draining => match end {
                Some(StopMode::Drain) => {
                    messages.drain();
                    draining = true;
                    continue;
                }
                Some(StopMode::Stop) | None => return,
            },
            next = messages.next() => next,
        };
        match next {
            Some(next) => handler(next).await,
            None => return,
        }
    }
}

impl Consuming {
    /// Stops pulling and waits for the running callback to return. Messages received but not yet handled are
    /// redelivered after their ack wait.
    pub async fn stop(self) {
        self.finish(StopMode::Stop).await;
    }

    /// Stops pulling, and waits until all received messages have been handled.
    pub async fn drain(self) {
        self.finish(StopMode::Drain).await;
    }

    /// Waits until the pull ends on its own.
    pub async fn closed(self) {
        self.join().await;
    }

    async fn finish(self, mode: StopMode) {
        // Sending fails only if the task has already ended.
        drop(self.stop_tx.send(mode).await);
        self.join().await;
    }

    async fn join(self) {
        let Self { stop_tx: end, task } = self;
        let ended = task.await;
        drop(end);
        if let Err(error) = ended
            && error.is_panic()
        {
            std::panic::resume_unwind(error.into_panic());
        }
    }
}
