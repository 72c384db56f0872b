//! The messages that a replica sends to clients, which are checked as they are sent.

use std::sync::Arc;

use natterjack_jetstream::consumer::WaitingPulls;
use natterjack_jetstream::effect::Level;
use natterjack_jetstream::{Delivery, Effects, SendResult, Stored};
use natterjack_jsapi::ApiError;
use natterjack_jsapi::ack::AckSubject;
use natterjack_jsapi::extensions::dead_letter::{CONSUMER, REASON};
use natterjack_jsapi::extensions::redrive::Location;
use natterjack_jsapi::stream::Storage;

use crate::checks::Checks;
use crate::checks::deliveries::Progress;
use crate::streams::OWN_GROUP;
use crate::time::random;

/// A message from a server to a client.
#[derive(Debug)]
pub(crate) struct ClientMessage {
    pub(crate) to: String,
    /// The subject in the stream, if this is a delivery.
    pub(crate) subject: String,
    /// The ack subject, if this is a delivery.
    pub(crate) reply: Option<String>,
    pub(crate) payload: String,
}

pub(super) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Collects a replica's outgoing messages.
pub(crate) struct Outbox {
    pub(super) stream: u64,
    pub(super) progress: Progress,
    pub(super) checks: Arc<Checks>,
    pub(crate) messages: Vec<ClientMessage>,
    /// Replies of the imaginary stream for dead letters, each after its consumer and sequence.
    pub(super) dead_letter_replies: Vec<(u32, u64, &'static [u8])>,
}

impl Effects for Outbox {
    fn deliver(&mut self, delivery: &Delivery<'_>) -> SendResult {
        let (reply, id) = (text(delivery.reply), text(delivery.message.payload()));
        if let Some(ack) = AckSubject::parse(reply.as_bytes()) {
            let (name, seq) = (text(ack.consumer), ack.stream_seq);
            let seen = self.checks.messages.lock().seen(self.stream, seq, &id);
            self.checks.record_for_stream(self.stream, seen);
            let delivered =
                self.checks
                    .deliveries
                    .lock()
                    .delivered(self.stream, &name, seq, self.progress_of(&name));
            self.checks.record_for_stream(self.stream, delivered);
            let is_new = self
                .checks
                .deliveries
                .lock()
                .counted(self.stream, &name, seq, ack.delivered);
            self.checks.record_for_stream(self.stream, is_new);
            let (subject, progress) = (delivery.message.subject(), self.progress_of(&name));
            let ordered =
                self.checks
                    .order
                    .lock()
                    .delivered(&self.checks, self.stream, &name, subject, seq, progress);
            self.checks.record_for_stream(self.stream, ordered);
        }
        self.messages.push(ClientMessage {
            to: text(delivery.to),
            subject: text(delivery.message.subject()),
            reply: Some(reply),
            payload: id,
        });
        SendResult::Taken {
            bytes: delivery.message.body().len(),
        }
    }

    fn send(&mut self, to: &[u8], _reply: Option<&[u8]>, headers: &[u8], payload: &[u8]) -> SendResult {
        let to = text(to);
        // Clients request ack confirmations on `acked.<consumer>.<sequence>`.
        let mut tokens = to.split('.');
        if let (Some("acked"), Some(name), Some(Ok(seq))) =
            (tokens.next(), tokens.next(), tokens.next().map(str::parse))
        {
            self.checks
                .deliveries
                .lock()
                .confirmed(self.stream, name, seq, self.progress_of(name));
            return SendResult::Taken { bytes: 0 };
        }
        let payload = if payload.is_empty() {
            text(headers)
        } else {
            text(payload)
        };
        self.messages.push(ClientMessage {
            to,
            subject: String::new(),
            reply: None,
            payload,
        });
        SendResult::Taken { bytes: 0 }
    }

    fn send_dead_letter(
        &mut self,
        _to: &[u8],
        consumer: u32,
        seq: u64,
        headers: &[u8],
        _payload: &[u8],
    ) -> SendResult {
        let headers = text(headers);
        let [name, reason] = [CONSUMER, REASON].map(|key| {
            let value = headers
                .lines()
                .find_map(|line| line.strip_prefix(key)?.strip_prefix(": "));
            value.unwrap_or_default()
        });
        let expected = self
            .checks
            .order
            .lock()
            .dead_letter(self.stream, name, seq, reason);
        self.checks.record_for_stream(self.stream, expected);
        let fate = random(100);
        if fate < 5 {
            self.dead_letter_replies.push((
                consumer,
                seq,
                br#"{"error":{"description":"full"},"stream":"D","seq":0}"#,
            ));
        } else {
            self.checks.deliveries.lock().sent(self.stream, name, seq);
            // Otherwise the pub ack is lost.
            if fate < 99 {
                self.dead_letter_replies
                    .push((consumer, seq, br#"{"stream":"D","seq":1}"#));
            }
        }
        SendResult::Taken { bytes: 0 }
    }

    fn has_interest(&self, _subject: &[u8], _group: Option<&[u8]>) -> bool {
        true
    }

    fn wants_advisory(&self, _subject: &[u8]) -> bool {
        false
    }

    fn advisory(&mut self, _subject: &[u8], _json: &[u8]) {}

    fn has_room(&self, _to: &[u8]) -> bool {
        true
    }

    fn publish(&mut self, to: &[u8], reply: Option<&[u8]>, headers: &[u8], payload: &[u8]) -> SendResult {
        self.send(to, reply, headers, payload)
    }

    fn wants_system_advisory(&self, _subject: &[u8]) -> bool {
        false
    }

    fn system_advisory(&mut self, _subject: &[u8], _json: &[u8]) {}

    fn out_of_room(&mut self, _error: &ApiError, _storage: Storage) {}

    fn refused(&mut self, _error: &ApiError) {}

    fn hand_over_pulls(&mut self, _consumer: u32, pulls: WaitingPulls) -> Option<WaitingPulls> {
        Some(pulls)
    }

    fn dead_letter_obstacle(&self, _to: &[u8]) -> Option<&'static str> {
        None
    }

    fn delete_dead_letter(&mut self, _location: Location) {}

    fn log(&mut self, _level: Level, _text: &str) {}

    fn flush(&mut self) {}

    fn received_ns(&self) -> u64 {
        0
    }

    fn stored(&mut self, _stored: &Stored) {}

    fn sent_first(&mut self, _ts_ns: i64) {}

    fn random(&mut self) -> u64 {
        random(u64::MAX)
    }
}

impl Outbox {
    fn progress_of(&self, consumer: &str) -> Progress {
        Progress {
            own: self.progress.own.filter(|_| consumer == OWN_GROUP),
            ..self.progress
        }
    }
}
