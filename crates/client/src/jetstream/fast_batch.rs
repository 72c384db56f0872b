//! Fast batches: pipelined publishing with periodic acks instead of one per message. The stream must have
//! `allow_batched`.

use natterjack_jsapi::ApiError;
use natterjack_subject::names::nuid;
use serde_json::Value;
use tokio::time::timeout;

use super::error::PublishError;
use super::message::PublishMessage;
use super::publish::parse_ack;
use super::{JetStream, PubAck};
use crate::error::SubscribeError;
use crate::publish::outgoing;
use crate::subscription::Subscription;

/// The requested number of messages per ack. The server may choose a different one.
const ACK_EVERY: u64 = 100;

/// The operation code in a batch message's reply subject.
#[derive(Debug, Clone, Copy)]
enum BatchOp {
    Start = 0,
    Append = 1,
    Commit = 2,
}

/// A response from the stream to a batch.
enum Response {
    Flow,
    Committed(PubAck),
}

/// An open fast batch. Each message is stored as it arrives; a gap ends the batch.
#[derive(Debug)]
pub struct FastBatch {
    js: JetStream,
    responses: Subscription,
    /// Prefix of the batch's reply subjects.
    prefix: String,
    sent: u64,
    acked: u64,
    ack_every: u64,
}

impl JetStream {
    /// Begins a fast batch.
    ///
    /// # Errors
    /// [`SubscribeError`].
    pub async fn fast_batch(&self) -> Result<FastBatch, SubscribeError> {
        let inbox = self.client.new_inbox();
        let responses = self.client.subscribe(format!("{inbox}.>")).await?;
        Ok(FastBatch {
            js: self.clone(),
            responses,
            prefix: format!("{inbox}.{}.{ACK_EVERY}.fail", nuid(&mut rand::random)),
            sent: 0,
            acked: 0,
            ack_every: ACK_EVERY,
        })
    }
}

impl FastBatch {
    /// Adds a message. Waits only for the first message, and when two acks are outstanding.
    ///
    /// # Errors
    /// [`PublishError`]; the batch has then ended, and its earlier messages may be stored.
    pub async fn add(
        &mut self,
        subject: impl AsRef<str>,
        message: PublishMessage,
    ) -> Result<(), PublishError> {
        let op = if self.sent == 0 {
            BatchOp::Start
        } else {
            BatchOp::Append
        };
        self.send(subject.as_ref(), message, op).await?;
        // The first response shows whether the stream allows fast batches.
        if self.sent == 1 {
            self.await_flow_ack().await?;
        }
        while self.sent - self.acked >= 2 * self.ack_every {
            self.await_flow_ack().await?;
        }
        Ok(())
    }

    /// Adds the last message and waits until all are stored. The ack contains the last sequence and the message count.
    ///
    /// # Errors
    /// [`PublishError`].
    pub async fn commit(
        mut self,
        subject: impl AsRef<str>,
        message: PublishMessage,
    ) -> Result<PubAck, PublishError> {
        self.send(subject.as_ref(), message, BatchOp::Commit).await?;
        loop {
            if let Response::Committed(ack) = self.next_response().await? {
                return Ok(ack);
            }
        }
    }

    async fn send(
        &mut self,
        subject: &str,
        message: PublishMessage,
        op: BatchOp,
    ) -> Result<(), PublishError> {
        let (payload, headers) = message.into_parts()?;
        let reply = format!("{}.{}.{}.$FI", self.prefix, self.sent + 1, op as u8);
        let headers = headers.to_bytes();
        self.js
            .client
            .send(&outgoing(subject, Some(&reply), &headers, &payload))
            .await?;
        self.sent += 1;
        Ok(())
    }

    async fn await_flow_ack(&mut self) -> Result<(), PublishError> {
        match self.next_response().await? {
            Response::Flow => Ok(()),
            Response::Committed(ack) => Err(PublishError::Answer(format!(
                "the batch ended after {} messages",
                ack.count
            ))),
        }
    }

    async fn next_response(&mut self) -> Result<Response, PublishError> {
        let max_wait = self.js.timeout;
        let message = match timeout(max_wait, self.responses.next()).await {
            Err(_) => return Err(PublishError::Timeout(max_wait)),
            Ok(None) => return Err(PublishError::Disconnected),
            Ok(Some(message)) if message.is_no_responders() => return Err(PublishError::NoStream),
            Ok(Some(message)) => message,
        };
        let json: Value = serde_json::from_slice(message.payload())
            .map_err(|error| PublishError::Answer(error.to_string()))?;
        match json["type"].as_str() {
            None => parse_ack(message.payload()).map(Response::Committed),
            Some("ack") => {
                self.acked = json["seq"].as_u64().unwrap_or(self.acked);
                self.ack_every = json["msgs"].as_u64().unwrap_or(self.ack_every).max(1);
                Ok(Response::Flow)
            }
            Some("err") => Err(PublishError::Api(api_error(&json["error"]))),
            Some(_) => Err(PublishError::Answer(format!(
                "the stream missed a message: {json}"
            ))),
        }
    }
}

fn api_error(json: &Value) -> ApiError {
    let number = |name: &str| json[name].as_u64().and_then(|n| u16::try_from(n).ok());
    ApiError {
        code: number("code").unwrap_or(0),
        err_code: number("err_code").unwrap_or(0),
        description: json["description"].as_str().unwrap_or_default().to_owned().into(),
    }
}
