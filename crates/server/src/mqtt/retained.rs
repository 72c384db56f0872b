//! Retained messages: the last of each topic that was published so, for later subscribers.

use natterjack_mqtt::encode::Delivery;
use natterjack_mqtt::flight::Origin;
use natterjack_mqtt::{QoS, record, topic};
use natterjack_proto::Headers;
use natterjack_subject::is_literal;
use serde_json::{Value, json};

use super::api::{Failure, content};
use super::client::Client;
use super::publish::Message;
use super::session::{RETAINED, parts};

/// Removes the retained message of `topic`, which is stored on the subject `stored`: the headers of the marker that replaces
/// it, and the request that purges the marker. As in nats-server, the marker also reaches the streams behind leaf connections.
pub(super) fn removal(stored: &[u8], topic: &[u8], flags: u8) -> (Vec<u8>, Option<Value>) {
    let flags = [b'-', record::flag_digit(flags)];
    let marker = record::headers(&[(record::RETAINED_TOPIC, topic), (record::RETAINED_FLAGS, &flags)]);
    // `*` and `>` are ordinary levels of a topic, but a purge would take them for wildcards.
    let purge = is_literal(stored).then(|| json!({ "filter": String::from_utf8_lossy(stored) }));
    (marker, purge)
}

/// The request for the first message on `filter` from `sequence` on.
pub(super) fn next_request(filter: &str, sequence: u64) -> Value {
    json!({ "seq": sequence, "next_by_subj": filter })
}

impl Client {
    /// Replaces the retained message of the subject by `message`; an empty one only removes it. Gives the number of the request
    /// to be answered, if any.
    pub(super) async fn retain(&mut self, subject: &[u8], message: &Message<'_>) -> Option<u64> {
        let stored = [record::RETAINED_PREFIX.as_bytes(), subject].concat();
        if message.payload.is_empty() {
            let (marker, purge) = removal(&stored, message.topic, message.flags);
            let Some(request) = purge else {
                return self.request(&stored, &marker, b"");
            };
            self.tell(&stored, None, &marker, b"");
            let purged = self
                .api(&format!("STREAM.PURGE.{}", record::RETAINED), &request)
                .await;
            if let Err(failure) = purged {
                tracing::error!(
                    "{} - unable to delete retained message: {failure}",
                    self.conn.label()
                );
            }
            return None;
        }
        let user = self.conn.facts.lock().user.clone().unwrap_or_default();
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
        self.request(&stored, &headers, message.payload)
    }

    /// Sends the retained messages that a subscription to `filter` asks for.
    pub(super) async fn send_retained(&mut self, filter: &str, granted: QoS) {
        for (filter, _) in parts(filter) {
            let subject = format!("{}{filter}", record::RETAINED_PREFIX);
            let mut next = 1;
            while !self.conn.is_closed() {
                let request = next_request(&subject, next);
                let what = format!("STREAM.MSG.GET.{}", record::RETAINED);
                match self.api(&what, &request).await {
                    Ok(found) => {
                        next = found["message"]["seq"].as_u64().unwrap_or(u64::MAX - 1) + 1;
                        self.send_one_retained(&found["message"], &filter, granted);
                    }
                    Err(failure) if failure.code == Failure::NO_MESSAGE => break,
                    Err(failure) => {
                        tracing::error!(
                            "{} - unable to load retained messages: {failure}",
                            self.conn.label()
                        );
                        return;
                    }
                }
            }
        }
    }

    fn send_one_retained(&mut self, message: &Value, filter: &str, granted: QoS) {
        let stored = message["subject"].as_str().unwrap_or_default();
        let subject = stored
            .strip_prefix(record::RETAINED_PREFIX)
            .unwrap_or_default()
            .as_bytes();
        let (headers, payload) = content(message);
        let headers = Headers::new(&headers);
        // nats-server marks messages so before it deletes them.
        let flags = headers
            .get(record::RETAINED_FLAGS)
            .filter(|flags| !flags.starts_with(b"-"));
        let Some(flags) = flags.and_then(record::flags) else {
            return;
        };
        if topic::is_reserved_for(filter.as_bytes(), subject)
            || !self.conn.may_receive(subject, subject, None)
        {
            return;
        }
        let qos = record::flags_qos(flags).min(granted);
        let Some(session) = &mut self.session else { return };
        let mut id = 0;
        if qos > QoS::AtMostOnce {
            let origin = Origin {
                consumer: RETAINED,
                sequence: message["seq"].as_u64().unwrap_or(0),
            };
            match session.flights.publish(origin, qos, b"") {
                Some(free) => id = free,
                None => return,
            }
        }
        let mut topic = Vec::new();
        topic::from_subject(subject, &mut topic);
        let how = Delivery {
            qos,
            retain: true,
            dup: false,
            id,
        };
        self.send_publish(&topic, how, &payload);
    }
}
