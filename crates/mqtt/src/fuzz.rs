//! Entry point for fuzzers: no input may panic, and the result must not depend on how the input is split into reads.

use crate::{Packet, Parser, Step, topic};

/// Parses `input` in one piece, then again one byte at a time, and compares the results.
///
/// # Panics
/// If the results differ.
pub fn fuzz_one(input: &[u8]) {
    let parser = Parser { max_payload: 1 << 20 };
    let mut whole = Vec::new();
    let mut rest = input;
    let ended = loop {
        match parser.parse(rest) {
            Ok(Step::Packet { packet, len }) => {
                assert!(len > 1 && len <= rest.len(), "consumed {len} of {}", rest.len());
                check(&packet);
                whole.push(format!("{packet:?}"));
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
    let mut growing = Vec::new();
    let mut start = 0;
    let mut failed = None;
    for end in 1..=input.len() {
        while let Some(outcome) = match parser.parse(&input[start..end]) {
            Ok(Step::Incomplete { .. }) => None,
            outcome => Some(outcome),
        } {
            match outcome {
                Ok(Step::Packet { packet, len }) => {
                    growing.push(format!("{packet:?}"));
                    start += len;
                }
                Ok(Step::Incomplete { .. }) => {}
                Err(refused) => {
                    failed = Some(refused.error);
                    break;
                }
            }
        }
        if failed.is_some() {
            break;
        }
    }
    assert_eq!((whole, ended), (growing, failed), "chunking changed the outcome");
}

/// Checks that an accepted topic survives the round trip through its subject.
fn check(packet: &Packet<'_>) {
    if let Packet::Publish(publish) = packet {
        let mut back = Vec::new();
        topic::from_subject(&publish.subject, &mut back);
        assert_eq!(back, publish.topic.as_bytes(), "a topic changed in the round trip");
    }
}
