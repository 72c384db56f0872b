//! Encodes the packets that a server sends, in the version of the client.

use super::properties::{self as id, is_topic_name};
use super::{Properties, Version, reason};
use crate::encode::{self, Delivery, put_length};
use crate::topic;

/// What an accepting CONNACK tells an MQTT 5 client.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Terms {
    /// Session Present: a stored session is resumed.
    pub session_present: bool,
    /// Receive Maximum: the most unacknowledged QoS 1 and 2 messages that the server accepts.
    pub receive_maximum: u16,
    /// The highest Topic Alias that the server accepts.
    pub topic_alias_maximum: u16,
    /// Maximum Packet Size that the server accepts, in bytes.
    pub maximum_packet_size: u32,
    /// Whether the Maximum QoS is 1.
    pub rejects_qos2: bool,
    /// Session Expiry Interval in seconds, if the server overrides the client's.
    pub session_expiry_s: Option<u32>,
    /// Server Keep Alive in seconds, if the server overrides the client's.
    pub keep_alive_s: Option<u16>,
    /// Assigned Client Identifier, if the client has sent none.
    pub assigned_id: Option<String>,
}

/// A packet from the server, other than PUBLISH.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Control {
    /// A CONNACK that accepts the connection.
    Accept(Terms),
    /// A CONNACK with this reason code.
    Refuse(u8),
    /// PUBACK, PUBREC, PUBREL or PUBCOMP.
    Ack {
        /// Type and flags, such as [`encode::PUBACK`].
        kind: u8,
        /// Packet identifier.
        id: u16,
        /// Reason code.
        reason: u8,
    },
    /// SUBACK.
    SubAck {
        /// Packet identifier.
        id: u16,
        /// For each filter, the granted QoS or the reason code of the failure.
        codes: Vec<u8>,
    },
    /// UNSUBACK.
    UnsubAck {
        /// Packet identifier.
        id: u16,
        /// A reason code for each filter.
        codes: Vec<u8>,
    },
    /// PINGRESP.
    Pong,
    /// A DISCONNECT with this reason code.
    Disconnect(u8),
}

/// A message for a subscriber, without its payload.
#[derive(Debug, Clone, Copy, Default)]
pub struct Outgoing<'a> {
    /// The NATS subject, which becomes the topic.
    pub subject: &'a [u8],
    /// The NATS header block, which becomes the properties.
    pub headers: &'a [u8],
    /// The NATS reply subject, which becomes the Response Topic unless the headers have one.
    pub reply: Option<&'a [u8]>,
    /// The Subscription Identifiers of the matching subscriptions. Zeros are left out.
    pub subscription_ids: &'a [u32],
    /// How long the message has waited, which is deducted from its expiry.
    pub age_s: u32,
    /// QoS, flags and packet identifier.
    pub delivery: Delivery,
}

/// Encodes the packets for one client.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Encoder {
    /// The client's protocol version.
    pub version: Version,
    /// Maximum Packet Size that the client accepts, in bytes.
    pub maximum_packet_size: Option<u32>,
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    let len = u16::try_from(bytes.len()).unwrap_or(u16::MAX);
    out.extend_from_slice(&len.to_be_bytes());
    out.extend_from_slice(&bytes[..usize::from(len)]);
}

fn put_property(out: &mut Vec<u8>, id: u8, value: &[u8]) {
    out.push(id);
    out.extend_from_slice(value);
}

fn put_sized_property(out: &mut Vec<u8>, id: u8, value: Option<&[u8]>) {
    if let Some(value) = value {
        out.push(id);
        put_bytes(out, value);
    }
}

/// `bytes`, prefixed with their length.
fn sized(bytes: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(bytes.len() + 4);
    put_length(&mut out, bytes.len());
    out.extend_from_slice(bytes);
    out
}

fn put_packet(out: &mut Vec<u8>, first: u8, parts: &[&[u8]]) {
    out.push(first);
    out.extend(sized(&parts.concat()));
}

impl Terms {
    fn properties(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_property(&mut out, id::RECEIVE_MAXIMUM, &self.receive_maximum.to_be_bytes());
        put_property(
            &mut out,
            id::TOPIC_ALIAS_MAXIMUM,
            &self.topic_alias_maximum.to_be_bytes(),
        );
        put_property(
            &mut out,
            id::MAXIMUM_PACKET_SIZE,
            &self.maximum_packet_size.to_be_bytes(),
        );
        if self.rejects_qos2 {
            put_property(&mut out, id::MAXIMUM_QOS, &[1]);
        }
        if let Some(seconds) = self.session_expiry_s {
            put_property(&mut out, id::SESSION_EXPIRY, &seconds.to_be_bytes());
        }
        if let Some(seconds) = self.keep_alive_s {
            put_property(&mut out, id::SERVER_KEEP_ALIVE, &seconds.to_be_bytes());
        }
        let assigned_id = self.assigned_id.as_deref().map(str::as_bytes);
        put_sized_property(&mut out, id::ASSIGNED_CLIENT_ID, assigned_id);
        out
    }
}

