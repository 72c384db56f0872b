//! Parses the packets of clients in place. The body of a packet is parsed only once it is complete.

mod connect;
mod fields;
#[cfg(test)]
mod tests;

pub use connect::{Connect, Refused, Will};

use crate::encode::REMAINING_MAX;
use crate::error::PacketError;
use crate::{QoS, topic};
use fields::Fields;

/// Largest overhead of a PUBLISH, in bytes: topic, topic length, packet identifier and fixed header.
const OVERHEAD_MAX: usize = 65_535 + 2 + 2 + 5;

/// A PUBLISH from a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Publish<'a> {
    /// Topic of the message.
    pub topic: &'a str,
    /// The topic as a NATS subject.
    pub subject: Vec<u8>,
    /// Payload of the message.
    pub payload: &'a [u8],
    /// Quality of service.
    pub qos: QoS,
    /// Packet identifier; 0 with QoS 0.
    pub id: u16,
    /// The RETAIN flag.
    pub retain: bool,
    /// The DUP flag: the client may have sent the message before.
    pub dup: bool,
}

impl Publish<'_> {
    /// The flags of the fixed header: DUP, QoS and RETAIN.
    #[must_use]
    pub fn flags(&self) -> u8 {
        u8::from(self.dup) << 3 | self.qos.number() << 1 | u8::from(self.retain)
    }
}

/// A filter in a SUBSCRIBE.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Filter<'a> {
    /// The topic filter.
    pub topic: &'a str,
    /// The requested QoS.
    pub qos: QoS,
}

/// A packet from a client.
#[derive(Debug, Clone, PartialEq)]
pub enum Packet<'a> {
    /// CONNECT.
    Connect(Box<Connect<'a>>),
    /// PUBLISH.
    Publish(Publish<'a>),
    /// PUBACK: the client has received a QoS 1 message.
    PubAck(u16),
    /// PUBREC: the client has received a QoS 2 message.
    PubRec(u16),
    /// PUBREL: the client releases its QoS 2 message for delivery.
    PubRel(u16),
    /// PUBCOMP: the client has completed a QoS 2 delivery.
    PubComp(u16),
    /// SUBSCRIBE.
    Subscribe {
        /// Packet identifier.
        id: u16,
        /// The filters.
        filters: Vec<Filter<'a>>,
    },
    /// UNSUBSCRIBE.
    Unsubscribe {
        /// Packet identifier.
        id: u16,
        /// The filters.
        filters: Vec<&'a str>,
    },
    /// PINGREQ.
    Ping,
    /// DISCONNECT.
    Disconnect,
}

/// Result of one call to the parser.
#[derive(Debug, PartialEq)]
pub enum Step<'a> {
    /// A complete packet.
    Packet {
        /// The packet.
        packet: Packet<'a>,
        /// Number of bytes consumed.
        len: usize,
    },
    /// More input is needed.
    Incomplete {
        /// Size of the complete packet in bytes, if already known.
        needed: Option<usize>,
    },
}

/// Parses packets.
#[derive(Debug, Clone, Copy)]
pub struct Parser {
    /// Largest payload accepted, in bytes.
    pub max_payload: usize,
}

impl Parser {
    /// Parses the packet at the start of `bytes`.
    ///
    /// # Errors
    /// If the packet is malformed or too large.
    pub fn parse<'a>(&self, bytes: &'a [u8]) -> Result<Step<'a>, Refused<'a>> {
        let Some(first) = bytes.first() else {
            return Ok(Step::Incomplete { needed: None });
        };
        let Some((len, start)) = remaining_length(&bytes[1..])? else {
            return Ok(Step::Incomplete { needed: None });
        };
        if len > self.max_payload.saturating_add(OVERHEAD_MAX) {
            let max = self.max_payload;
            return Err(PacketError::TooLarge { size: len, max }.into());
        }
        let packet_len = 1 + start + len;
        check_fixed_header(*first, len)?;
        let Some(body) = bytes.get(1 + start..packet_len) else {
            let needed = Some(packet_len);
            return Ok(Step::Incomplete { needed });
        };
        let packet = parse_body(*first, body)?;
        Ok(Step::Packet {
            packet,
            len: packet_len,
        })
    }
}

/// Decodes the Remaining Length field. Returns its value and its own size in bytes.
fn remaining_length(bytes: &[u8]) -> Result<Option<(usize, usize)>, PacketError> {
    let mut len = 0;
    for (n, byte) in bytes.iter().take(4).enumerate() {
        len |= usize::from(byte & 0x7f) << (7 * n);
        if byte & 0x80 == 0 {
            debug_assert!(len <= REMAINING_MAX, "four groups of seven bits");
            return Ok(Some((len, n + 1)));
        }
    }
    if bytes.len() >= 4 {
        return Err(PacketError::Length);
    }
    Ok(None)
}

