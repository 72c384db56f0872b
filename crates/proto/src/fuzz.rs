//! Fuzz targets: no input may panic, and the result must not depend on how the input is split into chunks.

use crate::leaf::{LeafConnect, LeafInfo};
use crate::proxy_protocol::{self, Header};
use crate::route::{RouteConnect, RouteInfo, RouteParser, Scope};
use crate::ws::{Decoder, Dial, Event, Inflater, Request, parse_tunnel_response};
use crate::{ClientParser, Headers, ServerParser, Step};

/// Parses `input` at once and then a byte at a time, and compares the results.
///
/// # Panics
/// If the results differ.
pub fn fuzz_one(input: &[u8]) {
    let parser = ClientParser::default();
    assert_eq!(
        run_client(&parser, input),
        run_growing(&parser, input),
        "chunking changed the outcome"
    );
    let mut rest = input;
    while let Step::Op { len, .. } = ServerParser::default().parse(rest) {
        rest = &rest[len..];
    }
    if let Ok(Header::Proxied { len, .. } | Header::Local { len }) = proxy_protocol::parse(input) {
        assert!(len <= input.len(), "a header longer than the input");
    }
    let headers = Headers::new(input);
    let fields = headers.iter().count();
    assert!(fields <= input.len(), "more fields than bytes");
    let _unused = (headers.get("Nats-Msg-Id"), headers.status());
}

/// Parses `input` as route and leaf node operations, at once and a byte at a time, and as their INFO and CONNECT.
///
/// # Panics
/// If the results differ.
pub fn fuzz_servers(input: &[u8]) {
    for scope in [
        Scope::Accounts,
        Scope::OneAccount,
        Scope::Gateway,
        Scope::LeafNode,
    ] {
        let parser = RouteParser {
            scope,
            ..RouteParser::default()
        };
        assert_eq!(
            run_servers(&parser, input, input.len().max(1)),
            run_servers(&parser, input, 1),
            "chunking changed the outcome"
        );
    }
    fuzz_handshakes(input);
}

/// Parses `input` as the INFO and CONNECT JSON of routes, gateways and leaf nodes, and round-trips each.
///
/// # Panics
/// If an encoded line contains a line break, or does not round-trip.
pub fn fuzz_handshakes(input: &[u8]) {
    // Gateways use the INFO and CONNECT of routes.
    round_trip(input, RouteInfo::parse, RouteInfo::encode);
    round_trip(input, RouteConnect::parse, RouteConnect::encode);
    round_trip(input, LeafInfo::parse, LeafInfo::encode);
    round_trip(input, LeafConnect::parse, LeafConnect::encode);
}

fn round_trip<T>(json: &[u8], parse: fn(&[u8]) -> serde_json::Result<T>, encode: fn(&T, &mut Vec<u8>)) {
    let Ok(value) = parse(json) else { return };
    let (mut line, mut again) = (Vec::new(), Vec::new());
    encode(&value, &mut line);
    assert!(
        !line.trim_ascii_end().contains(&b'\n'),
        "a field contains a line break"
    );
    let after_verb = line.splitn(2, |byte| *byte == b' ').last().unwrap_or_default();
    if let Ok(value) = parse(after_verb) {
        encode(&value, &mut again);
    }
    assert_eq!(line, again, "a written line reads back differently");
}

/// Parses `input` in chunks of `size` bytes. Returns the operations as text, and whether parsing failed.
fn run_servers(parser: &RouteParser, input: &[u8], size: usize) -> (Vec<String>, bool) {
    let (mut seen, mut start, mut end) = (Vec::new(), 0, 0);
    while end < input.len() {
        end = (end + size).min(input.len());
        while start < end {
            match parser.parse(&input[start..end]) {
                Step::Op { op, len } => {
                    assert!(len > 0 && len <= end - start, "consumed {len} of {}", end - start);
                    seen.push(format!("{op:?}"));
                    start += len;
                }
                Step::Incomplete { .. } => break,
                Step::Fail(_) => return (seen, true),
            }
        }
    }
    (seen, false)
}

