//! Order per key, dead letters and delayed retries. These consumer settings are Natterjack's own: nats-server stores
//! them as metadata, and ignores them.

use natterjack_jsapi::GoTime;
use natterjack_jsapi::consumer::ConsumerConfig;
use natterjack_jsapi::extensions::{DEAD_LETTER, MAX_DELAYED, ORDER_BY, dead_letter as names};
use natterjack_jsapi::extensions::{DEAD_LETTER_EXPIRED, OFF, ON_DEAD_LETTER, ON_DISCONNECT};
use natterjack_proto::Headers;

pub use natterjack_jsapi::extensions::dead_letter::original_headers;
pub use natterjack_jsapi::extensions::{ConsumerSettings, OnDeadLetter, OnDisconnect, OrderBy};

mod sealed {
    #[expect(unnameable_types, reason = "seals the trait")]
    pub trait Sealed {}
    impl Sealed for super::ConsumerConfig {}
}

/// Sets and reads the settings of a [`ConsumerConfig`]. Each needs explicit acks, and `None` turns it off, also if a
/// policy sets it. An update keeps those that the configuration does not mention. The server validates them.
pub trait ConsumerConfigExt: sealed::Sealed + Sized {
    /// Delivers the messages of a key one at a time, in stream order.
    #[must_use]
    fn order_by(self, key: Option<OrderBy>) -> Self;

    /// Moves messages that are terminated or exhaust `max_deliver` to `subject`, which a stream must capture.
    #[must_use]
    fn dead_letter(self, subject: Option<&str>) -> Self;

    /// Lets `count` messages wait for a delayed retry without counting against `max_ack_pending`.
    #[must_use]
    fn max_delayed(self, count: Option<u32>) -> Self;

    /// Whether a dead letter blocks its key until it is redriven or skipped.
    #[must_use]
    fn on_dead_letter(self, choice: Option<OnDeadLetter>) -> Self;

    /// Whether the deliveries of a closed connection are repeated at once.
    #[must_use]
    fn on_disconnect(self, choice: Option<OnDisconnect>) -> Self;

    /// Whether messages that expire unprocessed become dead letters. They do unless this is called with `None` or `false`.
    #[must_use]
    fn dead_letter_expired(self, is_on: Option<bool>) -> Self;

    /// The valid settings. In a configuration from the server, they include those of its policies.
    #[must_use]
    fn settings(&self) -> ConsumerSettings;
}

fn with_metadata(mut config: ConsumerConfig, key: &str, value: Option<impl ToString>) -> ConsumerConfig {
    let value = value.map_or_else(|| OFF.to_owned(), |value| value.to_string());
    config.metadata.insert(key.to_owned(), value);
    config
}

impl ConsumerConfigExt for ConsumerConfig {
    fn order_by(self, key: Option<OrderBy>) -> Self {
        with_metadata(self, ORDER_BY, key)
    }

    fn dead_letter(self, subject: Option<&str>) -> Self {
        with_metadata(self, DEAD_LETTER, subject)
    }

    fn max_delayed(self, count: Option<u32>) -> Self {
        with_metadata(self, MAX_DELAYED, count)
    }

    fn on_dead_letter(self, choice: Option<OnDeadLetter>) -> Self {
        with_metadata(self, ON_DEAD_LETTER, choice)
    }

    fn on_disconnect(self, choice: Option<OnDisconnect>) -> Self {
        with_metadata(self, ON_DISCONNECT, choice)
    }

    fn dead_letter_expired(self, is_on: Option<bool>) -> Self {
        with_metadata(self, DEAD_LETTER_EXPIRED, is_on)
    }

    fn settings(&self) -> ConsumerSettings {
        ConsumerSettings::effective(self)
    }
}

/// Why a message became a dead letter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum DeadLetterReason {
    /// It exhausted `max_deliver`.
    MaxDeliver,
    /// A worker terminated it.
    Terminated,
    /// A reason that this version does not know.
    Other,
    /// It expired unprocessed.
    Expired,
}

/// What the headers of a dead letter say about the original message.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeadLetter {
    /// The original's stream.
    pub stream: String,
    /// The consumer that gave up.
    pub consumer: String,
    /// The original's stream sequence.
    pub seq: u64,
    /// The original's subject, as its stream has stored it.
    pub subject: String,
    /// When the original was stored.
    pub time: GoTime,
    /// How often the original was delivered.
    pub deliveries: u64,
    /// Why the consumer gave up.
    pub reason: DeadLetterReason,
    /// The text that the worker sent with its term, if any.
    pub detail: Option<String>,
    /// 1, or one more than in the original if that was a dead letter too.
    pub hops: u64,
}

impl DeadLetter {
    /// Reads the headers of a message. Returns `None` if they are not those of a dead letter.
    #[must_use]
    pub fn from_headers(headers: Headers<'_>) -> Option<Self> {
        let text = |name: &str| Some(String::from_utf8_lossy(headers.get(name)?).into_owned());
        let number = |name: &str| text(name)?.parse::<u64>().ok();
        Some(Self {
            stream: text(names::STREAM)?,
            consumer: text(names::CONSUMER)?,
            seq: number(names::SEQUENCE)?,
            subject: text(names::SUBJECT)?,
            time: GoTime::parse(&text(names::TIME_STAMP)?).ok()?,
            deliveries: number(names::DELIVERIES)?,
            reason: match text(names::REASON)?.as_str() {
                names::REASON_MAX_DELIVER => DeadLetterReason::MaxDeliver,
                names::REASON_TERMINATED => DeadLetterReason::Terminated,
                names::REASON_EXPIRED => DeadLetterReason::Expired,
                _ => DeadLetterReason::Other,
            },
            detail: text(names::DETAIL),
            hops: number(names::HOPS)?,
        })
    }
}
