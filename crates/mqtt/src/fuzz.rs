//! Entry point for fuzzers: no input may panic, and the result must not depend on how the input is split into reads.

use crate::{Packet, Parser, Step, topic};

/// Parses `input` in one piece, then again one byte at a time, and compares the results.
///
/// # Panics
/// If the results differ.
pub fn fuzz_one(input: &[u8]) {
    let parser = Parser { max_payload: 1 << 20 };
    let mut at_once = Vec::new();
    let mut rest = input;
    let error_at_once = loop {
        match parser.parse(rest) {
            Ok(Step::Packet { packet, len }) => {
                assert!(len > 1 && len <= rest.len(), "consumed {len} of {}", rest.len());
                check(&packet);
                at_once.push(format!("{packet:?}"));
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
    let mut start = 0;
    let mut error_bytewise = None;
    for end in 1..=input.len() {
        while let Some(outcome) = match parser.parse(&input[start..end]) {
            Ok(Step::Incomplete { .. }) => None,
            outcome => Some(outcome),
        } {
            match outcome {
                Ok(Step::Packet { packet, len }) => {
                    bytewise.push(format!("{packet:?}"));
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
    assert_eq!(
        (at_once, error_at_once),
        (bytewise, error_bytewise),
        "chunking changed the outcome"
    );
}

/// Checks that an accepted topic survives the round trip through its subject.
fn check(packet: &Packet<'_>) {
    if let Packet::Publish(publish) = packet {
        let mut round_trip = Vec::new();
        topic::from_subject(&publish.subject, &mut round_trip);
        assert_eq!(
            round_trip,
            publish.topic.as_bytes(),
            "a topic changed in the round trip"
        );
    }
}