/// Parses `input` as WebSocket frames, at once and a byte at a time, and as an upgrade request.
///
/// # Panics
/// If the results differ.
pub fn fuzz_ws(input: &[u8]) {
    for compressed in [false, true] {
        assert_eq!(
            run_frames(input, compressed, input.len().max(1)),
            run_frames(input, compressed, 1),
            "chunking changed the outcome"
        );
    }
    if let Ok(Some(request)) = Request::read(input) {
        assert!(request.len <= input.len(), "a request longer than the input");
        let _unused = (request.check(), request.cookie("a"), request.is_last());
    }
    let dial = Dial {
        host: "a".into(),
        path: "/".into(),
        nonce: [0; 16],
        offers_compression: true,
        refuses_masks: true,
    };
    if let (Ok(Some(opened)), _) | (_, Ok(Some(opened))) = (
        dial.parse_response(input).map(|o| o.map(|o| o.len)),
        parse_tunnel_response(input),
    ) {
        assert!(opened <= input.len(), "a response longer than the input");
    }
    let (mut inflater, mut at, mut output) = (Inflater::default(), 0, [0; 64]);
    while let Ok((used, produced)) = inflater.unpack(&input[at..], &mut output) {
        at += used;
        if used + produced == 0 {
            break;
        }
    }
}

/// Decodes `input` in chunks of `size` bytes. Returns the message data, and the control frames and any error as text.
fn run_frames(input: &[u8], compressed: bool, size: usize) -> (Vec<u8>, Vec<String>) {
    let mut decoder = Decoder::new(false, compressed);
    let (mut data, mut seen) = (Vec::new(), Vec::new());
    for piece in input.to_vec().chunks_mut(size) {
        let mut at = 0;
        while at < piece.len() {
            let step = match decoder.step(&mut piece[at..]) {
                Ok(step) => step,
                Err(error) => {
                    seen.push(error.to_string());
                    return (data, seen);
                }
            };
            assert!(step.used > 0, "no progress");
            at += step.used;
            match step.event {
                Event::Data { len, .. } => data.extend_from_slice(&piece[at - len..at]),
                Event::Incomplete => {}
                other => seen.push(format!("{other:?} {:?}", decoder.payload())),
            }
        }
    }
    (data, seen)
}

/// Returns the operations in `input` as text, and the error, if any.
fn run_client(parser: &ClientParser, input: &[u8]) -> (Vec<String>, Option<String>) {
    let mut rest = input;
    let mut seen = Vec::new();
    loop {
        match parser.parse(rest) {
            Step::Op { op, len } => {
                assert!(len > 0 && len <= rest.len(), "consumed {len} of {}", rest.len());
                seen.push(format!("{op:?}"));
                rest = &rest[len..];
            }
            Step::Incomplete { .. } => return (seen, None),
            Step::Fail(error) => return (seen, Some(kind(&error))),
        }
    }
}

/// Like `run_client`, with the input growing a byte at a time.
fn run_growing(parser: &ClientParser, input: &[u8]) -> (Vec<String>, Option<String>) {
    let mut seen = Vec::new();
    let mut start = 0;
    for end in 1..=input.len() {
        loop {
            match parser.parse(&input[start..end]) {
                Step::Op { op, len } => {
                    seen.push(format!("{op:?}"));
                    start += len;
                }
                Step::Incomplete { .. } => break,
                Step::Fail(error) => return (seen, Some(kind(&error))),
            }
        }
    }
    (seen, None)
}

/// Formats the error without its input excerpt, which depends on how much had arrived.
fn kind(error: &crate::ParseError) -> String {
    match error {
        crate::ParseError::UnknownOperation { at, .. } => format!("unknown at {at}"),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::{Index, select};

    use super::fuzz_handshakes;

    const KEYS: &str = "server_id name cluster gateway gateway_urls gateway_cmd port proto headers compression connect_urls \
                        leafnode_urls import export route_pool_idx client_id user pass jwt deny_pub unknown";
    const VALUES: &str = r#"null true 0 -1 65536 18446744073709551616 1e999 "" "a\r\nb" "\ud800" [] ["a"] [[1]] {} {"allow":["a"]}"#;

    proptest! {
        #[test]
        fn any_handshake_is_refused_or_reads_back(
            fields in vec((select(KEYS.split(' ').collect::<Vec<_>>()), select(VALUES.split(' ').collect::<Vec<_>>())), 0..4),
            at in any::<Index>(),
            byte in any::<u8>(),
        ) {
            let fields: Vec<_> = fields.iter().map(|(key, value)| format!("\"{key}\":{value}")).collect();
            let mut json = format!("{{{}}}", fields.join(",")).into_bytes();
            fuzz_handshakes(&json);
            *at.get_mut(&mut json) = byte;
            fuzz_handshakes(&json);
        }
    }
}
