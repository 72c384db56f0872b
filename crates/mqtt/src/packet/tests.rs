//! Tests of valid and invalid client packets. The error texts are those that nats-server logs.

use proptest::prelude::*;

use super::*;
use crate::fuzz::fuzz_one;

const PARSER: Parser = Parser { max_payload: 1 << 20 };

fn text(text: &[u8]) -> Vec<u8> {
    let len = u16::try_from(text.len()).unwrap().to_be_bytes();
    [&len[..], text].concat()
}

fn packet(first: u8, parts: &[&[u8]]) -> Vec<u8> {
    let body = parts.concat();
    assert!(body.len() < 128, "one byte of length");
    [&[first, u8::try_from(body.len()).unwrap()][..], &body].concat()
}

fn connect(flags: u8, payload: &[&[u8]]) -> Vec<u8> {
    let head = [&text(b"MQTT")[..], &[4, flags, 0, 60]].concat();
    let payload: Vec<u8> = payload.iter().flat_map(|field| text(field)).collect();
    packet(0x10, &[&head, &payload])
}

/// Returns the error text and the CONNACK return code for an invalid packet.
fn parse_error(bytes: &[u8]) -> (String, Option<u8>) {
    match PARSER.parse(bytes) {
        Err(refused) => (refused.error.to_string(), refused.error.return_code()),
        other => panic!("{other:?}"),
    }
}

fn parse_complete(bytes: &[u8]) -> Packet<'_> {
    match PARSER.parse(bytes) {
        Ok(Step::Packet { packet, len }) if len == bytes.len() => packet,
        other => panic!("{other:?}"),
    }
}

#[test]
fn connect_has_all_its_fields() {
    let bytes = connect(0xf6, &[b"cl", b"w/x", b"bye", b"joe", b"\xff\0"]);
    let Packet::Connect(connect) = parse_complete(&bytes) else {
        panic!("no CONNECT")
    };
    let will = connect.will.as_ref().unwrap();
    assert_eq!(
        (connect.id, connect.clean, connect.keep_alive_s),
        ("cl", true, 60)
    );
    assert_eq!(
        (will.topic, &will.subject[..], will.payload),
        ("w/x", &b"w.x"[..], &b"bye"[..])
    );
    assert_eq!((will.qos, will.retain), (QoS::ExactlyOnce, true));
    assert_eq!(
        (connect.user, connect.password),
        (Some("joe"), Some(&b"\xff\0"[..]))
    );
}

#[test]
fn invalid_connects_have_error_texts_and_return_codes() {
    let named = |name: &[u8], version| packet(0x10, &[&text(name), &[version, 2, 0, 0], &text(b"a")]);
    for (bytes, expected, code) in [
        (
            named(b"MQIsdp", 3),
            "older protocol \"MQIsdp\" not supported",
            None,
        ),
        (named(b"MQTT", 5), "unacceptable protocol version of 5", Some(1)),
        (
            connect(3, &[b"a"]),
            "connect flags reserved bit not set to 0",
            None,
        ),
        (
            connect(0x1e, &[b"a", b"w", b"m"]),
            "if Will flag is set to 1, Will QoS can be 0, 1 or 2, got 3",
            None,
        ),
        (
            connect(0x0a, &[b"a"]),
            "if Will flag is set to 0, Will QoS must be 0 too, got 1",
            None,
        ),
        (
            connect(0x42, &[b"a", b"p"]),
            "password flag set but username flag is not",
            None,
        ),
        (
            connect(0, &[b""]),
            "when client ID is empty, clean session flag must be set to 1",
            Some(2),
        ),
        (
            connect(2, &[b"a.b"]),
            "invalid character in client ID \"a.b\"",
            Some(2),
        ),
        (
            connect(2, &[b"\xff"]),
            "invalid utf8 for client ID \"\\xff\"",
            Some(2),
        ),
        (
            connect(0x82, &[b"a", b""]),
            "empty user name not allowed",
            Some(4),
        ),
        (
            connect(0x82, &[b"a"]),
            "error reading user name: unexpected EOF",
            None,
        ),
        (
            connect(6, &[b"a", b"", b"m"]),
            "empty Will topic not allowed",
            None,
        ),
        (
            packet(0x10, &[&text(b"MQTT"), &[4]]),
            "error reading flags: EOF",
            None,
        ),
    ] {
        assert_eq!(parse_error(&bytes), (expected.to_owned(), code));
    }
}

