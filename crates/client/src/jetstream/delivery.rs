//! Messages delivered by a consumer, and their acknowledgements. Each is acknowledged at most once, and never
//! automatically.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use natterjack_jsapi::ack::AckSubject;
use natterjack_jsapi::json::write::ObjectWriter;
use natterjack_proto::Headers;

use super::{error::AckError, nanos};
use crate::client::Client;
use crate::message::Message;
use crate::publish::outgoing;

/// The metadata in the ack subject of a delivery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeliveryInfo {
    /// Stream name.
    pub stream: String,
    /// Consumer name.
    pub consumer: String,
    /// Delivery count of the message, including this delivery.
    pub delivered: u64,
    /// Sequence in the stream.
    pub stream_seq: u64,
    /// Sequence in the consumer.
    pub consumer_seq: u64,
    /// When the message was stored, in nanoseconds since the Unix epoch.
    pub timestamp_ns: i64,
    /// Messages still pending for the consumer after this one.
    pub pending: u64,
    /// JetStream domain.
    pub domain: Option<String>,
}

/// A message delivered by a consumer.
#[derive(Debug)]
pub struct Delivery {
    message: Message,
    client: Client,
    timeout: Duration,
    acked: AtomicBool,
}

impl Delivery {
    pub(super) const fn new(message: Message, client: Client, timeout: Duration) -> Self {
        Self {
            message,
            client,
            timeout,
            acked: AtomicBool::new(false),
        }
    }

    /// The underlying message.
    #[must_use]
    pub const fn message(&self) -> &Message {
        &self.message
    }

    /// The subject the message was published on.
    #[must_use]
    pub fn subject(&self) -> std::borrow::Cow<'_, str> {
        self.message.subject()
    }

    /// The payload.
    #[must_use]
    pub const fn payload(&self) -> &bytes::Bytes {
        self.message.payload()
    }

    /// The headers.
    #[must_use]
    pub fn headers(&self) -> Headers<'_> {
        self.message.headers()
    }

    /// Returns the message's stream and consumer metadata.
    ///
    /// # Errors
    /// [`AckError::NotADelivery`] if the reply subject is not an ack subject.
    pub fn info(&self) -> Result<DeliveryInfo, AckError> {
        let reply = self.message.reply_bytes().ok_or(AckError::NotADelivery)?;
        let ack = AckSubject::parse(reply).ok_or(AckError::NotADelivery)?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Ok(DeliveryInfo {
            stream: text(ack.stream),
            consumer: text(ack.consumer),
            delivered: ack.delivered,
            stream_seq: ack.stream_seq,
            consumer_seq: ack.consumer_seq,
            timestamp_ns: ack.timestamp_ns,
            pending: ack.pending,
            domain: ack.domain.map(text),
        })
    }

    /// Acknowledges the message.
    ///
    /// # Errors
    /// [`AckError`].
    pub async fn ack(&self) -> Result<(), AckError> {
        self.send_ack(b"+ACK").await
    }

    /// Acknowledges the message and waits for the server's confirmation.
    ///
    /// # Errors
    /// [`AckError`]; the call can be retried after a failure.
    pub async fn ack_sync(&self) -> Result<(), AckError> {
        let reply = self.claim_ack()?;
        let sent = self
            .client
            .start_request(outgoing(&reply, None, &[], b"+ACK"), None)
            .await;
        let confirmed = match sent {
            Ok(pending) => pending.wait(self.timeout).await.map_err(AckError::from),
            Err(error) => Err(error.into()),
        };
        if confirmed.is_err() {
            self.acked.store(false, Ordering::Release);
        }
        confirmed.map(drop)
    }

    /// The same as [`ack_sync`](Self::ack_sync).
    ///
    /// # Errors
    /// [`AckError`].
    pub async fn double_ack(&self) -> Result<(), AckError> {
        self.ack_sync().await
    }

    /// Negatively acknowledges the message, so that it is redelivered immediately or after `delay`.
    ///
    /// # Errors
    /// [`AckError`].
    pub async fn nak(&self, delay: Option<Duration>) -> Result<(), AckError> {
        let mut body = b"-NAK".to_vec();
        if let Some(delay) = delay {
            body.push(b' ');
            let mut object = ObjectWriter::new(&mut body);
            object.field("delay", &nanos(delay));
            object.end();
        }
        self.send_ack(&body).await
    }

    /// Stops redelivery of the message without marking it as processed. `reason` appears in the advisory.
    ///
    /// # Errors
    /// [`AckError`].
    pub async fn term(&self, reason: Option<&str>) -> Result<(), AckError> {
        match reason {
            Some(reason) => self.send_ack(format!("+TERM {reason}").as_bytes()).await,
            None => self.send_ack(b"+TERM").await,
        }
    }

    /// Reports that the message is still being processed, which resets its ack wait. Can be called repeatedly.
    ///
    /// # Errors
    /// [`AckError`].
    pub async fn in_progress(&self) -> Result<(), AckError> {
        let reply = self.message.reply().ok_or(AckError::NotADelivery)?;
        if self.acked.load(Ordering::Acquire) {
            return Err(AckError::Answered);
        }
        Ok(self.client.publish(&reply, b"+WPI").await?)
    }

    async fn send_ack(&self, body: &[u8]) -> Result<(), AckError> {
        let reply = self.claim_ack()?;
        let sent = self.client.publish(&reply, body).await;
        if sent.is_err() {
            self.acked.store(false, Ordering::Release);
        }
        Ok(sent?)
    }

    /// Marks the message as acknowledged and returns its ack subject. Fails if it was already marked.
    fn claim_ack(&self) -> Result<std::borrow::Cow<'_, str>, AckError> {
        let reply = self.message.reply().ok_or(AckError::NotADelivery)?;
        if self.acked.swap(true, Ordering::AcqRel) {
            return Err(AckError::Answered);
        }
        Ok(reply)
    }
}
