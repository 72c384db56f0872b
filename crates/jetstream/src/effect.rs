//! Everything that streams and consumers ask of their surroundings, as one trait that the caller implements.
//!
//! The driver carries out calls in order. Streams never use a socket, a clock or a subscription table: they learn what they
//! need from return values.

use natterjack_jsapi::ApiError;
use natterjack_jsapi::stream::Storage;
use natterjack_store::Message;

use crate::consumer::WaitingPulls;

/// Result of handing a message to a subject.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Handed {
    /// At least one subscriber took it.
    Taken {
        /// Bytes queued for the subscriber, as counted against a pull request's `max_bytes` and flow control.
        bytes: usize,
    },
    /// The subject has no interest.
    NoInterest,
}

/// A delivery of a stored message.
#[derive(Debug, Clone, Copy)]
pub struct Delivery<'a> {
    /// Destination: the push consumer's deliver subject or the pull request's reply subject.
    pub to: &'a [u8],
    /// Deliver group of a push consumer: one member of that queue group gets it.
    pub group: Option<&'a [u8]>,
    /// The stored message; its own subject is what the subscriber sees.
    pub message: &'a Message,
    /// The ack subject, shown as the reply.
    pub reply: &'a [u8],
    /// Header lines (`Key: value\r\n`…) added after the stored ones, e.g. `Nats-Pin-Id`. Empty for none.
    pub extra_headers: &'a [u8],
    /// Send no payload (`headers_only`); `extra_headers` then carries `Nats-Msg-Size`.
    pub headers_only: bool,
}

/// Measurements of messages that became durable together, as times of [`Now::mono_ns`](crate::Now::mono_ns).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stored {
    /// Number of acks sent.
    pub told: u64,
    /// When the first message was received; 0 if that is not measured.
    pub received_ns: u64,
    /// When they were proposed to the log.
    pub proposed_ns: u64,
}

/// Carries out the decisions of streams and consumers. Implemented by the server's stream task and by test recorders.
pub trait Effects {
    /// Hands a stored message to a subscriber.
    fn deliver(&mut self, delivery: &Delivery<'_>) -> Handed;

    /// Whether the receivers on `to` can take another delivery; a stream among them may be waiting for its disk.
    fn has_room(&self, _to: &[u8]) -> bool {
        true
    }

    /// Sends a message made by the server: pub acks (`headers` empty), statuses (`payload` empty), replies to acks,
    /// republished messages, API answers sent late. `reply` is the reply subject shown to the receiver, if any.
    fn send(&mut self, to: &[u8], reply: Option<&[u8]>, headers: &[u8], payload: &[u8]) -> Handed;

    /// Whether `subject` has interest, in the queue group `group` if given.
    fn has_interest(&self, subject: &[u8], group: Option<&[u8]>) -> bool;

    /// Whether an advisory on `subject` has interest; asked before its JSON is made.
    fn wants_advisory(&self, subject: &[u8]) -> bool;

    /// Publishes an advisory or metric body on `subject` in the stream's account.
    fn advisory(&mut self, subject: &[u8], json: &[u8]);

    /// Whether the system account has interest in an advisory on `subject`.
    fn wants_system_advisory(&self, _subject: &[u8]) -> bool {
        false
    }

    /// Publishes an advisory in the system account.
    fn system_advisory(&mut self, _subject: &[u8], _json: &[u8]) {}

    /// Reports a message refused for lack of space by a stream in `storage`, for the log.
    fn out_of_room(&mut self, _error: &ApiError, _storage: Storage) {}

    /// Takes the requests that waited at a consumer which this server stops serving, to pass them to its successor.
    /// Returns them if they are to end with a status instead.
    fn hand_over_pulls(&mut self, _consumer: u32, pulls: WaitingPulls) -> Option<WaitingPulls> {
        Some(pulls)
    }

    /// Flushes everything sent so far, because the next step takes long.
    fn flush(&mut self) {}

    /// When the current message was received, see [`Stored::received_ns`].
    fn received_ns(&self) -> u64 {
        0
    }

    /// Reports durable and acknowledged messages, for measurements.
    fn stored(&mut self, _stored: &Stored) {}

    /// Reports the first delivery of a message with this time stamp, for measurements.
    fn sent_first(&mut self, _ts_ns: i64) {}

    /// A fresh random number: inbox suffixes, pin ids, jitter. The leader writes what it chose into the entry.
    fn random(&mut self) -> u64;
}

/// Does nothing, for replays.
#[derive(Debug, Clone, Copy, Default)]
pub struct Silent;

impl Effects for Silent {
    fn deliver(&mut self, _delivery: &Delivery<'_>) -> Handed {
        Handed::NoInterest
    }

    fn send(&mut self, _to: &[u8], _reply: Option<&[u8]>, _headers: &[u8], _payload: &[u8]) -> Handed {
        Handed::NoInterest
    }

    fn has_interest(&self, _subject: &[u8], _group: Option<&[u8]>) -> bool {
        false
    }

    fn wants_advisory(&self, _subject: &[u8]) -> bool {
        false
    }

    fn advisory(&mut self, _subject: &[u8], _json: &[u8]) {}

    fn random(&mut self) -> u64 {
        0
    }
}