/// Validates the flags and the Remaining Length against the packet type.
fn check_fixed_header(first: u8, len: usize) -> Result<(), PacketError> {
    let (kind, flags) = (first & 0xf0, first & 0x0f);
    let expected = match kind {
        0x30 => return Ok(()),
        0x60 | 0x80 | 0xa0 => 2,
        0x10 | 0x40 | 0x50 | 0x70 | 0xc0 | 0xe0 => 0,
        _ => return Err(PacketError::UnknownType(kind >> 4)),
    };
    if flags != expected {
        return Err(PacketError::Flags { flags, kind });
    }
    let fixed = match kind {
        0x40 | 0x50 | 0x60 | 0x70 => 2,
        0xc0 | 0xe0 => 0,
        _ => return Ok(()),
    };
    if len != fixed {
        return Err(PacketError::RemainingLength { len, kind });
    }
    Ok(())
}

fn parse_body(first: u8, body: &[u8]) -> Result<Packet<'_>, Refused<'_>> {
    let mut fields = Fields(body);
    Ok(match first & 0xf0 {
        0x10 => Packet::Connect(Box::new(connect::parse(body)?)),
        0x30 => Packet::Publish(publish(first, &mut fields)?),
        0x40 => Packet::PubAck(fields.packet_id()?),
        0x50 => Packet::PubRec(fields.packet_id()?),
        0x60 => Packet::PubRel(fields.packet_id()?),
        0x70 => Packet::PubComp(fields.packet_id()?),
        0x80 => subscribe(&mut fields)?,
        0xa0 => unsubscribe(&mut fields)?,
        0xc0 => Packet::Ping,
        _ => Packet::Disconnect,
    })
}

fn publish<'a>(first: u8, fields: &mut Fields<'a>) -> Result<Publish<'a>, PacketError> {
    let level = first >> 1 & 3;
    let qos = QoS::from_number(level).ok_or(PacketError::QoS(level))?;
    let topic = fields.string("topic")?;
    if topic.is_empty() {
        return Err(PacketError::EmptyTopic);
    }
    let subject = topic::to_subject(topic)?;
    let mut id = 0;
    if qos != QoS::AtMostOnce {
        id = fields.number("packet identifier")?;
        if id == 0 {
            return Err(PacketError::ZeroPublishId(level));
        }
    }
    Ok(Publish {
        topic,
        subject,
        payload: fields.0,
        qos,
        id,
        retain: first & 1 != 0,
        dup: first & 8 != 0,
    })
}

fn subscribe<'a>(fields: &mut Fields<'a>) -> Result<Packet<'a>, PacketError> {
    let id = fields.packet_id()?;
    let mut filters = Vec::new();
    while !fields.0.is_empty() {
        let topic = filter(fields)?;
        let level = fields.byte("QoS")?;
        let qos = QoS::from_number(level).ok_or(PacketError::SubscribeQoS(level))?;
        filters.push(Filter { topic, qos });
    }
    if filters.is_empty() {
        return Err(PacketError::NoFilter("subscribe"));
    }
    Ok(Packet::Subscribe { id, filters })
}

fn unsubscribe<'a>(fields: &mut Fields<'a>) -> Result<Packet<'a>, PacketError> {
    let id = fields.packet_id()?;
    let mut filters = Vec::new();
    while !fields.0.is_empty() {
        filters.push(filter(fields)?);
    }
    if filters.is_empty() {
        return Err(PacketError::NoFilter("unsubscribe"));
    }
    Ok(Packet::Unsubscribe { id, filters })
}

fn filter<'a>(fields: &mut Fields<'a>) -> Result<&'a str, PacketError> {
    let topic = fields.string("topic filter")?;
    if topic.is_empty() {
        return Err(PacketError::EmptyFilter);
    }
    Ok(topic)
}

/// Checks that the first bytes from a client can be the start of a CONNECT.
///
/// # Errors
/// If they start another packet or an HTTP request.
pub fn check_first(bytes: &[u8]) -> Result<(), PacketError> {
    match bytes.first() {
        Some(first) if first & 0xf0 != 0x10 => {
            if bytes.starts_with(b"GET ") {
                return Err(PacketError::Http);
            }
            Err(PacketError::NotConnect(first & 0xf0))
        }
        _ => Ok(()),
    }
}
