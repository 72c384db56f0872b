//! Publishing into streams: acknowledged one by one, or many in flight up to a bound. Repeats only what nobody took: whether
//! a message that may be stored can be sent again depends on its id, which only the publisher knows.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use natterjack_jsapi::headers as names;
use natterjack_jsapi::json;
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::api::api_error;
use super::error::PublishError;
use super::{JetStream, PubAck};
use crate::event::Event;
use crate::headers::{HeaderBlock, HeaderError};
use crate::publish::outgoing;
use crate::reply::PendingReply;

/// A publisher's conditions for the stream.
#[derive(Debug, Clone, Default)]
pub struct PublishOptions {
    /// Id by which the stream knows the message again.
    pub msg_id: Option<String>,
    /// Name the stream must have.
    pub expected_stream: Option<String>,
    /// Last sequence the stream must have.
    pub expected_last_seq: Option<u64>,
    /// Last sequence the subject must have.
    pub expected_last_subject_seq: Option<u64>,
    /// Id the last message must have.
    pub expected_last_msg_id: Option<String>,
    /// Further headers.
    pub headers: HeaderBlock,
}

impl PublishOptions {
    /// With a message id.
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

/// An acknowledgement that is outstanding. When it is dropped, the client still waits for it, and reports a message that is not
/// stored as [`Event::PublishFailed`].
#[derive(Debug)]
pub struct PendingAck {
    /// Gone once somebody waits for it.
    reply: Option<PendingReply>,
    timeout: Duration,
}

impl Drop for PendingAck {
    fn drop(&mut self) {
        let (Some(reply), Ok(runtime)) = (self.reply.take(), Handle::try_current()) else {
            return;
        };
        let (client, longest) = (reply.client.clone(), self.timeout);
        drop(runtime.spawn(async move {
            if let Err(error) = answer(reply, longest).await {
                let reason = error.to_string();
                client.shared().report(Event::PublishFailed { reason });
            }
        }));
    }
}

async fn answer(reply: PendingReply, longest: Duration) -> Result<PubAck, PublishError> {
    read(reply.wait(longest).await?.payload())
}

impl PendingAck {
    /// Waits for it.
    ///
    /// # Errors
    /// [`PublishError`].
    pub async fn wait(mut self) -> Result<PubAck, PublishError> {
        match self.reply.take() {
            Some(reply) => answer(reply, self.timeout).await,
            None => Err(PublishError::Disconnected),
        }
    }

    /// Waits until the stream has taken a part of a batch, which it answers with nothing or an error.
    pub(super) async fn accepted(mut self) -> Result<(), PublishError> {
        let Some(reply) = self.reply.take() else {
            return Err(PublishError::Disconnected);
        };
        let answer = reply.wait(self.timeout).await?;
        match answer.payload().is_empty() {
            true => Ok(()),
            false => read(answer.payload()).map(drop),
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

pub(super) fn read(body: &[u8]) -> Result<PubAck, PublishError> {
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

    /// Publishes with conditions or headers and waits for the stream's acknowledgement. While no stream takes the message,
    /// e.g. because it has no leader for the moment, it is sent again as
    /// [`with_publish_retries`](Self::with_publish_retries) says.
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
        let mut left = self.retries.0;
        loop {
            let pending = self
                .publish_bytes(subject.as_ref(), payload.as_ref(), &headers)
                .await?;
            match pending.wait().await {
                Err(PublishError::NoStream) if left > 0 => {
                    left -= 1;
                    drop(timeout(self.retries.1, std::future::pending::<()>()).await);
                }
                other => return other,
            }
        }
    }

    /// Publishes without waiting for the acknowledgement, unless too many are outstanding already. Never sends again.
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
        let Ok(Ok(permit)) = timeout(self.timeout, Arc::clone(&self.in_flight).acquire_owned()).await else {
            return Err(PublishError::TooManyInFlight);
        };
        let message = outgoing(subject, None, headers, payload);
        let reply = self.client.ask(message, Some(permit)).await?;
        Ok(PendingAck {
            reply: Some(reply),
            timeout: self.timeout,
        })
    }

    /// Waits until no acknowledgement is outstanding. Await a [`PendingAck`] for its result; a failure that nobody awaits
    /// is reported as an event.
    pub async fn wait_for_acks(&self) {
        let all = u32::try_from(self.most_in_flight).unwrap_or(u32::MAX);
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
        assert_eq!(read(br#"{"stream":"S","seq":3}"#).unwrap().seq, 3);
        let refused =
            read(br#"{"error":{"code":400,"err_code":10071,"description":"wrong"},"stream":"S","seq":0}"#);
        assert!(matches!(refused, Err(PublishError::Api(error)) if error.err_code == 10071));
        assert!(matches!(read(b"{}"), Err(PublishError::Answer(_))));
        assert!(matches!(read(b"hi"), Err(PublishError::Answer(_))));
    }
}
