//! Atomic batches: a stream stores all messages of a batch or none. The stream must have `allow_atomic`.

use natterjack_jsapi::headers::{BATCH_COMMIT, BATCH_ID, BATCH_SEQ};
use natterjack_subject::names::nuid;

use super::error::PublishError;
use super::message::PublishMessage;
use super::{JetStream, PubAck};

/// The batch waits for a response once per this many messages, so that it notices a failure early.
const CHECK_EVERY: u64 = 100;

/// An open atomic batch. If it is dropped without a commit, nothing is stored.
#[derive(Debug)]
pub struct Batch {
    js: JetStream,
    id: String,
    sent: u64,
}

impl JetStream {
    /// Begins an atomic batch.
    #[must_use]
    pub fn atomic_batch(&self) -> Batch {
        Batch {
            js: self.clone(),
            id: nuid(&mut rand::random),
            sent: 0,
        }
    }
}

impl Batch {
    /// Adds a message.
    ///
    /// # Errors
    /// [`PublishError`]; the batch can then no longer be committed.
    pub async fn add(
        &mut self,
        subject: impl AsRef<str>,
        message: PublishMessage,
    ) -> Result<(), PublishError> {
        let message = self.with_batch_headers(message);
        if self.sent % CHECK_EVERY == 1 {
            let pending = self.js.send_publish(subject, message).await?;
            return pending.accepted().await;
        }
        let (payload, headers) = message.into_parts()?;
        Ok(self
            .js
            .client
            .publish_with_headers(subject, &headers, payload)
            .await?)
    }

    /// Adds the last message and commits the batch. The ack contains the last sequence and the message count.
    ///
    /// # Errors
    /// [`PublishError`]; nothing is stored, unless the error says that the outcome is unknown.
    pub async fn commit(
        mut self,
        subject: impl AsRef<str>,
        message: PublishMessage,
    ) -> Result<PubAck, PublishError> {
        let message = self.with_batch_headers(message).header(BATCH_COMMIT, "1");
        self.js.send_publish(subject, message).await?.wait().await
    }

    /// The number of messages added.
    #[must_use]
    pub const fn len(&self) -> u64 {
        self.sent
    }

    /// Whether no message has been added yet.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.sent == 0
    }

    fn with_batch_headers(&mut self, message: PublishMessage) -> PublishMessage {
        self.sent += 1;
        message
            .header(BATCH_ID, &self.id)
            .header(BATCH_SEQ, self.sent.to_string())
    }
}
