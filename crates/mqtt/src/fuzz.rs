//! Entry point for fuzzers: no input may panic, and the result must not depend on how the input is split into reads.

use crate::message::{Message, property_lines};
use crate::v5::encode::{Encoder, Outgoing};
use crate::v5::{Decoder, Properties, Version};
use crate::{Packet, Step, topic};

const MAX_PAYLOAD: usize = 1 << 20;

/// Parses `input` as the packets of each version, and takes it as the headers of a NATS message.
///
/// # Panics
/// If the result depends on the reads, or a topic or property changes on its way through NATS.
pub fn fuzz_one(input: &[u8]) {
    for version in [None, Some(Version::V5)] {
        compare_chunking(input, version);
    }
    check_properties(&Properties::from_headers(&[b"NATS/1.0\r\n", input].concat()));
}

/// Parses `input` in one piece, then again one byte at a time, and compares the results.
fn compare_chunking(input: &[u8], version: Option<Version>) {
    let mut decoder = Decoder { version };
    let mut at_once = Vec::new();
    let mut rest = input;
    let error_at_once = loop {
        match decoder.decode(rest, MAX_PAYLOAD) {
            Ok(Step::Packet { packet, len }) => {
                assert!(len > 1 && len <= rest.len(), "consumed {len} of {}", rest.len());
                check(&packet);
                at_once.push(packet);
                rest = &rest[len..];
            }
            Ok(Step::Incomplete { needed }) => {
                assert!(
                    needed.is_none_or(|needed| needed > rest.len()),
                    "reported as incomplete, but the input is long enough"
                );
                break None;
            }
            Err(refused) => break Some(refused.error),
        }
    };
    let mut bytewise = Vec::new();
    decoder = Decoder { version };
    let mut start = 0;
    let mut error_bytewise = None;
    for end in 1..=input.len() {
        while let Some(outcome) = match decoder.decode(&input[start..end], MAX_PAYLOAD) {
            Ok(Step::Incomplete { .. }) => None,
            outcome => Some(outcome),
        } {
            match outcome {
                Ok(Step::Packet { packet, len }) => {
                    bytewise.push(packet);
                    start += len;
                }
                Ok(Step::Incomplete { .. }) => {}
                Err(refused) => {
                    error_bytewise = Some(refused.error);
                    break;
                }
            }
        }
        if error_bytewise.is_some() {
            break;
        }
    }
    // The version of an oversized CONNECT, and with it the limit, may be unknown when its length has arrived.
    let is_cut_short = [&error_at_once, &error_bytewise]
        .iter()
        .all(|error| error.is_some())
        && version.is_none();
    assert_eq!(at_once, bytewise, "chunking changed the packets");
    assert!(
        is_cut_short || error_at_once == error_bytewise,
        "chunking changed the error"
    );
}

/// Checks that an accepted topic survives the round trip through its subject, and properties that through headers.
fn check(packet: &Packet<'_>) {
    match packet {
        Packet::Publish(publish) => {
            check_properties(&publish.properties);
            let mut round_trip = Vec::new();
            topic::from_subject(&publish.subject, &mut round_trip);
            assert_eq!(
                round_trip,
                publish.topic.as_bytes(),
                "a topic changed in the round trip"
            );
        }
        Packet::Connect(connect) => {
            check_properties(&connect.properties);
            if let Some(will) = &connect.will {
                check_properties(&will.properties);
            }
        }
        Packet::Subscribe { properties, .. } | Packet::Disconnect { properties, .. } => {
            check_properties(properties)
        }
        _ => {}
    }
}

/// Checks that the properties of a message reach an MQTT 5 subscriber unchanged, and that no stream would act on them.
pub(crate) fn check_properties(properties: &Properties) {
    let lines = properties.to_header_lines();
    let mut headers = Vec::new();
    Message {
        properties: &lines,
        ..Message::default()
    }
    .write_live_headers(&mut headers, false);
    assert_eq!(
        property_lines(&headers),
        lines,
        "a property became a reserved header"
    );
    let encoder = Encoder {
        version: Version::V5,
        ..Encoder::default()
    };
    let outgoing = Outgoing {
        subject: b"a",
        headers: &headers,
        ..Outgoing::default()
    };
    let packet = encoder.publish_head(&outgoing, 0).unwrap_or_default();
    let mut decoder = Decoder {
        version: Some(Version::V5),
    };
    let Ok(Step::Packet {
        packet: Packet::Publish(publish),
        ..
    }) = decoder.decode(&packet, usize::MAX)
    else {
        panic!("an invalid PUBLISH was encoded")
    };
    let mut user = properties.user.clone();
    user.retain(|(name, _)| !name.to_ascii_lowercase().starts_with("natterjack-sender"));
    let expected = Properties {
        is_utf8: properties.is_utf8,
        message_expiry_s: properties.message_expiry_s,
        content_type: properties.content_type.clone(),
        response_topic: properties.response_topic.clone(),
        correlation: properties.correlation.clone(),
        user,
        ..Properties::default()
    };
    assert_eq!(
        publish.properties, expected,
        "a property changed in the round trip"
    );
}
