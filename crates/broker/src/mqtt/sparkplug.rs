//! Sparkplug B awareness: birth messages are retained as certificates, and death messages are stamped with their
//! delivery time.

use std::borrow::Cow;

use natterjack_net::clock;
use prost::encoding::{DecodeContext, WireType, decode_key, encode_key, encode_varint, skip_field};

/// The topic prefix `spBv1.0/` as a subject.
const NAMESPACE: &[u8] = b"spBv1//0.";
/// Prefix that turns the subject of a birth message into that of its certificate.
pub const CERTIFICATES: &[u8] = b"$sparkplug.certificates.";
/// Number of the protobuf field that holds a payload's timestamp, in milliseconds since 1970.
const TIMESTAMP: u32 = 1;

/// The message type in `spBv1.0/<group>/<type>/<node>[/<device>]`.
fn message_type(subject: &[u8]) -> Option<&[u8]> {
    let mut levels = natterjack_subject::tokens(subject.strip_prefix(NAMESPACE)?);
    let kind = levels.nth(1)?;
    matches!(levels.count(), 1 | 2).then_some(kind)
}

pub fn is_birth(subject: &[u8]) -> bool {
    matches!(message_type(subject), Some(b"NBIRTH" | b"DBIRTH"))
}

/// The subject of the birth message, if `subject` is that of a certificate.
pub fn birth_of(subject: &[u8]) -> Option<&[u8]> {
    subject.strip_prefix(CERTIFICATES).filter(|birth| is_birth(birth))
}

/// The payload that an MQTT subscriber gets. An NDEATH is a will, so its own timestamp is that of the CONNECT.
pub fn delivered_payload<'a>(subject: &[u8], payload: &'a [u8]) -> Cow<'a, [u8]> {
    if !matches!(message_type(subject), Some(b"NDEATH" | b"DDEATH")) {
        return Cow::Borrowed(payload);
    }
    let now_ms = u64::try_from(clock::wall().0 / 1_000_000).unwrap_or(0);
    with_timestamp(payload, now_ms).map_or(Cow::Borrowed(payload), Cow::Owned)
}

/// Replaces or appends the timestamp. Returns `None` if the payload before it is not valid protobuf.
fn with_timestamp(payload: &[u8], ms: u64) -> Option<Vec<u8>> {
    let (mut rest, mut kept) = (payload, 0);
    while !rest.is_empty() {
        let (field, wire_type) = decode_key(&mut rest).ok()?;
        skip_field(wire_type, field, &mut rest, DecodeContext::default()).ok()?;
        match (field, wire_type) {
            (TIMESTAMP, WireType::Varint) => break,
            (_, WireType::StartGroup) => return None,
            _ => kept = payload.len() - rest.len(),
        }
    }
    let mut stamped = payload[..kept].to_vec();
    encode_key(TIMESTAMP, WireType::Varint, &mut stamped);
    encode_varint(ms, &mut stamped);
    stamped.extend_from_slice(rest);
    Some(stamped)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn births_name_a_node_and_at_most_a_device() {
        assert!(is_birth(b"spBv1//0.g.NBIRTH.n") && is_birth(b"spBv1//0.g.DBIRTH.n.d"));
        for other in ["g.NBIRTH", "g.DBIRTH.n.d.e", "g.NDATA.n", "NBIRTH.g.n"] {
            assert!(!is_birth(&[NAMESPACE, other.as_bytes()].concat()), "{other}");
        }
    }

    #[test]
    fn only_the_timestamp_changes() {
        let stamped = |payload: &[u8]| with_timestamp(payload, 300);
        assert_eq!(stamped(b"").unwrap(), b"\x08\xac\x02");
        assert_eq!(stamped(b"\x18\x02").unwrap(), b"\x18\x02\x08\xac\x02");
        assert_eq!(
            stamped(b"\x12\x01\x08\x08\x05\x18\x02").unwrap(),
            b"\x12\x01\x08\x08\xac\x02\x18\x02"
        );
        for invalid in [&b"\x12\x7fa"[..], b"\x08", b"\0\0", b"\x13\x14"] {
            assert_eq!(stamped(invalid), None, "{invalid:?}");
        }
    }
}
