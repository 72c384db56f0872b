//! Records the group's output as clients see it.

use std::collections::{BTreeSet, VecDeque};

use super::reference::ObservedDelivery;
use crate::effect::{Delivery, Effects, SendResult};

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

    fn random(&mut self) -> u64 {
        self.seed += 1;
        self.seed
    }
}