#[test]
fn a_refused_connect_names_its_client() {
    let bytes = connect(2, &[b"a.b"]);
    assert_eq!(PARSER.parse(&bytes).unwrap_err().id, Some(&b"a.b"[..]));
    assert_eq!(PARSER.parse(&[0x12, 0]).unwrap_err().id, None);
}

#[test]
fn invalid_packets_have_error_texts() {
    for (bytes, expected) in [
        (vec![0x10, 0xff, 0xff, 0xff, 0xff], "malformed variable int"),
        (vec![0x20, 2], "received unknown packet type 2"),
        (vec![0xc1, 0], "invalid fixed header flags 1 for packet type c0"),
        (vec![0xc0, 1], "invalid remaining length 1 for packet type c0"),
        (packet(0x36, &[&text(b"a"), &[0, 1]]), "QoS=3 is invalid in MQTT"),
        (
            packet(0x32, &[&text(b"a"), &[0, 0]]),
            "with QoS=1, packet identifier cannot be 0",
        ),
        (packet(0x30, &[&text(b"")]), "topic cannot be empty"),
        (
            packet(0x30, &[&text(b"a/+")]),
            "wildcards not allowed in publish's topic: \"a/+\"",
        ),
        (
            packet(0x30, &[&text(b"a\0b")]),
            "invalid null character in topic \"a\\x00b\"",
        ),
        (
            packet(0x82, &[&[0, 0], &text(b"a"), &[0]]),
            "packet identifier cannot be 0",
        ),
        (
            packet(0x82, &[&[0, 1]]),
            "subscribe protocol must contain at least 1 topic filter",
        ),
        (
            packet(0x82, &[&[0, 1], &text(b"a"), &[0x81]]),
            "subscribe QoS value must be 0, 1 or 2, got 129",
        ),
        (packet(0x82, &[&[0, 1], &text(b"a")]), "error reading QoS: EOF"),
        (
            packet(0xa2, &[&[0, 1], &text(b"")]),
            "topic filter cannot be empty",
        ),
    ] {
        assert_eq!(parse_error(&bytes), (expected.to_owned(), None));
    }
}

#[test]
fn oversized_packets_are_rejected_from_the_fixed_header() {
    let parser = Parser { max_payload: 10 };
    let refused = parser.parse(&[0x30, 0xff, 0xff, 0x7f]).unwrap_err();
    assert!(matches!(refused.error, PacketError::TooLarge { max: 10, .. }));
}

#[test]
fn subscriptions_keep_their_order() {
    let bytes = packet(0x82, &[&[0, 9], &text(b"a/#"), &[1], &text(b"b"), &[2]]);
    let filters = vec![
        Filter {
            topic: "a/#",
            qos: QoS::AtLeastOnce,
            options: FilterOptions::default(),
        },
        Filter {
            topic: "b",
            qos: QoS::ExactlyOnce,
            options: FilterOptions::default(),
        },
    ];
    let properties = Properties::default();
    assert_eq!(
        parse_complete(&bytes),
        Packet::Subscribe {
            id: 9,
            filters,
            properties
        }
    );
}

#[test]
fn the_fuzz_corpus_passes() {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/corpus");
    for entry in std::fs::read_dir(folder).unwrap() {
        fuzz_one(&std::fs::read(entry.unwrap().path()).unwrap());
    }
}

proptest! {
    #[test]
    fn random_bytes_parse_the_same_in_any_chunks(bytes in proptest::collection::vec(any::<u8>(), 0..80)) {
        fuzz_one(&bytes);
    }

    #[test]
    fn almost_valid_packets_parse_the_same_in_any_chunks(
        first in prop::sample::select(vec![0x10u8, 0x30, 0x32, 0x34, 0x40, 0x62, 0x82, 0xa2, 0xc0, 0xe0]),
        parts in proptest::collection::vec("[a/+#. ]{0,4}", 0..4),
        tail in proptest::collection::vec(0u8..4, 0..4),
    ) {
        let parts: Vec<u8> = parts.iter().flat_map(|part| text(part.as_bytes())).collect();
        fuzz_one(&packet(first, &[&parts, &tail]));
        fuzz_one(&packet(first, &[&[0, 1], &parts, &tail]));
    }
}
