//! Core NATS publishing: validates a message and appends it to the write buffer, waiting for space while connected.
//! Messages are never split, and delivery is not confirmed.

use natterjack_proto::encode;
use natterjack_subject::{Filter, Subject, is_valid_literal};

use crate::client::Client;
use crate::connection::shared::Phase;
use crate::error::PublishError;
use crate::headers::HeaderBlock;
use crate::limits;

/// Parts of a message to publish.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Outgoing<'a> {
    pub(crate) subject: &'a str,
    pub(crate) reply: Option<&'a str>,
    pub(crate) headers: &'a [u8],
    pub(crate) payload: &'a [u8],
}

pub(crate) const fn outgoing<'a>(
    subject: &'a str,
    reply: Option<&'a str>,
    headers: &'a [u8],
    payload: &'a [u8],
) -> Outgoing<'a> {
    Outgoing {
        subject,
        reply,
        headers,
        payload,
    }
}

impl Client {
    /// Publishes `payload`. Returns once the message is buffered, not when the server has received it.
    ///
    /// # Errors
    /// [`PublishError`].
    pub async fn publish(
        &self,
        subject: impl AsRef<str>,
        payload: impl AsRef<[u8]>,
    ) -> Result<(), PublishError> {
        self.send(&outgoing(subject.as_ref(), None, &[], payload.as_ref()))
            .await
    }

    /// Publishes with headers.
    ///
    /// # Errors
    /// [`PublishError`].
    pub async fn publish_with_headers(
        &self,
        subject: impl AsRef<str>,
        headers: &HeaderBlock,
        payload: impl AsRef<[u8]>,
    ) -> Result<(), PublishError> {
        self.send(&outgoing(
            subject.as_ref(),
            None,
            &headers.to_bytes(),
            payload.as_ref(),
        ))
        .await
    }

    /// Publishes with a reply subject.
    ///
    /// # Errors
    /// [`PublishError`].
    pub async fn publish_request(
        &self,
        subject: impl AsRef<str>,
        reply: impl AsRef<str>,
        payload: impl AsRef<[u8]>,
    ) -> Result<(), PublishError> {
        self.send(&outgoing(
            subject.as_ref(),
            Some(reply.as_ref()),
            &[],
            payload.as_ref(),
        ))
        .await
    }

    /// The same as [`publish_request`](Self::publish_request).
    ///
    /// # Errors
    /// [`PublishError`].
    pub async fn publish_with_reply(
        &self,
        subject: impl AsRef<str>,
        reply: impl AsRef<str>,
        payload: impl AsRef<[u8]>,
    ) -> Result<(), PublishError> {
        self.publish_request(subject, reply, payload).await
    }

    /// Publishes with headers and a reply subject.
    ///
    /// # Errors
    /// [`PublishError`].
    pub async fn publish_request_with_headers(
        &self,
        subject: impl AsRef<str>,
        reply: impl AsRef<str>,
        headers: &HeaderBlock,
        payload: impl AsRef<[u8]>,
    ) -> Result<(), PublishError> {
        let headers = headers.to_bytes();
        self.send(&outgoing(
            subject.as_ref(),
            Some(reply.as_ref()),
            &headers,
            payload.as_ref(),
        ))
        .await
    }

    /// The same as [`publish_request_with_headers`](Self::publish_request_with_headers).
    ///
    /// # Errors
    /// [`PublishError`].
    pub async fn publish_with_reply_and_headers(
        &self,
        subject: impl AsRef<str>,
        reply: impl AsRef<str>,
        headers: &HeaderBlock,
        payload: impl AsRef<[u8]>,
    ) -> Result<(), PublishError> {
        self.publish_request_with_headers(subject, reply, headers, payload)
            .await
    }

    pub(crate) async fn send(&self, message: &Outgoing<'_>) -> Result<(), PublishError> {
        if !is_valid_literal(message.subject.as_bytes()) {
            // Parse only to get a detailed error.
            Subject::parse(message.subject.as_bytes())?;
        }
        self.enqueue(message).await
    }

    /// Sends a request. Its subject may contain wildcards, because `CONSUMER.CREATE` ends with the consumer's filter.
    pub(crate) async fn enqueue_request(&self, message: &Outgoing<'_>) -> Result<(), PublishError> {
        if !is_valid_literal(message.subject.as_bytes()) {
            Filter::parse(message.subject.as_bytes())?;
        }
        self.enqueue(message).await
    }

    async fn enqueue(&self, message: &Outgoing<'_>) -> Result<(), PublishError> {
        if let Some(reply) = message.reply {
            Subject::parse(reply.as_bytes())?;
        }
        loop {
            let space = self.shared().space_available.notified();
            tokio::pin!(space);
            space.as_mut().enable();
            if self.try_send(message)? {
                self.shared().write_ready.notify_one();
                return Ok(());
            }
            space.await;
        }
    }

    /// Appends a message to the write buffer. Returns `false` if the buffer is full.
    fn try_send(&self, message: &Outgoing<'_>) -> Result<bool, PublishError> {
        let mut state = self.shared().state.lock();
        let size = message.headers.len() + message.payload.len();
        let limit = usize::try_from(state.info.max_payload)
            .ok()
            .filter(|limit| *limit > 0)
            .unwrap_or(usize::MAX);
        if size > limit {
            return Err(PublishError::TooLarge { size, limit });
        }
        let line = message.subject.len() + message.reply.map_or(0, str::len) + 32;
        let full = |limit: usize| !state.out.is_empty() && state.out.len() + size + line > limit;
        match state.phase {
            Phase::Closed => return Err(PublishError::Closed),
            Phase::Connected if full(limits::OUTBOUND_BYTES_MAX) => return Ok(false),
            Phase::Reconnecting if full(self.shared().options.reconnect_buffer_bytes) => {
                let limit = self.shared().options.reconnect_buffer_bytes;
                return Err(PublishError::BufferFull { limit });
            }
            Phase::Connected | Phase::Reconnecting => {}
        }
        let reply = message.reply.map(str::as_bytes);
        self.shared().statistics.published(size);
        encode::publish(
            &mut state.out,
            message.subject.as_bytes(),
            reply,
            message.headers,
            message.payload,
        );
        Ok(true)
    }
}
