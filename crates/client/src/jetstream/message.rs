//! A builder for JetStream messages: payload, headers, expectations, TTLs, rollups, counters and schedules.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use natterjack_jsapi::headers as names;

use super::error::PublishError;
use super::publish::PendingAck;
use super::{JetStream, timestamp};
use crate::headers::{HeaderBlock, HeaderError};

/// A message to publish to a stream. An invalid header is reported by [`JetStream::send_publish`].
#[derive(Debug, Clone, Default)]
pub struct PublishMessage {
    payload: Bytes,
    headers: HeaderBlock,
    header_error: Option<HeaderError>,
}

/// Formats a TTL header value: whole seconds, at least one.
pub(super) fn ttl_text(ttl: Duration) -> String {
    format!("{}s", ttl.as_secs().max(1))
}

impl PublishMessage {
    /// Creates an empty message.
    #[must_use]
    pub fn build() -> Self {
        Self::default()
    }

    /// Sets the payload.
    #[must_use]
    pub fn payload(mut self, payload: impl Into<Bytes>) -> Self {
        self.payload = payload.into();
        self
    }

    /// Replaces all headers.
    #[must_use]
    pub fn headers(mut self, headers: HeaderBlock) -> Self {
        self.headers = headers;
        self
    }

    /// Adds a header.
    #[must_use]
    pub fn header(mut self, name: impl AsRef<str>, value: impl AsRef<str>) -> Self {
        if let Err(error) = self.headers.push(name.as_ref(), value.as_ref()) {
            self.header_error.get_or_insert(error);
        }
        self
    }

    /// Sets the message ID, by which the stream detects duplicates.
    #[must_use]
    pub fn message_id(self, id: impl AsRef<str>) -> Self {
        self.header(names::MSG_ID, id)
    }

    /// Requires the stream to have this name.
    #[must_use]
    pub fn expected_stream(self, stream: impl AsRef<str>) -> Self {
        self.header(names::EXPECTED_STREAM, stream)
    }

    /// Requires the stream's last message to have this ID.
    #[must_use]
    pub fn expected_last_message_id(self, id: impl AsRef<str>) -> Self {
        self.header(names::EXPECTED_LAST_MSG_ID, id)
    }

    /// Requires the stream to have this last sequence.
    #[must_use]
    pub fn expected_last_sequence(self, seq: u64) -> Self {
        self.header(names::EXPECTED_LAST_SEQ, seq.to_string())
    }

    /// Requires the subject to have this last sequence.
    #[must_use]
    pub fn expected_last_subject_sequence(self, seq: u64) -> Self {
        self.header(names::EXPECTED_LAST_SUBJECT_SEQ, seq.to_string())
    }

    /// Sets the message's TTL, in whole seconds. The stream must have `allow_msg_ttl`.
    #[must_use]
    pub fn ttl(self, ttl: Duration) -> Self {
        self.header(names::TTL, ttl_text(ttl))
    }

    /// Replaces all earlier messages on the subject. The stream must have `allow_rollup_hdrs`.
    #[must_use]
    pub fn rollup_subject(self) -> Self {
        self.header(names::ROLLUP, "sub")
    }

    /// Replaces all earlier messages in the stream.
    #[must_use]
    pub fn rollup_all(self) -> Self {
        self.header(names::ROLLUP, "all")
    }

    /// Adds `by` to the counter on the subject. The stream must have `allow_msg_counter`.
    #[must_use]
    pub fn increment(self, by: i64) -> Self {
        self.header(names::INCREMENT, format!("{by:+}"))
    }

    /// Schedules the message for publication on `target` at `time`. The stream must have `allow_msg_schedules`.
    #[must_use]
    pub fn schedule_at(self, time: SystemTime, target: impl AsRef<str>) -> Self {
        self.schedule(format!("@at {}", timestamp(time)), target)
    }

    /// Schedules the message for publication on `target` every `interval`.
    #[must_use]
    pub fn schedule_every(self, interval: Duration, target: impl AsRef<str>) -> Self {
        self.schedule(format!("@every {}", super::nanos(interval)), target)
    }

    /// Schedules the message for publication on `target`. `schedule` is `@at …`, `@every …`, `@daily`, or a six-field
    /// cron expression.
    #[must_use]
    pub fn schedule(self, schedule: impl AsRef<str>, target: impl AsRef<str>) -> Self {
        self.header(names::SCHEDULE, schedule)
            .header(names::SCHEDULE_TARGET, target)
    }

    /// Sets the time zone of a cron schedule, e.g. `Europe/Vienna`.
    #[must_use]
    pub fn schedule_time_zone(self, zone: impl AsRef<str>) -> Self {
        self.header(names::SCHEDULE_TIME_ZONE, zone)
    }

    /// Sets the TTL of the messages that the schedule publishes.
    #[must_use]
    pub fn schedule_ttl(self, ttl: Duration) -> Self {
        self.header(names::SCHEDULE_TTL, ttl_text(ttl))
    }

    /// Returns the payload and headers, or the first header error.
    pub(super) fn into_parts(self) -> Result<(Bytes, HeaderBlock), HeaderError> {
        match self.header_error {
            Some(error) => Err(error),
            None => Ok((self.payload, self.headers)),
        }
    }
}

impl JetStream {
    /// Publishes a message without waiting for its ack, unless too many acks are outstanding. Await the returned
    /// [`PendingAck`] to confirm that the message is stored.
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
