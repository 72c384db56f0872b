//! Encodes the packets that a server sends, appending them to a buffer.

use prost::encoding::encode_varint;

use crate::QoS;

/// CONNACK return code: connection accepted.
pub const ACCEPTED: u8 = 0;
/// CONNACK return code: unacceptable protocol version.
pub const BAD_VERSION: u8 = 1;
/// CONNACK return code: client id rejected.
pub const BAD_ID: u8 = 2;
/// CONNACK return code: malformed user name or password.
pub const BAD_USER: u8 = 4;
/// CONNACK return code: not authorized.
pub const NOT_AUTHORIZED: u8 = 5;
/// CONNACK return code specific to nats-server: the will has QoS 2, which the configuration rejects.
pub const QOS2_WILL_REFUSED: u8 = 0x10;
/// SUBACK return code: the subscription failed.
pub const SUBSCRIPTION_REFUSED: u8 = 0x80;

/// PINGRESP.
pub const PONG: &[u8] = &[0xd0, 0];

/// Type and flags of PUBACK.
pub const PUBACK: u8 = 0x40;
/// Type and flags of PUBREC.
pub const PUBREC: u8 = 0x50;
/// Type and flags of PUBREL.
pub const PUBREL: u8 = 0x62;
/// Type and flags of PUBCOMP.
pub const PUBCOMP: u8 = 0x70;
const SUBACK: u8 = 0x90;
const UNSUBACK: u8 = 0xb0;

/// Largest value of a packet's Remaining Length field, in bytes.
pub const REMAINING_MAX: usize = 268_435_455;

/// Appends a CONNACK.
pub fn connack(out: &mut Vec<u8>, session_present: bool, code: u8) {
    out.extend_from_slice(&[0x20, 2, u8::from(session_present), code]);
}

/// Appends an acknowledgement that carries only a packet identifier. `kind` is [`PUBACK`], [`PUBREC`], [`PUBREL`] or
/// [`PUBCOMP`].
pub fn ack(out: &mut Vec<u8>, kind: u8, id: u16) {
    out.extend_from_slice(&[kind, 2]);
    out.extend_from_slice(&id.to_be_bytes());
}

/// Appends a SUBACK with one return code per filter.
pub fn suback(out: &mut Vec<u8>, id: u16, codes: &[u8]) {
    out.push(SUBACK);
    put_length(out, 2 + codes.len());
    out.extend_from_slice(&id.to_be_bytes());
    out.extend_from_slice(codes);
}

/// Appends an UNSUBACK.
pub fn unsuback(out: &mut Vec<u8>, id: u16) {
    ack(out, UNSUBACK, id);
}

/// Options of an outgoing PUBLISH.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Delivery {
    /// Quality of service.
    pub qos: QoS,
    /// The RETAIN flag.
    pub retain: bool,
    /// The DUP flag: the client may have received the message before.
    pub dup: bool,
    /// Packet identifier, for QoS 1 and 2.
    pub id: u16,
}

/// Appends the headers of a PUBLISH whose payload has `len` bytes. Returns `false` if the topic or the packet is too
/// long for MQTT.
#[must_use]
pub fn publish_head(out: &mut Vec<u8>, topic: &[u8], options: Delivery, len: usize) -> bool {
    let with_id = options.qos != QoS::AtMostOnce;
    let remaining = 2 + topic.len() + usize::from(with_id) * 2 + len;
    let Ok(topic_len) = u16::try_from(topic.len()) else {
        return false;
    };
    if remaining > REMAINING_MAX {
        return false;
    }
    out.push(0x30 | u8::from(options.dup) << 3 | options.qos.number() << 1 | u8::from(options.retain));
    put_length(out, remaining);
    out.extend_from_slice(&topic_len.to_be_bytes());
    out.extend_from_slice(topic);
    if with_id {
        out.extend_from_slice(&options.id.to_be_bytes());
    }
    true
}

/// Appends `len` as a Variable Byte Integer, which is the same as protobuf's varint.
pub(crate) fn put_length(out: &mut Vec<u8>, len: usize) {
    encode_varint(len as u64, out);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Packet, Parser, Step};

    #[test]
    fn publish_round_trips() {
        for len in [0, 1, 120, 127, 128, 16_383, 16_384, 2_097_152] {
            let mut out = Vec::new();
            let options = Delivery {
                qos: QoS::AtLeastOnce,
                retain: true,
                dup: true,
                id: 513,
            };
            assert!(publish_head(&mut out, b"a/b", options, len));
            out.resize(out.len() + len, b'x');
            let parser = Parser {
                max_payload: usize::MAX,
            };
            let Ok(Step::Packet {
                packet,
                len: consumed,
            }) = parser.parse(&out)
            else {
                panic!("{len} bytes do not parse")
            };
            let Packet::Publish(publish) = packet else {
                panic!("{packet:?}")
            };
            assert_eq!((consumed, publish.payload.len()), (out.len(), len));
            assert_eq!(
                (publish.topic, publish.id, publish.qos),
                ("a/b", 513, options.qos)
            );
            assert!(publish.retain && publish.dup);
        }
    }

    #[test]
    fn lengths_match_the_specification() {
        for (len, expected) in [
            (0, &[0][..]),
            (127, &[0x7f]),
            (128, &[0x80, 1]),
            (16_383, &[0xff, 0x7f]),
            (16_384, &[0x80, 0x80, 1]),
            (2_097_151, &[0xff, 0xff, 0x7f]),
            (2_097_152, &[0x80, 0x80, 0x80, 1]),
            (REMAINING_MAX, &[0xff, 0xff, 0xff, 0x7f]),
        ] {
            let mut out = Vec::new();
            put_length(&mut out, len);
            assert_eq!(out, expected, "{len}");
        }
    }

    #[test]
    fn oversized_publish_is_not_encoded() {
        let mut out = Vec::new();
        let options = Delivery::default();
        assert!(!publish_head(&mut out, &[b'a'; 65_536], options, 0));
        assert!(!publish_head(&mut out, b"a", options, REMAINING_MAX));
        assert!(out.is_empty());
    }

    #[test]
    fn acks_match_the_specification() {
        let mut out = Vec::new();
        connack(&mut out, true, 0);
        ack(&mut out, PUBREL, 7);
        suback(&mut out, 1, &[0, 0x80]);
        unsuback(&mut out, 2);
        let expected = [
            0x20, 2, 1, 0, 0x62, 2, 0, 7, 0x90, 4, 0, 1, 0, 0x80, 0xb0, 2, 0, 2,
        ];
        assert_eq!(out, expected);
    }
}