impl Outgoing<'_> {
    fn properties(&self) -> Vec<u8> {
        let own = Properties::from_headers(self.headers);
        let mut out = Vec::new();
        if own.is_utf8 {
            put_property(&mut out, id::PAYLOAD_FORMAT, &[1]);
        }
        if let Some(expiry_s) = own.message_expiry_s {
            let left_s = expiry_s.saturating_sub(self.age_s);
            put_property(&mut out, id::MESSAGE_EXPIRY, &left_s.to_be_bytes());
        }
        let response_topic = own.response_topic.or_else(|| {
            let topic = topic::name_of(self.reply?)?;
            is_topic_name(&topic).then_some(topic)
        });
        for (id, text) in [
            (id::CONTENT_TYPE, &own.content_type),
            (id::RESPONSE_TOPIC, &response_topic),
        ] {
            put_sized_property(&mut out, id, text.as_deref().map(str::as_bytes));
        }
        put_sized_property(&mut out, id::CORRELATION, own.correlation.as_deref());
        for (name, value) in &own.user {
            put_sized_property(&mut out, id::USER, Some(name.as_bytes()));
            put_bytes(&mut out, value.as_bytes());
        }
        for subscription_id in self.subscription_ids.iter().filter(|id| **id > 0) {
            out.push(id::SUBSCRIPTION_ID);
            put_length(&mut out, *subscription_id as usize);
        }
        out
    }
}

impl Encoder {
    /// Appends `packet`, or nothing if the client's version has no such packet.
    pub fn control(self, out: &mut Vec<u8>, packet: &Control) {
        let is_v5 = self.version == Version::V5;
        match packet {
            Control::Accept(terms) if is_v5 => {
                let flags = u8::from(terms.session_present);
                put_packet(
                    out,
                    0x20,
                    &[&[flags, reason::SUCCESS], &sized(&terms.properties())],
                );
            }
            Control::Accept(terms) => encode::connack(out, terms.session_present, encode::ACCEPTED),
            Control::Refuse(reason) if is_v5 => out.extend_from_slice(&[0x20, 3, 0, *reason, 0]),
            Control::Refuse(reason) => {
                if let Some(code) = reason::return_code(*reason) {
                    encode::connack(out, false, code);
                }
            }
            Control::Ack { kind, id, reason } if is_v5 && *reason != reason::SUCCESS => {
                put_packet(out, *kind, &[&id.to_be_bytes(), &[*reason]]);
            }
            Control::Ack { kind, id, .. } => encode::ack(out, *kind, *id),
            Control::SubAck { id, codes } if is_v5 => {
                put_packet(out, 0x90, &[&id.to_be_bytes(), &[0], codes])
            }
            Control::SubAck { id, codes } => {
                let codes = codes.iter().map(|code| encode::SUBSCRIPTION_REFUSED.min(*code));
                encode::suback(out, *id, &codes.collect::<Vec<_>>());
            }
            Control::UnsubAck { id, codes } if is_v5 => {
                put_packet(out, 0xb0, &[&id.to_be_bytes(), &[0], codes])
            }
            Control::UnsubAck { id, .. } => encode::unsuback(out, *id),
            Control::Pong => out.extend_from_slice(encode::PONG),
            // With an empty Reason String, because paho-mqtt up to 2.1 ignores the code of a shorter packet.
            Control::Disconnect(reason) if is_v5 => {
                out.extend_from_slice(&[0xe0, 5, *reason, 3, id::REASON_STRING, 0, 0])
            }
            Control::Disconnect(_) => {}
        }
    }

    /// The start of the PUBLISH for `message`, up to its payload of `len` bytes. `None` if it is too large for the client.
    #[must_use]
    pub fn publish_head(self, message: &Outgoing<'_>, len: usize) -> Option<Vec<u8>> {
        let mut topic = Vec::with_capacity(message.subject.len());
        topic::from_subject(message.subject, &mut topic);
        let properties = match self.version {
            Version::V3 => Vec::new(),
            Version::V5 => sized(&message.properties()),
        };
        let mut head = Vec::with_capacity(topic.len() + properties.len() + 10);
        encode::publish_head(&mut head, &topic, message.delivery, properties.len() + len).then_some(())?;
        head.extend_from_slice(&properties);
        let fits = |max| head.len() + len <= max as usize;
        self.maximum_packet_size.is_none_or(fits).then_some(head)
    }
}
