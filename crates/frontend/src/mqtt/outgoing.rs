//! Delivers QoS 1 and 2 messages to the client, and handles its PUBACK, PUBREC and PUBCOMP.

use natterjack_broker::conn::CloseReason;
use natterjack_broker::mqtt::{sparkplug, trace};
use natterjack_mqtt::encode::{self, Delivery, publish_head};
use natterjack_mqtt::flight::Origin;
use natterjack_mqtt::{QoS, record, topic};
use natterjack_net::socket::write::{Parts, Queued};
use natterjack_subject::tokens;

use super::client::{AfterStore, Client};
use super::inbox::OwnedMessage;
use super::session::PUBREL_CONSUMER;

/// The metadata in the ack subject of a consumer delivery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct AckMetadata {
    /// The delivery count, including this delivery.
    delivered: u64,
    /// The stream sequence.
    sequence: u64,
}

impl AckMetadata {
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
            if consumer == PUBREL_CONSUMER {
                self.send_pubrel(&message);
            } else {
                self.send_message(consumer, message);
            }
        }
    }

    /// Whether `max_ack_pending`, which holds for all subscriptions together, allows another message in flight.
    fn can_send_more(&self) -> bool {
        let limit = usize::from(self.login.config().mqtt.max_ack_pending);
        self.session
            .as_ref()
            .is_some_and(|session| session.in_flight.unacknowledged() < limit)
    }

    /// Takes the oldest deferred message if `max_ack_pending` allows it, or else the next delivery.
    fn next_message(&mut self) -> Option<(u32, OwnedMessage)> {
        if self.can_send_more()
            && let Some(((_, consumer), message)) = self.session.as_mut()?.deferred.pop_first()
        {
            return Some((consumer, message));
        }
        self.deliveries.pop_front()
    }

    fn send_message(&mut self, consumer: u32, message: OwnedMessage) {
        let can_send_more = self.can_send_more();
        let Some(metadata) = AckMetadata::parse(&message.reply) else {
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
            self.publish_internal(&message.reply, None, b"", b"");
            return;
        }
        let sequence = metadata.sequence;
        let origin = Origin { consumer, sequence };
        if !can_send_more && !session.in_flight.contains(origin) {
            session.deferred.insert((sequence, consumer), message);
            return;
        }
        let Some(id) = session.in_flight.publish(origin, qos, &message.reply) else {
            // No packet identifier is free. The consumer redelivers the message.
            return;
        };
        let mut topic = Vec::with_capacity(subject.len());
        topic::from_subject(subject, &mut topic);
        let options = Delivery {
            qos,
            retain: false,
            dup: metadata.delivered > 1,
            id,
        };
        self.send_publish(
            &topic,
            options,
            &sparkplug::delivered_payload(subject, message.payload()),
        );
    }

    /// Sends a PUBLISH.
    pub(super) fn send_publish(&mut self, topic: &[u8], options: Delivery, payload: &[u8]) {
        let mut head = Vec::with_capacity(topic.len() + 10);
        if !publish_head(&mut head, topic, options, payload.len()) {
            return;
        }
        trace::sent_publish(&self.conn, topic, options, payload.len());
        let parts = Parts {
            head: &head,
            sid: b"",
            tail: b"",
            body: payload,
            end: b"",
            shared: None,
        };
        match self.conn.outbound.queue_message(&parts).0 {
            Queued::Claimed => self.login.dispatcher().schedule_flush(&self.conn),
            Queued::AlreadyClaimed | Queued::Closed => {}
            Queued::TooSlow => self.conn.close(CloseReason::SlowConsumerPendingBytes),
        }
        self.login.dispatcher().sent.add(payload.len());
    }

    fn send_pubrel(&mut self, message: &OwnedMessage) {
        let id = message
            .header(record::RELEASE)
            .and_then(|id| str::from_utf8(id).ok());
        let Some(id) = id.and_then(|id| id.parse::<u16>().ok()).filter(|id| *id > 0) else {
            self.publish_internal(&message.reply, None, b"", b"");
            return;
        };
        if let Some(session) = &mut self.session {
            session.in_flight.released(id, &message.reply);
            self.send_ack(encode::PUBREL, id);
        }
    }

    /// Handles PUBACK: the client has received a QoS 1 message.
    pub(super) fn on_puback(&mut self, id: u16) {
        let acknowledged = self.session.as_mut().and_then(|s| s.in_flight.acknowledged(id));
        self.acknowledge(acknowledged.as_deref());
    }

    /// Acknowledges a message to its consumer on `ack`, which is empty for retained messages.
    pub(super) fn acknowledge(&mut self, ack: Option<&[u8]>) {
        if let Some(ack) = ack.filter(|ack| !ack.is_empty()) {
            self.publish_internal(ack, None, b"", b"");
        }
    }

    /// Handles PUBREC: the client has received a QoS 2 message. The PUBREL is stored before the message is
    /// acknowledged, and is then delivered by the PUBREL consumer.
    pub(super) fn on_pubrec(&mut self, id: u16) {
        let Some(session) = &mut self.session else { return };
        let subject = format!("{}{}", record::RELEASE_PREFIX, session.hash);
        let Some(ack) = session.in_flight.received(id) else {
            return self.send_ack(encode::PUBREL, id);
        };
        let headers = record::headers(&[(record::RELEASE, id.to_string().as_bytes())]);
        match self.send_request(subject.as_bytes(), &headers, b"") {
            Some(request) => self.push_pending_store(vec![request], AfterStore::AckDelivery(ack)),
            None => self.conn.close(CloseReason::ProtocolViolation),
        }
    }

    /// Handles PUBCOMP: the client has completed a QoS 2 delivery.
    pub(super) fn on_pubcomp(&mut self, id: u16) {
        let completed = self.session.as_mut().and_then(|s| s.in_flight.completed(id));
        self.acknowledge(completed.as_deref());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ack_subjects_parse_in_both_forms() {
        let metadata = Some(AckMetadata {
            delivered: 2,
            sequence: 7,
        });
        for reply in ["$JS.ACK.S.C.2.7.5.99.0", "$JS.ACK.hub.hash.S.C.2.7.5.99.0.x"] {
            assert_eq!(AckMetadata::parse(reply.as_bytes()), metadata, "{reply}");
        }
        assert_eq!(AckMetadata::parse(b"$JS.ACK.S"), None);
    }
}
