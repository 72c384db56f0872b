//! Delivers QoS 1 and 2 messages to the client, and handles its PUBACK, PUBREC and PUBCOMP.

use natterjack_mqtt::encode::{Delivery, publish_head};
use natterjack_mqtt::flight::Origin;
use natterjack_mqtt::{QoS, encode, record, topic};
use natterjack_subject::tokens;

use super::client::{Client, Then};
use super::inbox::KeptMessage;
use super::session::RELEASES;
use super::{sparkplug, trace};
use crate::conn::CloseReason;
use crate::conn::write::{Parts, Queued};

/// The metadata in the ack subject of a consumer delivery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Receipt {
    /// The delivery count, including this delivery.
    delivered: u64,
    /// The stream sequence.
    sequence: u64,
}

impl Receipt {
    /// Parses `$JS.ACK.<stream>.<consumer>.<delivered>.<sequence>.…`, or the longer form that starts with domain and
    /// account.
    fn parse(reply: &[u8]) -> Option<Self> {
        let count = tokens(reply).count();
        let first = if count > 9 { 6 } else { 4 };
        let mut numbers = tokens(reply).skip(first);
        let mut number = || str::from_utf8(numbers.next()?).ok()?.parse().ok();
        Some(Self {
            delivered: number()?,
            sequence: number()?,
        })
    }
}

impl Client {
    /// Sends the consumers' deliveries, as long as the client keeps up.
    pub(super) fn send_messages(&mut self) {
        while !self.is_slow() && !self.conn.is_closed() {
            let Some((consumer, message)) = self.next_message() else {
                return;
            };
            if consumer == RELEASES {
                self.send_release(&message);
            } else {
                self.send_message(consumer, message);
            }
        }
    }

    /// Whether `max_ack_pending`, which holds for all subscriptions together, allows another message in flight.
    fn has_room(&self) -> bool {
        let limit = usize::from(self.guest.live().mqtt.max_ack_pending);
        self.session
            .as_ref()
            .is_some_and(|session| session.flights.unacknowledged() < limit)
    }

    /// Takes the oldest deferred message if `max_ack_pending` allows it, or else the next delivery.
    fn next_message(&mut self) -> Option<(u32, KeptMessage)> {
        if self.has_room()
            && let Some(((_, consumer), message)) = self.session.as_mut()?.held.pop_first()
        {
            return Some((consumer, message));
        }
        self.messages.pop_front()
    }

    fn send_message(&mut self, consumer: u32, message: KeptMessage) {
        let has_room = self.has_room();
        let Some(receipt) = Receipt::parse(&message.reply) else {
            return;
        };
        let Some(session) = &mut self.session else { return };
        let Some((filter, subscription)) = session.subscription_of(consumer) else {
            // The subscription was removed in the meantime.
            return;
        };
        let subject = message.subject.strip_prefix(record::MESSAGE_PREFIX.as_bytes());
        let subject = subject.unwrap_or(&message.subject);
        let published = message.header(record::PUBLISHED).and_then(record::published_qos);
        let qos = subscription.qos.min(published.unwrap_or_default());
        let is_hidden = topic::is_reserved_for(filter.as_bytes(), subject);
        if is_hidden || qos == QoS::AtMostOnce || !self.conn.may_receive(subject, subject, None) {
            self.tell(&message.reply, None, b"", b"");
            return;
        }
        let sequence = receipt.sequence;
        let origin = Origin { consumer, sequence };
        if !has_room && !session.flights.contains(origin) {
            session.held.insert((sequence, consumer), message);
            return;
        }
        let Some(id) = session.flights.publish(origin, qos, &message.reply) else {
            // No packet identifier is free. The consumer redelivers the message.
            return;
        };
        let mut topic = Vec::with_capacity(subject.len());
        topic::from_subject(subject, &mut topic);
        let how = Delivery {
            qos,
            retain: false,
            dup: receipt.delivered > 1,
            id,
        };
        self.send_publish(
            &topic,
            how,
            &sparkplug::delivered_payload(subject, message.payload()),
        );
    }

    /// Sends a PUBLISH.
    pub(super) fn send_publish(&mut self, topic: &[u8], how: Delivery, payload: &[u8]) {
        let mut head = Vec::with_capacity(topic.len() + 10);
        if !publish_head(&mut head, topic, how, payload.len()) {
            return;
        }
        trace::published(&self.conn, topic, how, payload.len());
        let parts = Parts {
            head: &head,
            sid: b"",
            tail: b"",
            body: payload,
            end: b"",
            shared: None,
        };
        match self.conn.outbound.queue_message(&parts).0 {
            Queued::Claimed => self.guest.lane().touch(&self.conn),
            Queued::Joined | Queued::Closed => {}
            Queued::TooSlow => self.conn.close(CloseReason::SlowConsumerPendingBytes),
        }
        self.guest.lane().sent.add(payload.len());
    }

    fn send_release(&mut self, message: &KeptMessage) {
        let id = message
            .header(record::RELEASE)
            .and_then(|id| str::from_utf8(id).ok());
        let Some(id) = id.and_then(|id| id.parse::<u16>().ok()).filter(|id| *id > 0) else {
            self.tell(&message.reply, None, b"", b"");
            return;
        };
        if let Some(session) = &mut self.session {
            session.flights.released(id, &message.reply);
            self.answer(encode::PUBREL, id);
        }
    }

    /// Handles PUBACK: the client has received a QoS 1 message.
    pub(super) fn on_puback(&mut self, id: u16) {
        let acknowledged = self.session.as_mut().and_then(|s| s.flights.acknowledged(id));
        self.acknowledge(acknowledged.as_deref());
    }

    /// Acknowledges a message to its consumer on `ack`, which is empty for retained messages.
    pub(super) fn acknowledge(&mut self, ack: Option<&[u8]>) {
        if let Some(ack) = ack.filter(|ack| !ack.is_empty()) {
            self.tell(ack, None, b"", b"");
        }
    }

    /// Handles PUBREC: the client has received a QoS 2 message. The PUBREL is stored before the message is
    /// acknowledged, and is then delivered by the PUBREL consumer.
    pub(super) fn on_pubrec(&mut self, id: u16) {
        let Some(session) = &mut self.session else { return };
        let subject = format!("{}{}", record::RELEASE_PREFIX, session.hash);
        let Some(ack) = session.flights.received(id) else {
            return self.answer(encode::PUBREL, id);
        };
        let headers = record::headers(&[(record::RELEASE, id.to_string().as_bytes())]);
        match self.request(subject.as_bytes(), &headers, b"") {
            Some(request) => self.await_stored(vec![request], Then::Acknowledge(ack)),
            None => self.conn.close(CloseReason::ProtocolViolation),
        }
    }

    /// Handles PUBCOMP: the client has completed a QoS 2 delivery.
    pub(super) fn on_pubcomp(&mut self, id: u16) {
        let completed = self.session.as_mut().and_then(|s| s.flights.completed(id));
        self.acknowledge(completed.as_deref());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn receipts_are_read_in_both_forms() {
        let receipt = Some(Receipt {
            delivered: 2,
            sequence: 7,
        });
        for reply in ["$JS.ACK.S.C.2.7.5.99.0", "$JS.ACK.hub.hash.S.C.2.7.5.99.0.x"] {
            assert_eq!(Receipt::parse(reply.as_bytes()), receipt, "{reply}");
        }
        assert_eq!(Receipt::parse(b"$JS.ACK.S"), None);
    }
}
