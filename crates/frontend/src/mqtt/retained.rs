//! Retained messages: the last message with the RETAIN flag on each topic, which new subscriptions receive.

pub(super) mod markers;
pub(super) mod review;

use data_encoding::BASE64;
use natterjack_broker::mqtt::sparkplug;
use natterjack_mqtt::encode::Delivery;
use natterjack_mqtt::flight::Origin;
use natterjack_mqtt::{QoS, record, topic};
use natterjack_proto::Headers;
use serde_json::{Value, json};

use super::client::Client;
use super::publish::Message;
use super::session::covered_subjects;
use super::streams::api::{ApiError, decode_message};

/// The STREAM.MSG.GET request for the first message on `filter` at or after `sequence`.
pub(super) fn next_request(filter: &str, sequence: u64) -> Value {
    json!({ "seq": sequence, "next_by_subj": filter })
}

/// Reads the flags and the payload of a stored retained message.
fn flags_and_payload(headers: &[u8], payload: Vec<u8>) -> Option<(u8, Vec<u8>)> {
    if let Some(flags) = Headers::new(headers).get(record::RETAINED_FLAGS) {
        return record::flags(flags).map(|flags| (flags, payload));
    }
    // Older nats-servers store JSON without headers.
    let old: Value = serde_json::from_slice(&payload).ok()?;
    let payload = BASE64.decode(old["msg"].as_str()?.as_bytes()).ok()?;
    Some((u8::try_from(old["flags"].as_u64().unwrap_or(0)).ok()?, payload))
}

impl Client {
    /// Stores `message`, which was published on `subject`, if it has the RETAIN flag or is a Sparkplug birth. Returns
    /// the id of the store request.
    pub(super) fn retain(&mut self, subject: &[u8], message: &Message<'_>) -> Option<u64> {
        match (message.flags & 1 != 0, sparkplug::is_birth(subject)) {
            (true, false) => self.store_retained(subject, message),
            (false, true) => {
                let subject = [sparkplug::CERTIFICATES, subject].concat();
                if !message.payload.is_empty() {
                    self.publish_internal(&subject, None, b"", message.payload);
                }
                let mut topic = Vec::new();
                topic::from_subject(&subject, &mut topic);
                let certificate = Message {
                    topic: &topic,
                    flags: message.flags | 1,
                    ..*message
                };
                self.store_retained(&subject, &certificate)
            }
            // Sparkplug forbids the retain flag on a birth, and nats-server keeps nothing of such a message.
            _ => None,
        }
    }

    fn remove_marker_later(&mut self, stored: &[u8]) {
        if let Some(clients) = &self.clients {
            markers::remove_later(
                &self.broker,
                &self.mqtt,
                &self.login.dispatcher().account,
                clients,
                stored,
            );
        }
    }

    /// Replaces the retained message of `subject`; an empty message deletes it.
    fn store_retained(&mut self, subject: &[u8], message: &Message<'_>) -> Option<u64> {
        let stored = [record::RETAINED_PREFIX.as_bytes(), subject].concat();
        if message.payload.is_empty() {
            self.remove_marker_later(&stored);
            return self.send_request(&stored, &markers::headers(message.topic, message.flags), b"");
        }
        let user = self.conn.state.lock().user.clone().unwrap_or_default();
        let origin = self.origin.clone();
        let flags = [record::flag_digit(message.flags)];
        let mut fields: Vec<(&str, &[u8])> = vec![
            (record::RETAINED_TOPIC, message.topic),
            (record::RETAINED_FLAGS, &flags),
            (record::RETAINED_ORIGIN, origin.as_bytes()),
        ];
        if !user.is_empty() {
            fields.push((record::RETAINED_SOURCE, user.as_bytes()));
        }
        let headers = record::headers(&fields);
        self.send_request(&stored, &headers, message.payload)
    }

    /// The sequence of the last retained message; 0 if there is none or the stream does not respond.
    pub(super) async fn last_retained(&mut self) -> u64 {
        match self
            .api(&format!("STREAM.INFO.{}", record::RETAINED), &Value::Null)
            .await
        {
            Ok(info) if info["state"]["messages"] == 0 => 0,
            Ok(info) => info["state"]["last_seq"].as_u64().unwrap_or(0),
            Err(failure) => {
                self.log_load_failure(&failure);
                0
            }
        }
    }

    fn log_load_failure(&self, failure: &ApiError) {
        tracing::error!(
            "{} - unable to load retained messages: {failure}",
            self.conn.label()
        );
    }

    /// Sends the retained messages up to the sequence `last` that match the subscription to `filter`.
    pub(super) async fn send_retained(&mut self, filter: &str, granted: QoS, last: u64) {
        let Some(subscription) = self
            .session
            .as_ref()
            .and_then(|session| session.subscriptions.get(filter))
        else {
            return;
        };
        let consumer = subscription.retained_consumer;
        for (filter, _) in covered_subjects(filter) {
            let subject = format!("{}{filter}", record::RETAINED_PREFIX);
            let mut next = 1;
            while next <= last && !self.conn.is_closed() {
                let request = next_request(&subject, next);
                let endpoint = format!("STREAM.MSG.GET.{}", record::RETAINED);
                let found = match self.api(&endpoint, &request).await {
                    Ok(found) => found,
                    Err(failure) if failure.code == ApiError::NO_MESSAGE => break,
                    Err(failure) => return self.log_load_failure(&failure),
                };
                let sequence = found["message"]["seq"].as_u64();
                let Some(sequence) = sequence.filter(|sequence| *sequence <= last) else {
                    break;
                };
                next = sequence.saturating_add(1);
                self.send_one_retained(&found["message"], &filter, granted, consumer);
            }
        }
    }

    fn send_one_retained(&mut self, message: &Value, filter: &str, granted: QoS, consumer: u32) {
        let stored = message["subject"].as_str().unwrap_or_default();
        let subject = stored
            .strip_prefix(record::RETAINED_PREFIX)
            .unwrap_or_default()
            .as_bytes();
        let (headers, payload) = decode_message(message);
        if markers::is_marker(&headers) {
            return self.remove_marker_later(stored.as_bytes());
        }
        let Some((flags, payload)) = flags_and_payload(&headers, payload) else {
            return;
        };
        let Some(published) = QoS::from_number(flags >> 1 & 3) else {
            return;
        };
        if payload.is_empty()
            // Old nats-servers stored topics with DEL, which no client can publish to any more, or clear.
            || subject.contains(&0x7f)
            || topic::is_reserved_for(filter.as_bytes(), subject)
            || !self.conn.may_receive(subject, subject, None)
        {
            return;
        }
        let mut qos = published.min(granted);
        if qos == QoS::ExactlyOnce && self.login.config().mqtt.reject_qos2_publish {
            let label = self.conn.label();
            return tracing::warn!(
                "{label} - Rejecting retained message with QoS2 for subscription {filter:?}, as configured"
            );
        }
        let Some(session) = &mut self.session else { return };
        let mut id = 0;
        if qos > QoS::AtMostOnce {
            let origin = Origin {
                consumer,
                sequence: message["seq"].as_u64().unwrap_or(0),
            };
            match session.in_flight.publish(origin, qos, b"") {
                Some(free) => id = free,
                None => qos = QoS::AtMostOnce,
            }
        }
        let mut topic = Vec::new();
        topic::from_subject(subject, &mut topic);
        let options = Delivery {
            qos,
            retain: true,
            dup: false,
            id,
        };
        self.send_publish(&topic, options, &payload);
    }
}
