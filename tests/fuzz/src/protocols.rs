//! Targets for the wire protocols. The crates' own `fuzz` modules hold most of the checks.

use natterjack_mqtt::topic;
use natterjack_proto::route::{RouteOp, RouteParser, Scope};
use natterjack_proto::ws::{self, Deflater, Opcode};
use natterjack_proto::{ClientOp, ClientParser, Connect, Info, Step, fuzz};

use crate::seeds::{self, Seeds};

pub(crate) fn client(input: &[u8]) {
    fuzz::fuzz_one(input);
    let _unused = (Connect::parse(input), Info::parse(input));
    let mut rest = input;
    while let Step::Op { op, len } = ClientParser::default().parse(rest) {
        if let ClientOp::Connect { json } = op {
            let _unused = Connect::parse(json).map_err(|error| error.to_string());
        }
        rest = &rest[len..];
    }
}

pub(crate) fn client_seeds(seeds: &mut Seeds) {
    seeds.add_files("crates/proto/corpus", "");
    seeds.add_literals("crates/proto/src");
    // What the connections of each case send.
    let sent = |case: &str| {
        let lines = case.lines().filter_map(|line| line.get(1..)?.strip_prefix("> "));
        lines
            .flat_map(|line| seeds::unescape(format!("{line}\r\n").as_bytes()))
            .collect()
    };
    let transcripts = seeds::texts("tests/conformance/protocol");
    seeds.add_texts(transcripts.iter().flat_map(|text| text.split("\n=== ")).map(sent));
}

/// Routes, gateways and leaf nodes.
pub(crate) fn route(input: &[u8]) {
    fuzz::fuzz_servers(input);
    for scope in [Scope::Accounts, Scope::LeafNode] {
        let parser = RouteParser {
            scope,
            ..RouteParser::default()
        };
        if let Step::Op {
            op: RouteOp::Info { json } | RouteOp::Connect { json },
            ..
        } = parser.parse(input)
        {
            fuzz::fuzz_handshakes(json);
        }
    }
}

pub(crate) fn route_seeds(seeds: &mut Seeds) {
    seeds.add_literals("crates/proto/src/route");
    seeds.add_literals("crates/proto/src/leaf.rs");
    seeds.add_literals("tests/tests/leafnodes");
}

pub(crate) fn mqtt(input: &[u8]) {
    natterjack_mqtt::fuzz::fuzz_one(input);
    topic::from_subject(input, &mut Vec::new());
    let _unused = topic::filter_to_subject(&String::from_utf8_lossy(input));
}

pub(crate) fn mqtt_seeds(seeds: &mut Seeds) {
    seeds.add_files("crates/mqtt/corpus", "");
    seeds.add_literals("crates/mqtt/src");
}

pub(crate) fn websocket(input: &[u8]) {
    fuzz::fuzz_ws(input);
    // Clients mask their frames.
    let (mut decoder, mut frames, mut at) = (ws::Decoder::new(true, true), input.to_vec(), 0);
    while at < frames.len()
        && let Ok(step) = decoder.step(&mut frames[at..])
    {
        at += step.used;
    }
}

pub(crate) fn websocket_seeds(seeds: &mut Seeds) {
    seeds.add_literals("crates/proto/src/ws");
    seeds.add_literals("tests/tests/connections/websocket.rs");
    let (plain, mut packed) = (b"PUB a 2\r\nhi\r\n".repeat(12), Vec::new());
    assert!(Deflater::default().pack([&plain[..]].into_iter(), &mut packed));
    for (payload, is_compressed) in [(&plain, false), (&packed, true)] {
        let mut frame = Vec::new();
        ws::put_header(&mut frame, Opcode::Binary, payload.len(), is_compressed);
        seeds.add([&frame[..], payload].concat());
        frame[1] |= 0x80;
        seeds.add([&frame[..], &[0; 4], payload].concat());
    }
    seeds.add(packed);
}
