//! The messages that a replica sends to clients, which are checked as they are sent.

use std::sync::Arc;

use natterjack_jetstream::{Delivery, Effects, SendResult};
use natterjack_jsapi::ack::AckSubject;

use crate::checks::Checks;
use crate::checks::deliveries::Progress;
use crate::streams::OWN_GROUP;
use crate::time::random;

/// A message from a server to a client.
#[derive(Debug)]
pub(crate) struct ClientMessage {
    pub(crate) to: String,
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
        }
        self.messages.push(ClientMessage {
            to: text(delivery.to),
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
            reply: None,
            payload,
        });
        SendResult::Taken { bytes: 0 }
    }

    fn has_interest(&self, _subject: &[u8], _group: Option<&[u8]>) -> bool {
        true
    }

    fn wants_advisory(&self, _subject: &[u8]) -> bool {
        false
    }

    fn advisory(&mut self, _subject: &[u8], _json: &[u8]) {}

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
