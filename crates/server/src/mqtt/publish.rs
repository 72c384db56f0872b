//! Handles PUBLISH and PUBREL from a client.
//!
//! A QoS 1 message is routed and stored, and gets its PUBACK once the streams have acknowledged it. A QoS 2 message
//! takes three steps:
//!
//! 1. PUBLISH stores it in `$MQTT_qos2in`, under the client id and packet identifier, and is answered with PUBREC. The
//!    stream keeps one message per subject, so a repeated PUBLISH is not stored twice.
//! 2. PUBREL routes it, and stores it in `$MQTT_msgs` with a `Nats-Msg-Id`.
//! 3. It is deleted from `$MQTT_qos2in`, and PUBCOMP is sent.
//!
//! A crash before step 3 leaves the message in `$MQTT_qos2in`. The client then repeats its PUBREL, and `$MQTT_msgs`
//! drops the second copy by its message id, within the duplicate window. Acknowledgements are sent in publish order. A
//! failed store closes the connection, so that the client retries.

use std::time::Duration;

use natterjack_mqtt::{Publish, QoS, encode, record};
use natterjack_proto::Headers;
use serde_json::json;
use tokio::time::timeout;

use super::api::{Failure, content};
use super::client::{Client, Store, Then};
use super::session::Session;
use super::trace;
use crate::clock;
use crate::conn::CloseReason;

/// The error of a stream that allows one message per subject and already has one.
const HAS_ONE: &str = "maximum messages per subject exceeded";

/// Largest body buffer that is kept for reuse, in bytes.
const BODY_BYTES_MAX: usize = 16 * 1024;

/// A client's message, ready to be routed and stored.
#[derive(Debug, Clone, Copy)]
pub(super) struct Message<'a> {
    pub(super) topic: &'a [u8],
    pub(super) subject: &'a [u8],
    pub(super) payload: &'a [u8],
    pub(super) qos: QoS,
    /// The PUBLISH flags.
    pub(super) flags: u8,
    /// The `Nats-Msg-Id`, which deduplicates the message in a stream that may already have it.
    pub(super) id: Option<&'a str>,
}

impl Client {
    pub(super) fn on_publish(&mut self, publish: &Publish<'_>) {
        trace::publish(&self.conn, publish);
        if publish.qos == QoS::ExactlyOnce {
            return self.keep_publish(publish);
        }
        let message = Message {
            topic: publish.topic.as_bytes(),
            subject: &publish.subject,
            payload: publish.payload,
            qos: publish.qos,
            flags: publish.flags(),
            id: None,
        };
        let requests = self.spread(&message);
        if publish.qos == QoS::AtLeastOnce {
            self.await_stored(requests, Then::Answer(encode::PUBACK, publish.id));
        }
    }

    /// Whether `subject` is reserved for the server's MQTT streams. Logs a violation if so.
    fn is_reserved(&self, subject: &[u8]) -> bool {
        let is_reserved = subject.starts_with(record::OWN_PREFIX);
        if is_reserved {
            let subject = String::from_utf8_lossy(subject);
            tracing::error!("{} - Publish Violation - Subject {subject:?}", self.conn.label());
        }
        is_reserved
    }

    /// Queues `then`, which runs once all `requests` have responses and all earlier pending stores are complete.
    pub(super) fn await_stored(&mut self, requests: Vec<u64>, then: Then) {
        let until = self.answers_until();
        self.stores.push_back(Store {
            requests,
            failure: None,
            sequence: 0,
            until,
            then,
        });
        self.finish_stores();
    }

    /// Waits until no pending store has a next step that matches `is_awaited`. Their deadlines bound the wait.
    pub(super) async fn await_stores(&mut self, is_awaited: impl Fn(&Then) -> bool) {
        while self.stores.iter().any(|store| is_awaited(&store.then)) {
            self.guest.settle().await;
            let until = self.stores.front().map_or(0, |store| store.until);
            let left = Duration::from_nanos(until.saturating_sub(clock::mono()));
            let _late = timeout(left, self.inbox.arrived()).await;
            self.take_mail();
            self.finish_stores();
        }
    }

