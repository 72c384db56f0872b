//! The stored form of MQTT state: stream names, subjects, session records, and the headers that carry a message's QoS
//! through streams.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::QoS;

/// Stream of sessions.
pub const SESSIONS: &str = "$MQTT_sess";
/// Stream of messages for QoS 1 and 2 subscriptions.
pub const MESSAGES: &str = "$MQTT_msgs";
/// Stream of incoming QoS 2 messages that wait for their PUBREL.
pub const INCOMING: &str = "$MQTT_qos2in";
/// Stream of outgoing PUBRELs that wait for their PUBCOMP.
pub const OUTGOING: &str = "$MQTT_out";
/// Stream of retained messages.
pub const RETAINED: &str = "$MQTT_rmsgs";

/// Subject prefix of [`SESSIONS`].
pub const SESSION_PREFIX: &str = "$MQTT.sess.";
/// Subject prefix of [`MESSAGES`].
pub const MESSAGE_PREFIX: &str = "$MQTT.msgs.";
/// Subject prefix of [`INCOMING`].
pub const INCOMING_PREFIX: &str = "$MQTT.qos2.in.";
/// Subject prefix of [`OUTGOING`].
pub const RELEASE_PREFIX: &str = "$MQTT.out.pubrel.";
/// Subject prefix of [`RETAINED`].
pub const RETAINED_PREFIX: &str = "$MQTT.rmsgs.";
/// Prefix of the deliver subjects of message consumers.
pub const DELIVER_PREFIX: &str = "$MQTT.sub.";
/// Prefix of the deliver subjects of PUBREL consumers.
pub const DELIVER_RELEASE_PREFIX: &str = "$MQTT.deliver.pubrel.";
/// Prefix of the names of PUBREL consumers.
pub const RELEASE_CONSUMER_PREFIX: &str = "$MQTT_PUBREL_";
/// Prefix of the subjects reserved for the server, to which clients cannot subscribe.
pub const OWN_PREFIX: &[u8] = b"$MQTT.";

/// Header: the QoS of a message, followed by its PUBLISH flags if they are still needed.
pub const PUBLISHED: &str = "Nmqtt-Pub";
/// Header: the subject of a message that waits for its PUBREL.
pub const SUBJECT: &str = "Nmqtt-Subject";
/// Header: that subject after the account's subject mappings.
pub const MAPPED: &str = "Nmqtt-Mapped";
/// Header: the packet identifier of a PUBREL.
pub const RELEASE: &str = "Nmqtt-PubRel";
/// Header: topic of a retained message.
pub const RETAINED_TOPIC: &str = "Nmqtt-RTopic";
/// Header: flags of a retained message.
pub const RETAINED_FLAGS: &str = "Nmqtt-RFlags";
/// Header: server that retained a message.
pub const RETAINED_ORIGIN: &str = "Nmqtt-ROrigin";
/// Header: user who published a retained message.
pub const RETAINED_SOURCE: &str = "Nmqtt-RSource";

/// Whether the client id `id` can be a token of a subject.
#[must_use]
pub fn is_token(id: &str) -> bool {
    !id.contains([' ', '\t', '\r', '\n', '\x0c', '.', '*', '>'])
}

/// Encodes a header block as nats-server does, without a space after the colon.
#[must_use]
pub fn headers(fields: &[(&str, &[u8])]) -> Vec<u8> {
    let mut block = b"NATS/1.0\r\n".to_vec();
    for (name, value) in fields {
        block.extend_from_slice(name.as_bytes());
        block.push(b':');
        block.extend_from_slice(value);
        block.extend_from_slice(b"\r\n");
    }
    block.extend_from_slice(b"\r\n");
    block
}

/// Parses the QoS from the value of [`PUBLISHED`].
#[must_use]
pub fn published_qos(value: &[u8]) -> Option<QoS> {
    QoS::from_number(value.first()?.checked_sub(b'0')?)
}

/// Parses the PUBLISH flags from the last hex digit of [`PUBLISHED`] or [`RETAINED_FLAGS`].
#[must_use]
pub fn flags(value: &[u8]) -> Option<u8> {
    char::from(*value.last()?)
        .to_digit(16)
        .and_then(|digit| u8::try_from(digit).ok())
}

/// Encodes PUBLISH flags as the last hex digit of [`PUBLISHED`] or [`RETAINED_FLAGS`].
#[must_use]
pub fn flag_digit(flags: u8) -> u8 {
    b"0123456789abcdef"[usize::from(flags & 0x0f)]
}

/// Extracts the QoS from PUBLISH flags.
#[must_use]
pub fn flags_qos(flags: u8) -> QoS {
    QoS::from_number(flags >> 1 & 3).unwrap_or_default()
}

/// The stored record of a session.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Session {
    /// The server that wrote the record.
    #[serde(default)]
    pub origin: String,
    /// The client id.
    #[serde(default)]
    pub id: String,
    /// Whether it is a clean session, which ends with its connection.
    #[serde(default, skip_serializing_if = "is_false")]
    pub clean: bool,
    /// Subscriptions: QoS by subject.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub subs: BTreeMap<String, u8>,
    /// Consumer configs of the QoS 1 and 2 subscriptions, by subscription.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub cons: BTreeMap<String, Value>,
    /// Config of the PUBREL consumer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pubrel: Option<Value>,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
const fn is_false(value: &bool) -> bool {
    !*value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_record_of_nats_server_parses() {
        let text = r#"{"origin":"o","id":"cl1","subs":{"foo.\u003e":2},"cons":{"foo fwc":{"ack_wait":3}},"pubrel":{}}"#;
        let session: Session = serde_json::from_str(text).unwrap();
        assert_eq!((session.subs["foo.>"], session.clean), (2, false));
        let round_trip: Session = serde_json::from_str(&serde_json::to_string(&session).unwrap()).unwrap();
        assert_eq!(round_trip, session);
        let empty = Session {
            id: "a".into(),
            clean: true,
            ..Session::default()
        };
        let text = serde_json::to_string(&empty).unwrap();
        assert_eq!(text, r#"{"origin":"","id":"a","clean":true}"#);
    }

    #[test]
    fn headers_keep_qos_and_flags() {
        assert_eq!(
            headers(&[(PUBLISHED, b"25"), (SUBJECT, b"a")]),
            b"NATS/1.0\r\nNmqtt-Pub:25\r\nNmqtt-Subject:a\r\n\r\n"
        );
        assert_eq!(published_qos(b"25"), Some(QoS::ExactlyOnce));
        assert_eq!(flags(b"25").map(flags_qos), Some(QoS::ExactlyOnce));
        for bad in [&b""[..], b"9", b"x"] {
            assert_eq!(published_qos(bad), None);
        }
        assert!((0..16).all(|n| flags(&[flag_digit(n)]) == Some(n)));
    }
}
