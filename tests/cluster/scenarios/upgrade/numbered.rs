//! Messages that are numbered from 0: their publisher, and the record of their arrival.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_nats::jetstream::Context;
use async_nats::jetstream::message::PublishMessage;
use bytes::Bytes;
use natterjack_tests::{Outcome, eventually, within};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::check::RECOVERY_TIMEOUT;

/// The pause after each publish, and before each retry.
const PAUSE: Duration = Duration::from_millis(20);

/// Keeps a client from taking the CPU time that the servers need.
pub(super) async fn pause() {
    // This sets a rate, and waits for no event.
    tokio::time::sleep(PAUSE).await;
}

/// A task that publishes one message after the other, each until it is acknowledged.
pub(super) struct Publisher {
    is_over: watch::Sender<bool>,
    task: JoinSet<Outcome<u64>>,
}

impl Publisher {
    /// Starts `work`, which publishes until its argument is true, and returns the number of messages.
    pub(super) fn spawn<F>(work: impl FnOnce(watch::Receiver<bool>) -> F) -> Self
    where
        F: Future<Output = Outcome<u64>> + Send + 'static,
    {
        let (is_over, mut task) = (watch::Sender::new(false), JoinSet::new());
        task.spawn(work(is_over.subscribe()));
        Self { is_over, task }
    }

    /// Publishes to an empty stream. `message` returns the subject and the payload for a number.
    pub(super) fn to_stream(js: Context, message: fn(u64) -> (String, Bytes)) -> Self {
        Self::spawn(|is_over| async move {
            let mut count = 0;
            while !*is_over.borrow() {
                let (subject, payload) = message(count);
                let publish = PublishMessage::build()
                    .message_id(count.to_string())
                    .payload(payload);
                let answer = async { js.send_publish(subject, publish).await?.await }.await;
                match answer {
                    Ok(ack) if ack.sequence == count + 1 => count += 1,
                    Ok(ack) => {
                        return Err(
                            format!("{} has stored message {count} as {}", ack.stream, ack.sequence).into(),
                        );
                    }
                    Err(_) => {}
                }
                pause().await;
            }
            Ok(count)
        })
    }

    /// Returns the number of acknowledged messages.
    pub(super) async fn end(mut self) -> Outcome<u64> {
        self.is_over.send_replace(true);
        within("the last publish", RECOVERY_TIMEOUT, async {
            self.task.join_next().await.ok_or("no publisher")??
        })
        .await
    }
}

/// Which messages may arrive again.
#[derive(Debug, Clone, Copy)]
pub(super) enum Repeats {
    Never,
    Latest,
    Any,
}

/// The arrivals of messages that must come in order and without a gap. Clones share the record.
#[derive(Clone)]
pub(super) struct Arrivals {
    name: String,
    repeats: Repeats,
    /// The number of the next message, or the first violation.
    next: Arc<Mutex<Result<u64, String>>>,
}

impl Arrivals {
    pub(super) fn new(name: String, repeats: Repeats) -> Self {
        let next = Arc::new(Mutex::new(Ok(0)));
        Self { name, repeats, next }
    }

    fn lock(&self) -> MutexGuard<'_, Result<u64, String>> {
        self.next.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn record(&self, number: u64) {
        let mut state = self.lock();
        let Ok(next) = *state else { return };
        *state = match self.repeats {
            _ if number == next => Ok(next + 1),
            Repeats::Latest if number + 1 == next => Ok(next),
            Repeats::Any if number < next => Ok(next),
            _ => Err(format!("message {number} has arrived in place of {next}")),
        };
    }

    /// Records a violation, unless there is one.
    pub(super) fn fail(&self, why: String) {
        let mut state = self.lock();
        if state.is_ok() {
            *state = Err(why);
        }
    }

    /// How many messages have arrived. Fails after a violation.
    pub(super) fn count(&self) -> Outcome<u64> {
        Ok(self
            .lock()
            .clone()
            .map_err(|why| format!("{}: {why}", self.name))?)
    }

    /// Waits until `count` messages have arrived.
    pub(super) async fn reach(&self, count: u64) -> Outcome {
        let what = format!("{} has {count} messages", self.name);
        eventually(&what, RECOVERY_TIMEOUT, || async {
            Ok((self.count()? >= count).then_some(()))
        })
        .await
    }
}
