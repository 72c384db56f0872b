//! Tests of valid and invalid frames and upgrade requests from clients.

use proptest::prelude::*;

use super::*;
use crate::fuzz::fuzz_ws;

const REQUEST: &str = "GET /any?x=1 HTTP/1.1\r\nHost: h\r\nUpgrade: websocket\r\nConnection: keep-alive, Upgrade\r\n\
                       Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n";

/// A frame as a client sends it.
fn masked(first: u8, payload: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    put_header(&mut frame, Opcode::Binary, payload.len(), false);
    frame[0] = first;
    frame[1] |= 0x80;
    frame.extend_from_slice(&[1, 2, 3, 4]);
    frame.extend(
        payload
            .iter()
            .zip([1, 2, 3, 4].iter().cycle())
            .map(|(a, b)| a ^ b),
    );
    frame
}

/// Decodes `input` in chunks of `size` bytes. Returns the message data and the other events.
fn read(decoder: &mut Decoder, input: &[u8], size: usize) -> Result<(Vec<u8>, Vec<Event>), FrameError> {
    let (mut data, mut events) = (Vec::new(), Vec::new());
    for piece in input.to_vec().chunks_mut(size) {
        let mut at = 0;
        while at < piece.len() {
            let step = decoder.step(&mut piece[at..])?;
            assert!(step.used > 0);
            at += step.used;
            match step.event {
                Event::Data { len, .. } => data.extend_from_slice(&piece[at - len..at]),
                Event::Incomplete => {}
                other => events.push(other),
            }
        }
    }
    Ok((data, events))
}

#[test]
fn messages_come_in_any_pieces() {
    let long = vec![b'x'; 70_000];
    let input = [
        masked(0x02, b"PI"),
        masked(0x89, b"hey"),
        masked(0x80, b"NG\r\n"),
        masked(0x81, b""),
        masked(0x82, &long[..300]),
        masked(0x82, &long),
        masked(0x88, &[3, 232, b'b']),
    ]
    .concat();
    let close = Close {
        code: Some(1000),
        reason: "b".into(),
    };
    for size in [1, 2, 3, 7, 1000, input.len()] {
        let mut decoder = Decoder::new(true, false);
        let (data, events) = read(&mut decoder, &input, size).unwrap();
        assert_eq!(data, [b"PING\r\n", &long[..300], &long].concat(), "{size}");
        assert_eq!(events, [Event::Ping, Event::Close(close.clone())]);
    }
}

#[test]
fn invalid_frames_get_nats_server_error_texts() {
    let long = [b'x'; 126];
    for (input, expected) in [
        (vec![0x82, 4], "mask bit missing"),
        (masked(0x83, b""), "unknown opcode 3"),
        (masked(0xa2, b""), "RSV2 and RSV3 must be clear"),
        (
            masked(0xc2, b""),
            "compressed frame received without negotiated permessage-deflate",
        ),
        (
            masked(0x89, &long),
            "control frame length bigger than maximum allowed of 125 bytes",
        ),
        (masked(0x09, b""), "control frame does not have final bit set"),
        (masked(0x80, b""), "invalid continuation frame"),
        (
            [masked(0x02, b"a"), masked(0x82, b"b")].concat(),
            "new message started before final frame for previous message was received",
        ),
        (
            vec![0x82, 0xff, 0x80, 0, 0, 0, 0, 0, 0, 0, 1, 2, 3, 4],
            "invalid 64-bit payload length",
        ),
        (masked(0x88, b"a"), "close frame payload cannot be 1 byte"),
        (masked(0x88, &[3, 237]), "invalid close status code 1005"),
    ] {
        let error = read(&mut Decoder::new(true, false), &input, 5).unwrap_err();
        assert_eq!(error.to_string(), expected);
    }
}

#[test]
fn outbound_client_frames_are_masked() {
    let mut sent = Vec::new();
    put_control(&mut sent, Opcode::Ping, b"now");
    put_control(&mut sent, Opcode::Pong, b"");
    let mut input = Vec::new();
    put_masked_controls(&mut input, &sent, [1, 2, 3, 4]);
    let parts = [&b"PUB a "[..], b"3\r\n", b"abc\r\n"];
    for _ in 0..50 {
        put_masked(&mut input, Opcode::Binary, false, [9, 0, 7, 5], parts.into_iter());
    }
    let (data, events) = read(&mut Decoder::new(true, false), &input, 11).unwrap();
    assert_eq!(data, parts.concat().repeat(50));
    assert_eq!(events.len(), 2, "{events:?}");
}

#[test]
fn close_frames_are_echoed() {
    for (payload, answer) in [
        (&b""[..], &b"\x88\x00"[..]),
        (&[3, 232, b'b'], &[0x88, 3, 3, 232, b'b']),
        (
            &[3, 232, 0xff],
            b"\x88\x22\x03\xefinvalid utf8 body in close frame",
        ),
    ] {
        let mut out = Vec::new();
        Close::parse(payload).unwrap().answer(&mut out);
        assert_eq!(out, answer);
    }
    let mut out = Vec::new();
    put_close(&mut out, 1008, &"ä".repeat(100));
    assert_eq!(
        out.len(),
        2 + 2 + 122,
        "the reason is cut at a character boundary"
    );
}

