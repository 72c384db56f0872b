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

use natterjack_broker::conn::CloseReason;
use natterjack_broker::mqtt::trace;
use natterjack_mqtt::{Publish, QoS, encode, record};
use natterjack_net::clock;
use natterjack_proto::Headers;
use serde_json::json;
use tokio::time::timeout;

use super::client::{AfterStore, Client, PendingStore};
use super::session::Session;
use super::streams::api::{ApiError, decode_message};

/// The error of a stream that allows one message per subject and already has one.
const SUBJECT_LIMIT_ERROR: &str = "maximum messages per subject exceeded";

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
        trace::received_publish(&self.conn, publish);
        if publish.qos == QoS::ExactlyOnce {
            return self.store_qos2(publish);
        }
        let message = Message {
            topic: publish.topic.as_bytes(),
            subject: &publish.subject,
            payload: publish.payload,
            qos: publish.qos,
            flags: publish.flags(),
            id: None,
        };
        let requests = self.route_and_store(&message);
        if publish.qos == QoS::AtLeastOnce {
            self.push_pending_store(requests, AfterStore::SendAck(encode::PUBACK, publish.id));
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
    pub(super) fn push_pending_store(&mut self, requests: Vec<u64>, then: AfterStore) {
        let deadline = self.request_deadline();
        self.pending_stores.push_back(PendingStore {
            requests,
            error: None,
            sequence: 0,
            deadline,
            then,
        });
        self.complete_stores();
    }

    /// Waits until no pending store has a next step that matches `is_awaited`. Their deadlines bound the wait.
    pub(super) async fn wait_for_stores(&mut self, is_awaited: impl Fn(&AfterStore) -> bool) {
        while self.pending_stores.iter().any(|store| is_awaited(&store.then)) {
            self.login.flush().await;
            let deadline = self.pending_stores.front().map_or(0, |store| store.deadline);
            let left = Duration::from_nanos(deadline.saturating_sub(clock::mono()));
            let _timed_out = timeout(left, self.inbox.wait_for_items()).await;
            self.drain_inbox();
            self.complete_stores();
        }
    }

    /// Runs the next step of completed stores, in order. A failed store closes the connection, so that the client sends
    /// the message again.
    pub(super) fn complete_stores(&mut self) {
        self.delete_released();
        while let Some(store) = self.pending_stores.front() {
            let is_timed_out = !store.requests.is_empty() && store.deadline <= clock::mono();
            let failure = match &store.error {
                Some(failure)
                    if !failure.text.contains(SUBJECT_LIMIT_ERROR)
                        && failure.code != ApiError::NO_MESSAGE =>
                {
                    Some(failure.to_string())
                }
                _ => is_timed_out.then(|| "timeout".to_owned()),
            };
            if let Some(reason) = failure {
                tracing::error!("{} - unable to store message: {reason}", self.conn.label());
                self.pending_stores.clear();
                return self.conn.close(CloseReason::ProtocolViolation);
            }
            if !store.requests.is_empty() {
                return;
            }
            // If the stream already had a message with this packet identifier, it keeps that one.
            let store_sequence = store.error.is_none().then_some(store.sequence);
            match self.pending_stores.pop_front().map(|store| store.then) {
                Some(AfterStore::SendAck(kind, id)) => self.send_ack(kind, id),
                Some(AfterStore::SendPubRec(id, received)) => {
                    let sequence = store_sequence;
                    if let (Some(received), Some(session)) = (received, &mut self.session) {
                        session.qos2_cache.insert(id, received, sequence);
                    }
                    self.send_ack(encode::PUBREC, id);
                }
                Some(AfterStore::DeleteReleased(..)) => {}
                Some(AfterStore::AckDelivery(ack)) => self.acknowledge(Some(&ack)),
                Some(AfterStore::Nothing) | None => {}
            }
        }
    }

    /// Routes a message to subscribers, and stores it in the QoS 1 and 2 stream and the retained stream as needed.
    /// Returns the ids of the store requests. A message that the client may not publish is dropped.
    pub(super) fn route_and_store(&mut self, message: &Message<'_>) -> Vec<u64> {
        if self.is_reserved(message.subject) {
            return Vec::new();
        }
        let digit = [b'0' + message.qos.number()];
        let headers = record::headers(&[(record::PUBLISHED, &digit)]);
        let max = self.login.max_payload();
        let size = headers.len() + message.payload.len();
        if size > max {
            let refused = natterjack_mqtt::PacketError::TooLarge { size, max };
            self.refuse(&refused.into());
            return Vec::new();
        }
        let mut body = std::mem::take(&mut self.body);
        body.extend_from_slice(&headers);
        body.extend_from_slice(message.payload);
        let published = self.login.publish(message.subject, headers.len(), &body);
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
            let dedup_headers = message
                .id
                .map(|id| record::headers(&[(record::PUBLISHED, &digit), ("Nats-Msg-Id", id.as_bytes())]));
            let request = self.send_request(
                &stored,
                dedup_headers.as_ref().unwrap_or(&headers),
                message.payload,
            );
            requests.extend(self.require_receiver(request));
        }
        requests
    }

    /// Passes `request` through. If it had no receiver, closes the connection, since no response would ever come.
    fn require_receiver(&self, request: Option<u64>) -> Option<u64> {
        if request.is_none() {
            tracing::error!("{} - unable to store message: no stream", self.conn.label());
            self.conn.close(CloseReason::ProtocolViolation);
        }
        request
    }

    fn incoming_subject(&self, id: u16) -> String {
        let client = self.session.as_ref().map_or("", Session::qos2_token);
        format!("{}{client}.{id}", record::INCOMING_PREFIX)
    }

    /// The `Nats-Msg-Id` of a released message. The sequence alone is not unique, since streams of other domains use
    /// the same numbers.
    fn released_msg_id(&self, sequence: u64) -> String {
        let session = self.session.as_ref().map_or("", |session| &session.hash);
        format!("q2-{session}-{sequence}")
    }

    /// Stores a QoS 2 message until its PUBREL.
    fn store_qos2(&mut self, publish: &Publish<'_>) {
        if self.login.config().mqtt.reject_qos2_publish {
            tracing::error!("{} - QoS=2 is disabled for PUBLISH messages", self.conn.label());
            return self.conn.close(CloseReason::ProtocolViolation);
        }
        // Checked now as well as at PUBREL, which may come from another user with the same client id.
        if self.is_reserved(&publish.subject) || !self.login.check_publish(&publish.subject) {
            // MQTT 3.1.1 has no way to reject a PUBLISH.
            return self.push_pending_store(Vec::new(), AfterStore::SendAck(encode::PUBREC, publish.id));
        }
        let qos_and_flags = [b'2', record::flag_digit(publish.flags())];
        let headers = record::headers(&[
            (record::PUBLISHED, &qos_and_flags),
            (record::SUBJECT, &publish.subject),
        ]);
        let subject = self.incoming_subject(publish.id);
        let (size, max) = (headers.len() + publish.payload.len(), self.login.max_payload());
        if size > max {
            let refused = natterjack_mqtt::PacketError::TooLarge { size, max };
            return self.refuse(&refused.into());
        }
        let request = self.send_request(subject.as_bytes(), &headers, publish.payload);
        if let Some(request) = self.require_receiver(request) {
            let session = self.session.as_mut();
            let received = session.and_then(|session| session.qos2_cache.copy(publish));
            self.push_pending_store(vec![request], AfterStore::SendPubRec(publish.id, received));
        }
    }

    /// Handles PUBREL: publishes the QoS 2 message, and deletes it from the incoming stream once the other streams have
    /// it.
    pub(super) async fn on_pubrel(&mut self, id: u16) {
        let is_released = |store: &PendingStore| match store.then {
            AfterStore::DeleteReleased(other, _) | AfterStore::SendAck(encode::PUBCOMP, other) => other == id,
            _ => false,
        };
        // A client that does not wait for PUBREC may send PUBREL before the message is stored.
        self.wait_for_stores(|then| matches!(then, AfterStore::SendPubRec(other, _) if *other == id))
            .await;
        if self.conn.is_closed() {
            return;
        }
        if self.pending_stores.iter().any(is_released) {
            return self.push_pending_store(Vec::new(), AfterStore::SendAck(encode::PUBCOMP, id));
        }
        let session = self.session.as_mut();
        if let Some(received) = session.and_then(|session| session.qos2_cache.remove(id)) {
            let msg_id = self.released_msg_id(received.sequence);
            let message = Message {
                topic: &received.topic,
                subject: &received.subject,
                payload: &received.payload,
                qos: QoS::ExactlyOnce,
                flags: received.flags,
                id: Some(&msg_id),
            };
            let requests = self.route_and_store(&message);
            return self.push_pending_store(requests, AfterStore::DeleteReleased(id, received.sequence));
        }
        if let Err(failure) = self.release_from_stream(id).await {
            tracing::error!("{} - unable to release message: {failure}", self.conn.label());
            return self.conn.close(CloseReason::ProtocolViolation);
        }
        self.push_pending_store(Vec::new(), AfterStore::SendAck(encode::PUBCOMP, id));
    }

    /// Deletes the released messages that the other streams now have. All of them are requested at once, so that they
    /// share a disk write.
    fn delete_released(&mut self) {
        for at in 0..self.pending_stores.len() {
            let store = &self.pending_stores[at];
            let AfterStore::DeleteReleased(id, sequence) = store.then else {
                continue;
            };
            if !store.requests.is_empty() || store.error.is_some() {
                continue;
            }
            let request = json!({ "seq": sequence, "no_erase": true });
            let request = self.send_api_request(&format!("STREAM.MSG.DELETE.{}", record::INCOMING), &request);
            let (requests, deadline) = (self.require_receiver(request), self.request_deadline());
            self.pending_stores[at] = PendingStore {
                requests: requests.into_iter().collect(),
                error: None,
                sequence: 0,
                deadline,
                then: AfterStore::SendAck(encode::PUBCOMP, id),
            };
        }
    }

    async fn release_from_stream(&mut self, id: u16) -> Result<(), ApiError> {
        let stream = record::INCOMING;
        let request = json!({ "last_by_subj": self.incoming_subject(id) });
        let found = match self.api(&format!("STREAM.MSG.GET.{stream}"), &request).await {
            // The message was already released.
            Err(failure) if failure.code == ApiError::NO_MESSAGE => return Ok(()),
            found => found?,
        };
        let (headers, payload) = decode_message(&found["message"]);
        let headers = Headers::new(&headers);
        let sequence = found["message"]["seq"].as_u64().unwrap_or(0);
        if let Some(subject) = headers.get(record::SUBJECT) {
            let mut topic = Vec::new();
            natterjack_mqtt::topic::from_subject(subject, &mut topic);
            let flags = headers.get(record::PUBLISHED).and_then(record::flags);
            let msg_id = self.released_msg_id(sequence);
            let message = Message {
                topic: &topic,
                subject,
                payload: &payload,
                qos: QoS::ExactlyOnce,
                flags: flags.unwrap_or(0),
                id: Some(&msg_id),
            };
            let requests = self.route_and_store(&message);
            self.wait_for_responses(requests).await?;
        }
        let request = json!({ "seq": sequence, "no_erase": true });
        self.api(&format!("STREAM.MSG.DELETE.{stream}"), &request).await?;
        Ok(())
    }
}
