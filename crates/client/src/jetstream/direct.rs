//! Direct gets: reads single messages or batches from any replica, not only the leader. Requires `allow_direct`, or
//! `mirror_direct` on a mirror.

use std::time::Duration;

use natterjack_jsapi::headers::{
    LAST_SEQUENCE, NUM_PENDING, SEQUENCE, STREAM, SUBJECT, TIME_STAMP, UP_TO_SEQUENCE,
};
use natterjack_jsapi::request::MsgGet;
use natterjack_jsapi::stream::StreamConfig;
use natterjack_jsapi::{ApiError, GoTime, json};
use tokio::time::timeout;

use super::JetStream;
use super::api::validate_name;
use super::context::StoredMessage;
use super::error::{CallError, GetMessageError};
use crate::error::RequestError;
use crate::headers::HeaderBlock;
use crate::message::Message;
use crate::subscription::Subscription;

/// Headers that the server adds to direct get replies.
const SERVER_HEADERS: [&str; 7] = [
    STREAM,
    SUBJECT,
    SEQUENCE,
    TIME_STAMP,
    NUM_PENDING,
    LAST_SEQUENCE,
    UP_TO_SEQUENCE,
];
/// Buffer size for a batch request without a message limit.
const DEFAULT_BATCH_CAPACITY: usize = 1024;

/// The replies to a batched direct get. Dropping it discards the remaining messages.
#[derive(Debug)]
pub struct DirectBatch {
    subscription: Subscription,
    timeout: Duration,
    pending: Option<u64>,
    up_to_seq: Option<u64>,
    ended: bool,
}

/// Which server a bucket asks for single messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadFrom {
    Leader,
    AnyReplica,
    /// For a stream that has not been looked up.
    LeaderIfPermitted,
}

impl ReadFrom {
    pub(super) const fn of(config: &StreamConfig) -> Self {
        if config.allow_direct {
            Self::AnyReplica
        } else {
            Self::Leader
        }
    }

    /// Whether `error` says that there is no such message. A stream that is missing too is an error only if no lookup
    /// could have reported that.
    pub(super) fn is_absent(self, error: &GetMessageError) -> bool {
        error.api().is_some_and(|error| match self {
            Self::Leader | Self::AnyReplica => error.code == 404,
            Self::LeaderIfPermitted => error.err_code == natterjack_jsapi::errors::NO_MESSAGE_FOUND.err_code,
        })
    }
}

impl JetStream {
    /// Gets a stored message from the leader, whose answer is never stale. Uses a direct get instead if the account does not
    /// import that call, or an [`Interceptor`](super::Interceptor) reports that the user may not make it.
    ///
    /// # Errors
    /// [`GetMessageError`]; that of the leader's call if the stream serves no direct gets.
    pub async fn get_message_or_direct(
        &self,
        stream: &str,
        which: &MsgGet,
    ) -> Result<StoredMessage, GetMessageError> {
        let refusal = match self.get_message(stream, which).await {
            Err(GetMessageError::Request(
                error @ (RequestError::NoResponders | RequestError::Forbidden(_)),
            )) => error,
            other => return other,
        };
        match self.get_from_replica(stream, which).await {
            Err(GetMessageError::Request(error)) if !matches!(error, RequestError::Forbidden(_)) => {
                Err(refusal.into())
            }
            other => other,
        }
    }

    pub(super) async fn read(
        &self,
        from: ReadFrom,
        stream: &str,
        which: &MsgGet,
    ) -> Result<StoredMessage, GetMessageError> {
        match from {
            ReadFrom::Leader => self.get_message(stream, which).await,
            ReadFrom::AnyReplica => self.get_from_replica(stream, which).await,
            ReadFrom::LeaderIfPermitted => self.get_message_or_direct(stream, which).await,
        }
    }

    async fn get_from_replica(&self, stream: &str, which: &MsgGet) -> Result<StoredMessage, GetMessageError> {
        match which.last_by_subj.as_str() {
            "" => self.direct_get(stream, which).await,
            subject => self.direct_get_last(stream, subject).await,
        }
    }

