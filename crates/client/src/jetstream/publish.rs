//! Publishes to streams, synchronously or with a bounded number of outstanding acks. Only publishes with no responders
//! are retried: resending a message that may be stored is safe only with a message ID, which is the publisher's choice.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use natterjack_jsapi::headers as names;
use natterjack_jsapi::json;
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};

use super::api::api_error;
use super::error::PublishError;
use super::{JetStream, PubAck};
use crate::error::RequestError;
use crate::event::Event;
use crate::headers::{HeaderBlock, HeaderError};
use crate::publish::outgoing;
use crate::reply::PendingReply;

/// Deduplication ID, expectations and headers for a publish.
#[derive(Debug, Clone, Default)]
pub struct PublishOptions {
    /// Message ID, by which the stream detects duplicates.
    pub msg_id: Option<String>,
    /// Required name of the stream.
    pub expected_stream: Option<String>,
    /// Required last sequence of the stream.
    pub expected_last_seq: Option<u64>,
    /// Required last sequence of the subject.
    pub expected_last_subject_seq: Option<u64>,
    /// Required ID of the stream's last message.
    pub expected_last_msg_id: Option<String>,
    /// Additional headers.
    pub headers: HeaderBlock,
}

impl PublishOptions {
    /// Creates options with a message ID.
    #[must_use]
    pub fn msg_id(id: impl Into<String>) -> Self {
        Self {
            msg_id: Some(id.into()),
            ..Self::default()
        }
    }

    fn header_bytes(&self) -> Result<Vec<u8>, HeaderError> {
        let mut block = self.headers.clone();
        let seq = |n: Option<u64>| n.map(|n| n.to_string());
        let fields = [
            (names::MSG_ID, self.msg_id.clone()),
            (names::EXPECTED_STREAM, self.expected_stream.clone()),
            (names::EXPECTED_LAST_SEQ, seq(self.expected_last_seq)),
            (
                names::EXPECTED_LAST_SUBJECT_SEQ,
                seq(self.expected_last_subject_seq),
            ),
            (names::EXPECTED_LAST_MSG_ID, self.expected_last_msg_id.clone()),
        ];
        for (name, value) in fields {
            if let Some(value) = value {
                block.push(name, &value)?;
            }
        }
        Ok(block.to_bytes())
    }
}

/// An outstanding publish ack. If it is dropped, the client still waits for the ack and reports a failure as
/// [`Event::PublishFailed`].
#[derive(Debug)]
pub struct PendingAck {
    /// Taken by whoever waits for the ack.
    reply: Option<PendingReply>,
    timeout: Duration,
}

impl Drop for PendingAck {
    fn drop(&mut self) {
        let (Some(reply), Ok(runtime)) = (self.reply.take(), Handle::try_current()) else {
            return;
        };
        let (client, max_wait) = (reply.client.clone(), self.timeout);
        drop(runtime.spawn(async move {
            if let Err(error) = await_ack(reply, max_wait).await {
                let reason = error.to_string();
                client.shared().report(Event::PublishFailed { reason });
            }
        }));
    }
}

async fn await_ack(reply: PendingReply, max_wait: Duration) -> Result<PubAck, PublishError> {
    parse_ack(reply.wait(max_wait).await?.payload())
}

impl PendingAck {
    /// Waits for the ack.
    ///
    /// # Errors
    /// [`PublishError`].
    pub async fn wait(mut self) -> Result<PubAck, PublishError> {
        match self.reply.take() {
            Some(reply) => await_ack(reply, self.timeout).await,
            None => Err(PublishError::Disconnected),
        }
    }

    /// Waits for the response to an uncommitted batch message, which is empty on success.
    pub(super) async fn accepted(mut self) -> Result<(), PublishError> {
        let Some(reply) = self.reply.take() else {
            return Err(PublishError::Disconnected);
        };
        let response = reply.wait(self.timeout).await?;
        match response.payload().is_empty() {
            true => Ok(()),
            false => parse_ack(response.payload()).map(drop),
        }
    }
}

impl IntoFuture for PendingAck {
    type Output = Result<PubAck, PublishError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.wait())
    }
}

pub(super) fn parse_ack(body: &[u8]) -> Result<PubAck, PublishError> {
    let ack: PubAck = json::from_slice(body).map_err(|error| PublishError::Answer(error.to_string()))?;
    match ack.error {
        Some(error) => Err(PublishError::Api(api_error(error))),
        None if ack.stream.is_empty() => Err(PublishError::Answer("no stream name".into())),
        None => Ok(ack),
    }
}

