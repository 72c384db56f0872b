//! Stamps Sparkplug B death messages with their delivery time.

use std::borrow::Cow;

use natterjack_net::clock;
use prost::encoding::{DecodeContext, WireType, decode_key, encode_key, encode_varint, skip_field};

/// Number of the protobuf field that holds a payload's timestamp, in milliseconds since 1970.
const TIMESTAMP: u32 = 1;

/// The payload that an MQTT subscriber gets. An NDEATH is a will, so its own timestamp is that of the CONNECT.
pub(super) fn delivered_payload<'a>(subject: &[u8], payload: &'a [u8]) -> Cow<'a, [u8]> {
    if !natterjack_mqtt::sparkplug::is_death(subject) {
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