    /// Runs the next step of completed stores, in order. A failed store closes the connection, so that the client sends
    /// the message again.
    pub(super) fn finish_stores(&mut self) {
        self.forget_released();
        while let Some(store) = self.stores.front() {
            let is_late = !store.requests.is_empty() && store.until <= clock::mono();
            let failure = match &store.failure {
                Some(failure) if !failure.text.contains(HAS_ONE) && failure.code != Failure::NO_MESSAGE => {
                    Some(failure.to_string())
                }
                _ => is_late.then(|| "timeout".to_owned()),
            };
            if let Some(why) = failure {
                tracing::error!("{} - unable to store message: {why}", self.conn.label());
                self.stores.clear();
                return self.conn.close(CloseReason::ProtocolViolation);
            }
            if !store.requests.is_empty() {
                return;
            }
            // If the stream already had a message with this packet identifier, it keeps that one.
            let store_sequence = store.failure.is_none().then_some(store.sequence);
            match self.stores.pop_front().map(|store| store.then) {
                Some(Then::Answer(kind, id)) => self.answer(kind, id),
                Some(Then::Receive(id, received)) => {
                    let sequence = store_sequence;
                    if let (Some(received), Some(session)) = (received, &mut self.session) {
                        session.received.keep(id, received, sequence);
                    }
                    self.answer(encode::PUBREC, id);
                }
                Some(Then::Forget(..)) => {}
                Some(Then::Acknowledge(ack)) => self.acknowledge(Some(&ack)),
                Some(Then::Nothing) | None => {}
            }
        }
    }

    /// Routes a message to subscribers, and stores it in the QoS 1 and 2 stream and the retained stream as needed.
    /// Returns the ids of the store requests. A message that the client may not publish is dropped.
    pub(super) fn spread(&mut self, message: &Message<'_>) -> Vec<u64> {
        if self.is_reserved(message.subject) {
            return Vec::new();
        }
        let digit = [b'0' + message.qos.number()];
        let headers = record::headers(&[(record::PUBLISHED, &digit)]);
        let max = self.guest.max_payload();
        let size = headers.len() + message.payload.len();
        if size > max {
            let refused = natterjack_mqtt::PacketError::TooLarge { size, max };
            self.refuse(&refused.into());
            return Vec::new();
        }
        let mut body = std::mem::take(&mut self.body);
        body.extend_from_slice(&headers);
        body.extend_from_slice(message.payload);
        let published = self.guest.publish(message.subject, headers.len(), &body);
        if body.capacity() <= BODY_BYTES_MAX {
            body.clear();
            self.body = body;
        }
        let Some(subject) = published else {
            return Vec::new();
        };
        let mut requests = Vec::new();
        requests.extend(self.retain(&subject, message));
        if message.qos > QoS::AtMostOnce {
            let stored = [record::MESSAGE_PREFIX.as_bytes(), &*subject].concat();
            let known = message
                .id
                .map(|id| record::headers(&[(record::PUBLISHED, &digit), ("Nats-Msg-Id", id.as_bytes())]));
            let request = self.request(&stored, known.as_ref().unwrap_or(&headers), message.payload);
            requests.extend(self.expect(request));
        }
        requests
    }

    /// Passes `request` through. If it had no receiver, closes the connection, since no response would ever come.
    fn expect(&self, request: Option<u64>) -> Option<u64> {
        if request.is_none() {
            tracing::error!("{} - unable to store message: no stream", self.conn.label());
            self.conn.close(CloseReason::ProtocolViolation);
        }
        request
    }

    fn incoming_subject(&self, id: u16) -> String {
        let client = self.session.as_ref().map_or("", Session::sender);
        format!("{}{client}.{id}", record::INCOMING_PREFIX)
    }

    /// The `Nats-Msg-Id` of a released message. The sequence alone is not unique, since streams of other domains use
    /// the same numbers.
    fn released_id(&self, sequence: u64) -> String {
        let session = self.session.as_ref().map_or("", |session| &session.hash);
        format!("q2-{session}-{sequence}")
    }

