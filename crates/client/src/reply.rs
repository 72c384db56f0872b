//! The pending reply to a request. Dropping it cancels the wait.

use std::time::Duration;

use tokio::sync::oneshot;

use crate::client::Client;
use crate::error::RequestError;
use crate::message::Message;

/// The reply to a request in flight.
#[derive(Debug)]
pub struct PendingReply {
    pub(crate) client: Client,
    pub(crate) token: u64,
    pub(crate) receiver: oneshot::Receiver<Message>,
}

impl PendingReply {
    /// Waits for the reply.
    ///
    /// # Errors
    /// [`RequestError`] if there are no responders, the wait times out, or the connection is lost.
    pub async fn wait(mut self, timeout: Duration) -> Result<Message, RequestError> {
        match tokio::time::timeout(timeout, &mut self.receiver).await {
            Err(_) => Err(RequestError::Timeout(timeout)),
            Ok(Err(_)) => Err(RequestError::Disconnected),
            Ok(Ok(message)) if message.is_no_responders() => Err(RequestError::NoResponders),
            Ok(Ok(message)) => Ok(message),
        }
    }
}

impl Drop for PendingReply {
    fn drop(&mut self) {
        let waiter = self.client.shared().state.lock().waiters.remove(&self.token);
        drop(waiter);
    }
}
