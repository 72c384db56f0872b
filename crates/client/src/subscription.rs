//! Subscriptions: a bounded queue of received messages. Dropping a subscription unsubscribes.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use futures_util::Stream;
use tokio::sync::mpsc;

use crate::client::Client;
use crate::error::FlushError;
use crate::message::Message;

/// A subscription: read it with [`next`](Self::next), or as a [`Stream`].
#[derive(Debug)]
pub struct Subscription {
    pub(crate) client: Client,
    pub(crate) sid: u64,
    pub(crate) queue: mpsc::Receiver<Message>,
    pub(crate) dropped: Arc<AtomicU64>,
}

impl Subscription {
    /// Returns the next message, or `None` once the subscription has ended and its queue is empty.
    ///
    /// Cancel safe: no message is lost when the future is dropped.
    pub async fn next(&mut self) -> Option<Message> {
        self.queue.recv().await
    }

    /// Returns a queued message without waiting.
    pub fn try_next(&mut self) -> Option<Message> {
        self.queue.try_recv().ok()
    }

    /// How many messages were dropped because the queue was full.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    /// Unsubscribes immediately. Queued messages can still be read.
    pub fn unsubscribe(&self) {
        self.client.shared().send_unsub(self.sid);
        self.client.shared().remove_subscription(self.sid);
    }

    /// Unsubscribes automatically after `messages` messages in total.
    pub fn unsubscribe_after(&self, messages: u64) {
        self.client.shared().unsubscribe_after(self.sid, messages);
    }

    /// Unsubscribes, but still receives the messages that the server has already sent. Keep reading until `None`.
    ///
    /// # Errors
    /// [`FlushError`] if the server does not confirm; the subscription ends anyway.
    pub async fn drain(&self) -> Result<(), FlushError> {
        self.client.shared().send_unsub(self.sid);
        let flushed = self.client.flush().await;
        self.client.shared().remove_subscription(self.sid);
        flushed
    }
}

impl Stream for Subscription {
    type Item = Message;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Message>> {
        self.queue.poll_recv(cx)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.queue.len(), None)
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.unsubscribe();
    }
}