    /// Gets a stored message from any replica. A lagging replica may not have the newest messages.
    ///
    /// # Errors
    /// [`GetMessageError`].
    pub async fn direct_get(&self, stream: &str, which: &MsgGet) -> Result<StoredMessage, GetMessageError> {
        let call = format!("DIRECT.GET.{}", validate_name(stream)?);
        Ok(self.direct(&call, &json::to_vec(which)).await?)
    }

    /// Gets the last message on a subject from any replica.
    ///
    /// # Errors
    /// [`GetMessageError`].
    pub async fn direct_get_last(
        &self,
        stream: &str,
        subject: &str,
    ) -> Result<StoredMessage, GetMessageError> {
        // The subject is part of the request subject, so that permissions can restrict it.
        let call = format!("DIRECT.GET.{}.{subject}", validate_name(stream)?);
        Ok(self.direct(&call, b"").await?)
    }

    async fn direct(&self, call: &str, body: &[u8]) -> Result<StoredMessage, CallError> {
        let response = self.exchange(call, body).await?;
        match response.status() {
            None => to_stored_message(&response),
            Some((code, text)) => Err(status_error(code, &text)),
        }
    }

    /// Gets several messages from any replica: the next `batch` on a subject, or with `multi_last` the last message on
    /// each of several subjects.
    ///
    /// # Errors
    /// [`GetMessageError`].
    pub async fn direct_get_batch(
        &self,
        stream: &str,
        which: &MsgGet,
    ) -> Result<DirectBatch, GetMessageError> {
        let subject = format!("{}DIRECT.GET.{}", self.prefix, validate_name(stream)?);
        let max = usize::try_from(which.batch).ok().filter(|max| *max > 0);
        let capacity = max.unwrap_or(DEFAULT_BATCH_CAPACITY).saturating_add(1);
        let inbox = self.client.new_inbox();
        let capacity = capacity.min(tokio::sync::Semaphore::MAX_PERMITS);
        let invalid_response = |error: String| CallError::Answer(error);
        let subscription = self
            .client
            .subscribe_bounded(&inbox, None, capacity)
            .map_err(|error| invalid_response(error.to_string()))?;
        self.client
            .publish_request(&subject, &inbox, json::to_vec(which))
            .await
            .map_err(|error| CallError::Request(error.into()))?;
        Ok(DirectBatch {
            subscription,
            timeout: self.timeout,
            pending: None,
            up_to_seq: None,
            ended: false,
        })
    }
}

impl DirectBatch {
    /// Returns the next message, or `None` at the end of the batch or after an error.
    pub async fn next(&mut self) -> Option<Result<StoredMessage, GetMessageError>> {
        if self.ended {
            return None;
        }
        let found = self.receive().await;
        self.ended = !matches!(found, Some(Ok(_)));
        found.map(|found| found.map_err(Into::into))
    }

    async fn receive(&mut self) -> Option<Result<StoredMessage, CallError>> {
        let Ok(next) = timeout(self.timeout, self.subscription.next()).await else {
            return Some(Err(CallError::Request(RequestError::Timeout(self.timeout))));
        };
        let Some(message) = next else {
            return Some(Err(CallError::Request(RequestError::Disconnected)));
        };
        if self.subscription.dropped() > 0 {
            return Some(Err(CallError::Answer(
                "messages of the batch were dropped".into(),
            )));
        }
        let number = |name| message.header(name).and_then(|text| text.parse().ok());
        match message.status() {
            None => Some(to_stored_message(&message)),
            Some((204, _)) => {
                self.pending = number(NUM_PENDING);
                self.up_to_seq = number(UP_TO_SEQUENCE);
                None
            }
            Some((503, _)) => Some(Err(CallError::Request(RequestError::NoResponders))),
            Some((code, text)) => Some(Err(status_error(code, &text))),
        }
    }