    /// Stores a QoS 2 message until its PUBREL.
    fn keep_publish(&mut self, publish: &Publish<'_>) {
        if self.guest.live().mqtt.reject_qos2_publish {
            tracing::error!("{} - QoS=2 is disabled for PUBLISH messages", self.conn.label());
            return self.conn.close(CloseReason::ProtocolViolation);
        }
        // Checked now as well as at PUBREL, which may come from another user with the same client id.
        if self.is_reserved(&publish.subject) || !self.guest.check_publish(&publish.subject) {
            // MQTT 3.1.1 has no way to reject a PUBLISH.
            return self.await_stored(Vec::new(), Then::Answer(encode::PUBREC, publish.id));
        }
        let stamp = [b'2', record::flag_digit(publish.flags())];
        let headers = record::headers(&[(record::PUBLISHED, &stamp), (record::SUBJECT, &publish.subject)]);
        let subject = self.incoming_subject(publish.id);
        let (size, max) = (headers.len() + publish.payload.len(), self.guest.max_payload());
        if size > max {
            let refused = natterjack_mqtt::PacketError::TooLarge { size, max };
            return self.refuse(&refused.into());
        }
        let request = self.request(subject.as_bytes(), &headers, publish.payload);
        if let Some(request) = self.expect(request) {
            let session = self.session.as_mut();
            let received = session.and_then(|session| session.received.copy(publish));
            self.await_stored(vec![request], Then::Receive(publish.id, received));
        }
    }

    /// Handles PUBREL: publishes the QoS 2 message, and deletes it from the incoming stream once the other streams have
    /// it.
    pub(super) async fn on_pubrel(&mut self, id: u16) {
        let is_released = |store: &Store| match store.then {
            Then::Forget(other, _) | Then::Answer(encode::PUBCOMP, other) => other == id,
            _ => false,
        };
        // A client that does not wait for PUBREC may send PUBREL before the message is stored.
        self.await_stores(|then| matches!(then, Then::Receive(other, _) if *other == id))
            .await;
        if self.conn.is_closed() {
            return;
        }
        if self.stores.iter().any(is_released) {
            return self.await_stored(Vec::new(), Then::Answer(encode::PUBCOMP, id));
        }
        let session = self.session.as_mut();
        if let Some(received) = session.and_then(|session| session.received.release(id)) {
            let known = self.released_id(received.sequence);
            let message = Message {
                topic: &received.topic,
                subject: &received.subject,
                payload: &received.payload,
                qos: QoS::ExactlyOnce,
                flags: received.flags,
                id: Some(&known),
            };
            let requests = self.spread(&message);
            return self.await_stored(requests, Then::Forget(id, received.sequence));
        }
        if let Err(failure) = self.release(id).await {
            tracing::error!("{} - unable to release message: {failure}", self.conn.label());
            return self.conn.close(CloseReason::ProtocolViolation);
        }
        self.await_stored(Vec::new(), Then::Answer(encode::PUBCOMP, id));
    }

    /// Deletes the released messages that the other streams now have. All of them are requested at once, so that they
    /// share a disk write.
    fn forget_released(&mut self) {
        for at in 0..self.stores.len() {
            let store = &self.stores[at];
            let Then::Forget(id, sequence) = store.then else {
                continue;
            };
            if !store.requests.is_empty() || store.failure.is_some() {
                continue;
            }
            let request = json!({ "seq": sequence, "no_erase": true });
            let request = self.request_api(&format!("STREAM.MSG.DELETE.{}", record::INCOMING), &request);
            let (requests, until) = (self.expect(request), self.answers_until());
            self.stores[at] = Store {
                requests: requests.into_iter().collect(),
                failure: None,
                sequence: 0,
                until,
                then: Then::Answer(encode::PUBCOMP, id),
            };
        }
    }

    async fn release(&mut self, id: u16) -> Result<(), Failure> {
        let stream = record::INCOMING;
        let request = json!({ "last_by_subj": self.incoming_subject(id) });
        let found = match self.api(&format!("STREAM.MSG.GET.{stream}"), &request).await {
            // The message was already released.
            Err(failure) if failure.code == Failure::NO_MESSAGE => return Ok(()),
            found => found?,
        };
        let (headers, payload) = content(&found["message"]);
        let headers = Headers::new(&headers);
        let sequence = found["message"]["seq"].as_u64().unwrap_or(0);
        if let Some(subject) = headers.get(record::SUBJECT) {
            let mut topic = Vec::new();
            natterjack_mqtt::topic::from_subject(subject, &mut topic);
            let flags = headers.get(record::PUBLISHED).and_then(record::flags);
            let known = self.released_id(sequence);
            let message = Message {
                topic: &topic,
                subject,
                payload: &payload,
                qos: QoS::ExactlyOnce,
                flags: flags.unwrap_or(0),
                id: Some(&known),
            };
            let requests = self.spread(&message);
            self.all_stored(requests).await?;
        }
        let request = json!({ "seq": sequence, "no_erase": true });
        self.api(&format!("STREAM.MSG.DELETE.{stream}"), &request).await?;
        Ok(())
    }
}
