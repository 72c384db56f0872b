//! Records the group's output as clients see it.

use std::collections::{BTreeSet, VecDeque};

use natterjack_jsapi::ApiError;
use natterjack_jsapi::extensions::redrive::Location;
use natterjack_jsapi::stream::Storage;

use super::reference::ObservedDelivery;
use crate::consumer::WaitingPulls;
use crate::effect::{Delivery, Effects, Level, SendResult, Stored};

/// Output of the group.
#[derive(Debug)]
pub(super) enum Output {
    Delivered(usize, ObservedDelivery),
    Exceeded(String, u64),
    AckConfirmed(usize, u64),
}

#[derive(Debug, Default)]
pub(super) struct Recorder {
    pub(super) out: VecDeque<Output>,
    pub(super) without_interest: BTreeSet<usize>,
    /// Number of rejected publishes.
    refused: usize,
    seed: u64,
}

pub(super) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Parses the second token of `subject` as a consumer index.
fn index(subject: &[u8]) -> usize {
    text(subject)
        .split('.')
        .nth(1)
        .and_then(|n| n.parse().ok())
        .unwrap_or(usize::MAX)
}

impl Effects for Recorder {
    fn deliver(&mut self, delivery: &Delivery<'_>) -> SendResult {
        let at = index(delivery.to);
        if self.without_interest.contains(&at) {
            return SendResult::NoInterest;
        }
        let observed = ObservedDelivery::new(delivery.message, delivery.reply);
        self.out.push_back(Output::Delivered(at, observed));
        SendResult::Taken {
            bytes: delivery.message.body().len(),
        }
    }

    fn send(&mut self, to: &[u8], _reply: Option<&[u8]>, _headers: &[u8], payload: &[u8]) -> SendResult {
        let to = text(to);
        let mut parts = to.split('.');
        match (parts.next(), parts.next(), parts.next()) {
            (Some("ok"), Some(at), Some(sseq)) => {
                self.out
                    .push_back(Output::AckConfirmed(at.parse().unwrap(), sseq.parse().unwrap()));
            }
            (Some("pub"), ..) => self.refused += usize::from(text(payload).contains("error")),
            _ => {}
        }
        SendResult::Taken { bytes: 0 }
    }

    fn has_interest(&self, subject: &[u8], _group: Option<&[u8]>) -> bool {
        !self.without_interest.contains(&index(subject))
    }

    fn wants_advisory(&self, subject: &[u8]) -> bool {
        text(subject).contains("MAX_DELIVERIES")
    }

    fn advisory(&mut self, subject: &[u8], json: &[u8]) {
        let json = text(json);
        let seq = json.split("\"stream_seq\":").nth(1).unwrap();
        let digits: String = seq.chars().take_while(char::is_ascii_digit).collect();
        let name = text(subject).rsplit('.').next().unwrap().to_owned();
        self.out
            .push_back(Output::Exceeded(name, digits.parse().unwrap()));
    }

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

    fn send_dead_letter(
        &mut self,
        _to: &[u8],
        _consumer: u32,
        _seq: u64,
        _headers: &[u8],
        _payload: &[u8],
    ) -> SendResult {
        SendResult::NoInterest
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
        self.seed += 1;
        self.seed
    }
}
