//! Tests of WebSocket framing with small buffers and partial socket writes.

use std::cell::RefCell;

use natterjack_proto::ws::Step;

use super::*;

fn websocket(is_compressed: bool) -> WebSocket {
    WebSocket::new(Opening {
        is_compressed,
        is_unmasked: true,
        ..Opening::default()
    })
}

fn message(payload: &[u8], is_packed: bool) -> Vec<u8> {
    let (mut frame, mut packed) = (Vec::new(), payload.to_vec());
    if is_packed {
        packed.clear();
        assert!(Deflater::default().pack(std::iter::once(payload), &mut packed));
    }
    put_header(&mut frame, Opcode::Binary, packed.len(), is_packed);
    [frame, packed].concat()
}

/// Reads `input` through `websocket`, `capacity` bytes at a time, until it returns no more data.
fn read(websocket: &WebSocket, input: &[u8], room: usize) -> (Vec<u8>, io::Result<usize>) {
    let left = RefCell::new(input);
    let mut all = Vec::new();
    loop {
        let mut buffer = vec![0; room];
        let raw = |into: &mut [u8]| {
            let mut left = left.borrow_mut();
            let n = left.len().min(into.len());
            into[..n].copy_from_slice(&left[..n]);
            *left = &left[n..];
            if n == 0 {
                Err(ErrorKind::WouldBlock.into())
            } else {
                Ok(n)
            }
        };
        match websocket.read(raw, &mut &mut buffer[..]) {
            Ok(n) if n > 0 => all.extend_from_slice(&buffer[..n]),
            ended => return (all, ended),
        }
    }
}

#[test]
fn messages_are_read_into_any_room() {
    let text = b"PUB a 3\r\nabc\r\n".repeat(9000);
    for room in [1000, 4096, 1 << 20] {
        let websocket = websocket(true);
        let input = [
            message(&text, true),
            message(b"PING\r\n", false),
            message(&text, true),
        ]
        .concat();
        let (all, end) = read(&websocket, &input, room);
        assert!(
            all == [&text[..], b"PING\r\n", &text].concat(),
            "{room}: {}",
            all.len()
        );
        assert_eq!(end.unwrap_err().kind(), ErrorKind::WouldBlock);
        assert!(!websocket.has_more());
    }
}

#[test]
fn a_small_message_cannot_take_much_memory() {
    let bomb = message(&vec![b'\n'; 64 << 20], true);
    let websocket = websocket(true);
    let sent = RefCell::new(&bomb[..]);
    let mut buffer = vec![0; 1000];
    for _ in 0..100 {
        let raw = |into: &mut [u8]| {
            let mut left = sent.borrow_mut();
            let n = left.len().min(into.len());
            into[..n].copy_from_slice(&left[..n]);
            *left = &left[n..];
            Ok(n)
        };
        assert_eq!(websocket.read(raw, &mut &mut buffer[..]).unwrap(), buffer.len());
    }
    let reader = websocket.reader.lock();
    let packed = reader.as_ref().unwrap().packed.as_ref().unwrap();
    assert!(
        packed.input.len() <= READ_BYTES_MAX,
        "{} bytes held",
        packed.input.len()
    );
}

#[test]
fn bytes_before_an_error_count() {
    let websocket = websocket(false);
    let input = [message(b"PING\r\n", false), message(b"", true)].concat();
    let (all, end) = read(&websocket, &input, 1000);
    assert_eq!(all, b"PING\r\n");
    let text = "compressed frame received without negotiated permessage-deflate";
    assert_eq!(end.unwrap_err().to_string(), text);
}

#[test]
fn a_slow_socket_gets_whole_frames() {
    for is_compressed in [false, true] {
        let websocket = websocket(is_compressed);
        let out = RefCell::new(Vec::new());
        let turn = RefCell::new(0);
        // Accepts up to seven bytes per call, and blocks on every third call.
        let raw = |slices: &[IoSlice<'_>]| {
            *turn.borrow_mut() += 1;
            if *turn.borrow() % 3 == 0 {
                return Err(ErrorKind::WouldBlock.into());
            }
            let some: Vec<u8> = slices
                .iter()
                .flat_map(|slice| slice.iter().copied())
                .take(7)
                .collect();
            out.borrow_mut().extend_from_slice(&some);
            Ok(some.len())
        };
        let (first, second) = (b"MSG a 1 3\r\n".repeat(50), b"abc\r\n".repeat(60));
        let all = [&first[..], &second].concat();
        let mut written = 0;
        while written < all.len() {
            let (a, b) = all[written..].split_at((all.len() - written) / 2);
            match websocket.write(raw, &[IoSlice::new(a), IoSlice::new(b""), IoSlice::new(b)]) {
                Ok(n) => written += n,
                Err(error) => assert_eq!(error.kind(), ErrorKind::WouldBlock),
            }
            if written % 5 == 1 {
                websocket.writer.lock().say(b"\x8a\x00");
            }
        }
        websocket.say_goodbye(1000, "");
        websocket.owes.store(true, Ordering::Relaxed);
        while websocket.owes() {
            websocket.push(raw);
        }
        let mut sent = out.take();
        let (mut decoder, mut at, mut events) = (Decoder::new(false, is_compressed), 0, Vec::new());
        let mut data = Vec::new();
        while at < sent.len() {
            let Step { used, event } = decoder.step(&mut sent[at..]).unwrap();
            at += used;
            if let Event::Data { len, .. } = event {
                data.extend_from_slice(&sent[at - len..at]);
            } else {
                events.push(event);
            }
        }
        if is_compressed {
            data.extend_from_slice(&TAIL);
            let mut unpacked = vec![0; 2 * all.len()];
            let (_, made) = Inflater::default().unpack(&data, &mut unpacked).unwrap();
            unpacked.truncate(made);
            data = unpacked;
        }
        assert!(data == all, "{} of {} bytes", data.len(), all.len());
        assert!(matches!(events.last(), Some(Event::Close(_))), "{events:?}");
    }
}