impl JetStream {
    /// Publishes and waits for the stream's acknowledgement.
    ///
    /// # Errors
    /// [`PublishError`].
    pub async fn publish(
        &self,
        subject: impl AsRef<str>,
        payload: impl AsRef<[u8]>,
    ) -> Result<PubAck, PublishError> {
        self.publish_with(subject, payload, &PublishOptions::default())
            .await
    }

    /// Publishes with options and waits for the stream's acknowledgement. If there are no responders, e.g. during a
    /// leader election, retries as set by [`with_publish_retries`](Self::with_publish_retries).
    ///
    /// # Errors
    /// [`PublishError`].
    pub async fn publish_with(
        &self,
        subject: impl AsRef<str>,
        payload: impl AsRef<[u8]>,
        options: &PublishOptions,
    ) -> Result<PubAck, PublishError> {
        let headers = options.header_bytes()?;
        let (subject, payload, mut left) = (subject.as_ref(), payload.as_ref(), self.retries.0);
        loop {
            let pending = self.start_publish(subject, payload, &headers).await?;
            match self.response(subject, payload, pending).await {
                Err(RequestError::NoResponders) if left > 0 => {
                    left -= 1;
                    sleep(self.retries.1).await;
                }
                response => return parse_ack(response?.payload()),
            }
        }
    }

    /// Publishes without waiting for the ack, unless too many acks are outstanding. Never retries.
    ///
    /// # Errors
    /// [`PublishError`].
    pub async fn publish_async(
        &self,
        subject: impl AsRef<str>,
        payload: impl AsRef<[u8]>,
        options: &PublishOptions,
    ) -> Result<PendingAck, PublishError> {
        let headers = options.header_bytes()?;
        self.publish_bytes(subject.as_ref(), payload.as_ref(), &headers)
            .await
    }

    pub(super) async fn publish_bytes(
        &self,
        subject: &str,
        payload: &[u8],
        headers: &[u8],
    ) -> Result<PendingAck, PublishError> {
        Ok(PendingAck {
            reply: Some(self.start_publish(subject, payload, headers).await?),
            timeout: self.timeout,
        })
    }

    async fn start_publish(
        &self,
        subject: &str,
        payload: &[u8],
        headers: &[u8],
    ) -> Result<PendingReply, PublishError> {
        let Ok(Ok(permit)) = timeout(self.timeout, Arc::clone(&self.in_flight).acquire_owned()).await else {
            return Err(PublishError::TooManyInFlight);
        };
        let message = outgoing(subject, None, headers, payload);
        Ok(self.client.start_request(message, Some(permit)).await?)
    }

    /// Waits until no acknowledgement is outstanding. Await a [`PendingAck`] for its result; a failure that nobody awaits
    /// is reported as an event.
    pub async fn wait_for_acks(&self) {
        let all = u32::try_from(self.max_in_flight).unwrap_or(u32::MAX);
        drop(self.in_flight.acquire_many(all).await);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_headers() {
        assert!(PublishOptions::default().header_bytes().unwrap().is_empty());
        let options = PublishOptions {
            expected_last_seq: Some(4),
            headers: HeaderBlock::new().with("A", "1").unwrap(),
            ..PublishOptions::msg_id("x")
        };
        assert_eq!(
            options.header_bytes().unwrap(),
            b"NATS/1.0\r\nA: 1\r\nNats-Msg-Id: x\r\nNats-Expected-Last-Sequence: 4\r\n\r\n"
        );
        assert!(PublishOptions::msg_id("a\nb").header_bytes().is_err());
    }

    #[test]
    fn acknowledgements() {
        assert_eq!(parse_ack(br#"{"stream":"S","seq":3}"#).unwrap().seq, 3);
        let rejected = parse_ack(
            br#"{"error":{"code":400,"err_code":10071,"description":"wrong"},"stream":"S","seq":0}"#,
        );
        assert!(matches!(rejected, Err(PublishError::Api(error)) if error.err_code == 10071));
        assert!(matches!(parse_ack(b"{}"), Err(PublishError::Answer(_))));
        assert!(matches!(parse_ack(b"hi"), Err(PublishError::Answer(_))));
    }
}
