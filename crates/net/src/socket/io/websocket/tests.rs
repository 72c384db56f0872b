//! Tests of WebSocket framing with small buffers and partial socket writes.

use std::cell::RefCell;

use natterjack_proto::ws::Step;

use super::*;

fn websocket(is_compressed: bool) -> WebSocket {
    WebSocket::new(UpgradeParams {
        is_compressed,
        is_unmasked: true,
        ..UpgradeParams::default()
    })
}

fn message(payload: &[u8], is_compressed: bool) -> Vec<u8> {
    let (mut frame, mut compressed) = (Vec::new(), payload.to_vec());
    if is_compressed {
        compressed.clear();
        assert!(Deflater::default().pack(std::iter::once(payload), &mut compressed));
    }
    put_header(&mut frame, Opcode::Binary, compressed.len(), is_compressed);
    [frame, compressed].concat()
}

/// Reads `input` through `websocket`, `capacity` bytes at a time, until it returns no more data.
fn read(websocket: &WebSocket, input: &[u8], capacity: usize) -> (Vec<u8>, io::Result<usize>) {
    let left = RefCell::new(input);
    let mut all = Vec::new();
    loop {
        let mut buffer = vec![0; capacity];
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
fn messages_are_read_into_buffers_of_any_size() {
    let text = b"PUB a 3\r\nabc\r\n".repeat(9000);
    for capacity in [1000, 4096, 1 << 20] {
        let websocket = websocket(true);
        let input = [
            message(&text, true),
            message(b"PING\r\n", false),
            message(&text, true),
        ]
        .concat();
        let (all, end) = read(&websocket, &input, capacity);
        assert!(
            all == [&text[..], b"PING\r\n", &text].concat(),
            "{capacity}: {}",
            all.len()
        );
        assert_eq!(end.unwrap_err().kind(), ErrorKind::WouldBlock);
        assert!(!websocket.has_buffered_input());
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
    let compressed = reader.as_ref().unwrap().compressed_message.as_ref().unwrap();
    assert!(
        compressed.input.len() <= READ_BYTES_MAX,
        "{} bytes held",
        compressed.input.len()
    );
}

#[test]
fn bytes_before_an_error_are_returned() {
    let websocket = websocket(false);
    let input = [message(b"PING\r\n", false), message(b"", true)].concat();
    let (all, end) = read(&websocket, &input, 1000);
    assert_eq!(all, b"PING\r\n");
    let text = "compressed frame received without negotiated permessage-deflate";
    assert_eq!(end.unwrap_err().to_string(), text);
}

#[test]
fn partial_writes_keep_frames_intact() {
    for is_compressed in [false, true] {
        let websocket = websocket(is_compressed);
        let out = RefCell::new(Vec::new());
        let calls = RefCell::new(0);
        // Accepts up to seven bytes per call, and blocks on every third call.
        let raw = |slices: &[IoSlice<'_>]| {
            *calls.borrow_mut() += 1;
            if *calls.borrow() % 3 == 0 {
                return Err(ErrorKind::WouldBlock.into());
            }
            let accepted: Vec<u8> = slices
                .iter()
                .flat_map(|slice| slice.iter().copied())
                .take(7)
                .collect();
            out.borrow_mut().extend_from_slice(&accepted);
            Ok(accepted.len())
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
                websocket.writer.lock().queue_control_frames(b"\x8a\x00");
            }
        }
        websocket.queue_close_frame(1000, "");
        websocket.has_pending_frames.store(true, Ordering::Relaxed);
        while websocket.has_pending_frames() {
            websocket.flush_control_frames(raw);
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
            let mut inflated = vec![0; 2 * all.len()];
            let (_, produced) = Inflater::default().unpack(&data, &mut inflated).unwrap();
            inflated.truncate(produced);
            data = inflated;
        }
        assert!(data == all, "{} of {} bytes", data.len(), all.len());
        assert!(matches!(events.last(), Some(Event::Close(_))), "{events:?}");
    }
}
