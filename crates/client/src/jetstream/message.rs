//! Messages for streams under construction: payload, headers, and all that a stream can be asked to do with one.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use natterjack_jsapi::headers as names;

use super::error::PublishError;
use super::publish::PendingAck;
use super::{JetStream, timestamp};
use crate::headers::{HeaderBlock, HeaderError};

/// A message for a stream. [`JetStream::send_publish`] refuses one that cannot be sent.
#[derive(Debug, Clone, Default)]
pub struct PublishMessage {
    payload: Bytes,
    headers: HeaderBlock,
    refused: Option<HeaderError>,
}

/// A time to live as its header says it: whole seconds, one at least.
pub(super) fn ttl_text(ttl: Duration) -> String {
    format!("{}s", ttl.as_secs().max(1))
}

impl PublishMessage {
    /// An empty message.
    #[must_use]
    pub fn build() -> Self {
        Self::default()
    }

    /// Its payload.
    #[must_use]
    pub fn payload(mut self, payload: impl Into<Bytes>) -> Self {
        self.payload = payload.into();
        self
    }

    /// Its headers, in place of all set before.
    #[must_use]
    pub fn headers(mut self, headers: HeaderBlock) -> Self {
        self.headers = headers;
        self
    }

    /// One header more.
    #[must_use]
    pub fn header(mut self, name: impl AsRef<str>, value: impl AsRef<str>) -> Self {
        if let Err(error) = self.headers.push(name.as_ref(), value.as_ref()) {
            self.refused.get_or_insert(error);
        }
        self
    }

    /// Id by which the stream knows the message again, so that it is stored once however often it is sent.
    #[must_use]
    pub fn message_id(self, id: impl AsRef<str>) -> Self {
        self.header(names::MSG_ID, id)
    }

    /// Name the stream must have.
    #[must_use]
    pub fn expected_stream(self, stream: impl AsRef<str>) -> Self {
        self.header(names::EXPECTED_STREAM, stream)
    }

    /// Id the last message must have.
    #[must_use]
    pub fn expected_last_message_id(self, id: impl AsRef<str>) -> Self {
        self.header(names::EXPECTED_LAST_MSG_ID, id)
    }

    /// Last sequence the stream must have.
    #[must_use]
    pub fn expected_last_sequence(self, seq: u64) -> Self {
        self.header(names::EXPECTED_LAST_SEQ, seq.to_string())
    }

    /// Last sequence the subject must have.
    #[must_use]
    pub fn expected_last_subject_sequence(self, seq: u64) -> Self {
        self.header(names::EXPECTED_LAST_SUBJECT_SEQ, seq.to_string())
    }

    /// How long the stream keeps it; the stream must have `allow_msg_ttl`. Counted in whole seconds.
    #[must_use]
    pub fn ttl(self, ttl: Duration) -> Self {
        self.header(names::TTL, ttl_text(ttl))
    }

    /// Removes all older messages of its subject; the stream must have `allow_rollup_hdrs`.
    #[must_use]
    pub fn rollup_subject(self) -> Self {
        self.header(names::ROLLUP, "sub")
    }

    /// Removes all older messages of the stream.
    #[must_use]
    pub fn rollup_all(self) -> Self {
        self.header(names::ROLLUP, "all")
    }

    /// Adds to the counter its subject is; the stream must have `allow_msg_counter`.
    #[must_use]
    pub fn increment(self, by: i64) -> Self {
        self.header(names::INCREMENT, format!("{by:+}"))
    }

    /// Lets the stream publish it on `target` at a point in time; the stream must have `allow_msg_schedules`.
    #[must_use]
    pub fn schedule_at(self, time: SystemTime, target: impl AsRef<str>) -> Self {
        self.schedule(format!("@at {}", timestamp(time)), target)
    }

    /// Lets the stream publish it on `target` again and again.
    #[must_use]
    pub fn schedule_every(self, interval: Duration, target: impl AsRef<str>) -> Self {
        self.schedule(format!("@every {}", super::nanos(interval)), target)
    }

    /// Lets the stream publish it on `target` as a schedule says: `@at …`, `@every …`, `@daily`, or the six fields of cron.
    #[must_use]
    pub fn schedule(self, schedule: impl AsRef<str>, target: impl AsRef<str>) -> Self {
        self.header(names::SCHEDULE, schedule)
            .header(names::SCHEDULE_TARGET, target)
    }

    /// Time zone of a schedule in the fields of cron, e.g. `Europe/Vienna`.
    #[must_use]
    pub fn schedule_time_zone(self, zone: impl AsRef<str>) -> Self {
        self.header(names::SCHEDULE_TIME_ZONE, zone)
    }

    /// Time to live of the messages that the schedule publishes.
    #[must_use]
    pub fn schedule_ttl(self, ttl: Duration) -> Self {
        self.header(names::SCHEDULE_TTL, ttl_text(ttl))
    }

    /// Payload, and the headers as they go over the wire.
    pub(super) fn into_parts(self) -> Result<(Bytes, HeaderBlock), HeaderError> {
        match self.refused {
            Some(error) => Err(error),
            None => Ok((self.payload, self.headers)),
        }
    }
}

impl JetStream {
    /// Publishes a message without waiting for the acknowledgement, unless too many are outstanding already. Await what it
    /// returns to know that the message is stored.
    ///
    /// # Errors
    /// [`PublishError`].
    pub async fn send_publish(
        &self,
        subject: impl AsRef<str>,
        message: PublishMessage,
    ) -> Result<PendingAck, PublishError> {
        let (payload, headers) = message.into_parts()?;
        self.publish_bytes(subject.as_ref(), &payload, &headers.to_bytes())
            .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn publish_options_become_headers() {
        let message = PublishMessage::build()
            .message_id("x")
            .increment(-2)
            .ttl(Duration::from_millis(1500))
            .schedule_every(Duration::from_secs(90), "a.b");
        let (_, headers) = message.into_parts().unwrap();
        let text = String::from_utf8(headers.to_bytes()).unwrap();
        assert_eq!(
            text,
            "NATS/1.0\r\nNats-Msg-Id: x\r\nNats-Incr: -2\r\nNats-TTL: 1s\r\nNats-Schedule: @every 1m30s\r\nNats-Schedule-Target: a.b\r\n\r\n"
        );
        assert!(PublishMessage::build().message_id("a\nb").into_parts().is_err());
    }
}