#[test]
fn compressed_messages_are_inflated_incrementally() {
    let text = b"PUB a 3\r\nabc\r\n".repeat(5000);
    let mut packed = Vec::new();
    let mut deflater = Deflater::default();
    for _ in 0..2 {
        packed.clear();
        assert!(deflater.pack(text.chunks(999), &mut packed));
    }
    assert!(packed.len() < text.len() / 50, "{} bytes", packed.len());
    packed.extend_from_slice(&TAIL);
    let mut inflater = Inflater::default();
    for size in [1, 100, 100_000] {
        inflater.reset();
        let (mut at, mut all, mut output) = (0, Vec::new(), vec![0; size]);
        loop {
            let (used, produced) = inflater.unpack(&packed[at..], &mut output).unwrap();
            at += used;
            all.extend_from_slice(&output[..produced]);
            if produced < output.len() && at == packed.len() {
                break;
            }
        }
        assert!(all == text, "{size}: {} bytes", all.len());
    }
    inflater.reset();
    assert_eq!(inflater.unpack(&[0xff; 9], &mut [0; 9]), Err(FrameError::Corrupt));
}

#[test]
fn a_request_is_answered_by_its_key() {
    for len in 0..REQUEST.len() {
        assert_eq!(Request::read(&REQUEST.as_bytes()[..len]), Ok(None));
    }
    let request = Request::read(REQUEST.as_bytes()).unwrap().unwrap();
    assert_eq!((request.len, request.path()), (REQUEST.len(), "/any"));
    let mut out = Vec::new();
    accept(
        request.check().unwrap(),
        &Terms {
            is_compressed: true,
            is_unmasked: true,
            protocol: Some("mqtt"),
        },
        &[("A".into(), "b".into())],
        &mut out,
    );
    assert_eq!(
        String::from_utf8(out).unwrap(),
        "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
         Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\
         Sec-WebSocket-Extensions: permessage-deflate; server_no_context_takeover; client_no_context_takeover\r\n\
         Nats-No-Masking: true\r\nSec-Websocket-Protocol: mqtt\r\nA: b\r\n\r\n"
    );
}

#[test]
fn invalid_requests_get_nats_server_error_texts() {
    for (from, to, expected) in [
        ("GET", "POST", "request method must be GET"),
        ("Host: h", "Host:", "'Host' missing in request"),
        ("Upgrade: w", "Upgrade: x", "invalid value for header 'Upgrade'"),
        (", Upgrade", "", "invalid value for header 'Connection'"),
        ("Sec-WebSocket-Key", "X", "key missing"),
        ("dGhl", "", "invalid websocket key"),
        ("Version: 13", "Version: 12", "invalid version"),
    ] {
        let text = REQUEST.replace(from, to);
        let request = Request::read(text.as_bytes()).unwrap().unwrap();
        assert_eq!(request.check().unwrap_err().why, expected);
    }
    for (text, expected) in [
        ("PING\r\n", "400 Bad Request"),
        (
            "GET / HTTP/2.0\r\n\r\n",
            "505 HTTP Version Not Supported: unsupported protocol version",
        ),
        (
            "GET / HTTP/1.1\r\n\r\n",
            "400 Bad Request: missing required Host header",
        ),
        (
            "GET / HTTP/1.1\r\na b: c\r\n\r\n",
            "400 Bad Request: invalid header name",
        ),
    ] {
        let refusal = Request::read(text.as_bytes()).unwrap_err();
        let mut out = Vec::new();
        refusal.encode(None, "", &mut out);
        let head = "Content-Type: text/plain; charset=utf-8\r\nConnection: close";
        let answer = format!("HTTP/1.1 {expected}\r\n{head}\r\n\r\n{expected}");
        assert_eq!(String::from_utf8(out).unwrap(), answer);
    }
}

#[test]
fn cookies_are_found_by_name() {
    let text = REQUEST.replace("Host: h", "Host: h\r\nCookie: a=0; a=1; b=\"two\"; ab=3");
    let request = Request::read(text.as_bytes()).unwrap().unwrap();
    assert_eq!(
        ["a", "b", "c"].map(|name| request.cookie(name)),
        [Some("1"), Some("two"), None]
    );
}

proptest! {
    #[test]
    fn chunking_does_not_change_the_result(
        mut input in proptest::collection::vec(any::<u8>(), 0..200),
        first in prop_oneof![Just(0x82u8), Just(0x02), Just(0xc2), Just(0x89), Just(0x88), any::<u8>()],
    ) {
        if let Some(byte) = input.first_mut() {
            *byte = first;
        }
        fuzz_ws(&input);
        fuzz_ws(&[REQUEST.as_bytes(), &input].concat());
    }
}