    /// The number of matching messages after this batch. Available once the batch has ended.
    #[must_use]
    pub const fn pending(&self) -> Option<u64> {
        self.pending
    }

    /// For `multi_last`: the stream sequence at which the results were taken. Available once the batch has ended.
    #[must_use]
    pub const fn up_to_seq(&self) -> Option<u64> {
        self.up_to_seq
    }

    /// Collects the remaining messages.
    ///
    /// # Errors
    /// [`GetMessageError`]; messages received before the error are discarded.
    pub async fn collect(mut self) -> Result<Vec<StoredMessage>, GetMessageError> {
        let mut messages = Vec::new();
        while let Some(message) = self.next().await {
            messages.push(message?);
        }
        Ok(messages)
    }
}

/// Converts an error status to the equivalent API error.
fn status_error(code: u16, text: &str) -> CallError {
    let description = text.to_owned().into();
    match code {
        404 => CallError::Api(ApiError {
            code,
            err_code: natterjack_jsapi::errors::NO_MESSAGE_FOUND.err_code,
            description,
        }),
        500 if text == "Tier Unavailable" => CallError::Api(ApiError {
            description,
            ..natterjack_jsapi::errors::CLUSTER_NOT_AVAIL
        }),
        503 => CallError::Request(RequestError::NoResponders),
        _ => CallError::Api(ApiError {
            code,
            err_code: 0,
            description,
        }),
    }
}

/// Converts a direct get reply to a stored message, removing the headers that the server added.
fn to_stored_message(message: &Message) -> Result<StoredMessage, CallError> {
    let mut fields: Vec<(&[u8], &[u8])> = message.headers().iter().collect();
    // The server appends its headers, so earlier ones of the same name belong to the message.
    let added = SERVER_HEADERS.map(|name| {
        let at = fields.iter().rposition(|(other, _)| *other == name.as_bytes());
        (name, at.map(|at| String::from_utf8_lossy(fields.remove(at).1)))
    });
    let field = |name: &str| {
        let value = added
            .iter()
            .find(|(other, _)| *other == name)
            .and_then(|(_, value)| value.as_deref());
        value.ok_or_else(|| CallError::Answer(format!("no {name} header")))
    };
    let mut kept = HeaderBlock::new();
    for (name, value) in fields {
        kept.push_received(name, value);
    }
    Ok(StoredMessage {
        subject: field(SUBJECT)?.to_owned(),
        seq: field(SEQUENCE)?
            .parse()
            .map_err(|_| CallError::Answer("invalid sequence header".into()))?,
        time: GoTime::parse(field(TIME_STAMP)?).map_err(CallError::Answer)?,
        payload: message.payload().clone(),
        headers: kept.to_bytes(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_headers_are_removed() {
        let read = |fields: &str| {
            let block = format!(
                "NATS/1.0\r\n{fields}Nats-Stream: S\r\nNats-Subject: a\r\nNats-Sequence: 7\r\nNats-Time-Stamp: 1970-01-01T00:00:01Z\r\n\r\n"
            );
            let (head, all) = (block.len(), block.len() + 2);
            to_stored_message(&Message::parsed(
                format!("HMSG i 1 {head} {all}\r\n{block}hi\r\n").as_bytes(),
            ))
            .unwrap()
        };
        let plain = read("");
        assert_eq!(
            (plain.subject.as_str(), plain.seq, &plain.payload[..]),
            ("a", 7, &b"hi"[..])
        );
        assert!(plain.headers.is_empty());
        assert_eq!(read("A: 1\r\n").headers, b"NATS/1.0\r\nA: 1\r\n\r\n");
        // A message that a stream has republished has such headers of its own.
        let republished = read("Nats-Subject: b\r\nNats-Sequence: 2\r\n");
        assert_eq!((republished.subject.as_str(), republished.seq), ("a", 7));
        assert_eq!(republished.headers().get(SUBJECT), Some(&b"b"[..]));
    }
}
