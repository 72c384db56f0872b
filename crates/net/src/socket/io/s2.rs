//! S2 stream compression for connections between servers, compatible with nats-server. Non-blocking. As with TLS, a
//! write is reported only once all of its compressed bytes are sent, so a blocked write must be retried with the same
//! bytes.

use std::io::{self, ErrorKind, IoSlice};
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

use bytes::{Buf as _, BufMut, BytesMut};
use parking_lot::Mutex;

/// Starts each stream; several streams may follow each other on a connection.
const STREAM_IDENTIFIER: [u8; 10] = *b"\xff\x06\x00\x00S2sTwO";
/// Size of a chunk header.
const HEADER_BYTES: usize = 4;
/// Size of the checksum that precedes a chunk's data.
const CHECKSUM_BYTES: usize = 4;
/// Chunk types. Those from `SKIPPABLE_MIN` upwards may be skipped.
const COMPRESSED: u8 = 0;
const UNCOMPRESSED: u8 = 1;
const SKIPPABLE_MIN: u8 = 0x80;
/// Maximum uncompressed size of a written chunk.
const WRITE_BLOCK_BYTES: usize = 256 * 1024;
/// Maximum uncompressed size of a chunk that the format allows.
const BLOCK_BYTES_MAX: usize = 4 << 20;
/// Shorter blocks are not compressed.
const COMPRESS_BYTES_MIN: usize = 32;
/// Buffer space reserved for one read.
const READ_BYTES_MAX: usize = 64 * 1024;
/// The same while the input is limited.
const LIMITED_READ_BYTES: usize = 1024;

/// Compression level.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Level {
    /// S2 framing without compression.
    Uncompressed,
    Fast,
    /// Smaller output, in about twice the time.
    Better,
    /// Smallest output.
    Best,
}

impl Level {
    const ALL: [Self; 4] = [Self::Uncompressed, Self::Fast, Self::Better, Self::Best];

    /// The level's name in nats-server.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Uncompressed => "s2_uncompressed",
            Self::Fast => "s2_fast",
            Self::Better => "s2_better",
            Self::Best => "s2_best",
        }
    }

    fn compress(self, block: &[u8]) -> Option<Vec<u8>> {
        let compressed = match self {
            _ if block.len() < COMPRESS_BYTES_MIN => return None,
            Self::Uncompressed => return None,
            Self::Fast => minlz::encode(block),
            Self::Better => minlz::encode_better(block),
            Self::Best => minlz::encode_best(block),
        };
        (compressed.len() < block.len()).then_some(compressed)
    }
}

/// The masked CRC-32C of a block, as the format defines it. Hardware-accelerated, so its cost is negligible.
pub fn checksum(block: &[u8]) -> u32 {
    crc32c::crc32c(block).rotate_right(15).wrapping_add(0xa282_ead8)
}

fn write_chunk(kind: u8, block: &[u8], data: &[u8], out: &mut Vec<u8>) {
    let len = u32::try_from(CHECKSUM_BYTES + data.len())
        .unwrap_or(u32::MAX)
        .to_le_bytes();
    out.extend_from_slice(&[kind, len[0], len[1], len[2]]);
    out.extend_from_slice(&checksum(block).to_le_bytes());
    out.extend_from_slice(data);
}

/// Writes `bytes` as a stream.
fn encode(level: Level, bytes: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(&STREAM_IDENTIFIER);
    for block in bytes.chunks(WRITE_BLOCK_BYTES) {
        match level.compress(block) {
            Some(compressed) => write_chunk(COMPRESSED, block, &compressed, out),
            None => write_chunk(UNCOMPRESSED, block, block, out),
        }
    }
}

fn corrupt(what: &'static str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("s2: {what}"))
}

/// Decompresses complete chunks from `input` until `out` holds `limit` bytes. The limit is needed because a chunk of a
/// few bytes can expand to megabytes.
fn decode(input: &mut BytesMut, out: &mut BytesMut, limit: usize) -> io::Result<()> {
    decode_blocks(input, out, limit, BLOCK_BYTES_MAX)
}

/// Like [`decode`], but refuses a chunk of more than `block_max` bytes before it is buffered or decompressed.
fn decode_blocks(input: &mut BytesMut, out: &mut BytesMut, limit: usize, block_max: usize) -> io::Result<()> {
    while out.len() < limit
        && let Some(header) = input.first_chunk::<HEADER_BYTES>()
    {
        let kind = header[0];
        let len = usize::try_from(u32::from_le_bytes([header[1], header[2], header[3], 0])).unwrap_or(0);
        if len > block_max + block_max / 6 + 64 {
            return Err(corrupt("a chunk is too large"));
        }
        if input.len() < HEADER_BYTES + len {
            input.reserve(HEADER_BYTES + len - input.len());
            return Ok(());
        }
        input.advance(HEADER_BYTES);
        let data = input.split_to(len);
        if kind >= SKIPPABLE_MIN {
            continue;
        }
        let (stored_checksum, data) = data
            .split_first_chunk::<CHECKSUM_BYTES>()
            .ok_or_else(|| corrupt("a chunk is too short"))?;
        let block = match kind {
            UNCOMPRESSED => data.to_vec(),
            COMPRESSED => {
                let (size, _) = minlz::decode_len(data).map_err(|_| corrupt("a block has no length"))?;
                if size > block_max {
                    return Err(corrupt("a block is too large"));
                }
                minlz::decode(data).map_err(|_| corrupt("a block is corrupt"))?
            }
            _ => return Err(corrupt("unknown chunk type")),
        };
        if block.len() > block_max {
            return Err(corrupt("a block is too large"));
        }
        if checksum(&block) != u32::from_le_bytes(*stored_checksum) {
            return Err(corrupt("a checksum does not match"));
        }
        out.extend_from_slice(&block);
    }
    Ok(())
}

/// Compressed output that is not yet written to the socket.
#[derive(Debug, Default)]
struct Outgoing {
    bytes: Vec<u8>,
    sent: usize,
    /// Input bytes that were compressed, but whose write returned `WouldBlock`. Reported when the caller retries.
    unreported: usize,
}

#[derive(Debug, Default)]
struct Incoming {
    /// Chunks that are not decompressed yet.
    compressed: BytesMut,
    /// Decompressed bytes that are not read yet.
    decompressed: BytesMut,
    /// How many more bytes may be decompressed, if that is limited.
    allowance: Option<usize>,
}

impl Incoming {
    fn decode(&mut self) -> io::Result<()> {
        let (input, out) = (&mut self.compressed, &mut self.decompressed);
        let Some(allowance) = &mut self.allowance else {
            return decode(input, out, WRITE_BLOCK_BYTES);
        };
        // One chunk at a time, since its content may lift the limit for the next.
        if out.is_empty() {
            decode_blocks(input, out, 1, BLOCK_BYTES_MAX.min(*allowance))?;
            *allowance -= out.len();
        }
        Ok(())
    }
}

/// The compression of a connection.
#[derive(Debug)]
pub struct S2 {
    level: AtomicU8,
    outgoing: Mutex<Outgoing>,
    incoming: Mutex<Incoming>,
    /// Whether a read may return data even if the socket is not readable.
    has_buffered_input: AtomicBool,
}

impl S2 {
    pub(super) fn new(level: Level) -> Self {
        Self {
            level: AtomicU8::new(level as u8),
            outgoing: Mutex::default(),
            incoming: Mutex::default(),
            has_buffered_input: AtomicBool::new(false),
        }
    }

    pub fn set_level(&self, level: Level) {
        self.level.store(level as u8, Ordering::Relaxed);
    }

    pub fn level(&self) -> Level {
        let at = usize::from(self.level.load(Ordering::Relaxed));
        Level::ALL.get(at).copied().unwrap_or(Level::Fast)
    }

    /// Makes reads fail once more than `bytes` would be decompressed, for a connection that has not logged in. `None`
    /// lifts the limit.
    pub fn limit_input(&self, bytes: Option<usize>) {
        self.incoming.lock().allowance = bytes;
    }

    /// Adds input that was read from the socket before compression was enabled.
    pub(super) fn push_input(&self, bytes: &[u8]) {
        self.incoming.lock().compressed.extend_from_slice(bytes);
        self.has_buffered_input
            .store(!bytes.is_empty(), Ordering::Relaxed);
    }

    /// Whether a read may return data even if the socket is not readable.
    pub(super) fn has_buffered_input(&self) -> bool {
        self.has_buffered_input.load(Ordering::Relaxed)
    }

    /// Decompresses available input until `into` is full. `read` reads from the socket.
    pub(super) fn read(
        &self,
        into: &mut impl BufMut,
        mut read: impl FnMut(&mut BytesMut) -> io::Result<usize>,
    ) -> io::Result<usize> {
        let mut incoming = self.incoming.lock();
        self.has_buffered_input.store(false, Ordering::Relaxed);
        incoming.decode()?;
        while incoming.decompressed.is_empty() {
            let space = incoming.allowance.map_or(READ_BYTES_MAX, |_| LIMITED_READ_BYTES);
            incoming.compressed.reserve(space);
            if read(&mut incoming.compressed)? == 0 {
                return Ok(0);
            }
            incoming.decode()?;
        }
        let Incoming {
            compressed,
            decompressed,
            ..
        } = &mut *incoming;
        let piece = decompressed.split_to(decompressed.len().min(into.remaining_mut()));
        into.put_slice(&piece);
        self.has_buffered_input.store(
            !decompressed.is_empty() || !compressed.is_empty(),
            Ordering::Relaxed,
        );
        Ok(piece.len())
    }

    /// Compresses and writes up to one block of `slices`. `write` writes to the socket.
    pub(super) fn write(
        &self,
        slices: &[IoSlice<'_>],
        mut write: impl FnMut(&[u8]) -> io::Result<usize>,
    ) -> io::Result<usize> {
        let mut out = self.outgoing.lock();
        out.flush(&mut write)?;
        if out.unreported == 0 {
            let mut plain = Vec::new();
            for slice in slices {
                let room = WRITE_BLOCK_BYTES.saturating_sub(plain.len());
                plain.extend_from_slice(&slice[..slice.len().min(room)]);
            }
            out.bytes.clear();
            out.sent = 0;
            encode(self.level(), &plain, &mut out.bytes);
            out.unreported = plain.len();
            out.flush(&mut write)?;
        }
        Ok(std::mem::take(&mut out.unreported))
    }
}

impl Outgoing {
    fn flush(&mut self, write: &mut impl FnMut(&[u8]) -> io::Result<usize>) -> io::Result<()> {
        while self.sent < self.bytes.len() {
            match write(&self.bytes[self.sent..])? {
                0 => return Err(ErrorKind::WriteZero.into()),
                n => self.sent += n,
            }
        }
        Ok(())
    }
}

/// Entry point for fuzzers: decodes `input` as an S2 stream, at once and byte by byte, then checks that it survives a
/// compression round trip.
///
/// # Panics
/// If the results differ, which indicates a bug.
#[cfg(any(fuzzing, test, feature = "fuzz"))]
pub fn fuzz_s2(input: &[u8]) {
    let run = |stream: &[u8], size: usize, limit: usize| {
        let (mut compressed, mut out) = (BytesMut::new(), BytesMut::new());
        let is_valid = stream.chunks(size).all(|piece| {
            compressed.extend_from_slice(piece);
            decode(&mut compressed, &mut out, limit).is_ok()
        });
        (out, is_valid)
    };
    let unsplit = run(input, usize::MAX, WRITE_BLOCK_BYTES);
    assert!(
        unsplit.0.len() < WRITE_BLOCK_BYTES + BLOCK_BYTES_MAX,
        "output exceeds the limit by more than one block"
    );
    assert!(
        unsplit == run(input, 1, WRITE_BLOCK_BYTES),
        "chunking changed the outcome"
    );
    let mut compressed = Vec::new();
    encode(Level::Fast, input, &mut compressed);
    let (out, is_valid) = run(&compressed, usize::MAX, usize::MAX);
    assert!(is_valid && out == input, "compression changed the bytes");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corrupt_streams_decode_the_same_however_split() {
        let mut valid = Vec::new();
        encode(
            Level::Fast,
            &b"LMSG orders.eu 5\r\nhello\r\n".repeat(40),
            &mut valid,
        );
        encode(Level::Uncompressed, b"PING\r\n", &mut valid);
        fuzz_s2(&valid);
        for seed in 0..2000_u32 {
            let [at, byte, other_at, other_byte] = checksum(&seed.to_le_bytes()).to_le_bytes();
            let mut damaged = valid.clone();
            damaged[usize::from(at) % valid.len()] = byte;
            fuzz_s2(&damaged);
            damaged[usize::from(other_at) % valid.len()] = other_byte;
            fuzz_s2(&damaged);
        }
    }

    #[test]
    fn a_read_decompresses_a_bounded_amount() {
        let mut compressed = Vec::new();
        encode(Level::Fast, &vec![0; WRITE_BLOCK_BYTES], &mut compressed);
        let s2 = S2::new(Level::Fast);
        s2.push_input(&compressed.repeat(20));
        let (mut room, mut total) = (vec![0; READ_BYTES_MAX], 0);
        while s2.has_buffered_input() {
            total += s2
                .read(&mut &mut room[..], |_| Err(ErrorKind::WouldBlock.into()))
                .unwrap();
            assert!(s2.incoming.lock().decompressed.len() < 2 * WRITE_BLOCK_BYTES);
        }
        assert_eq!(total, 20 * WRITE_BLOCK_BYTES);
    }

    #[test]
    fn limited_input_is_refused_before_it_is_buffered() {
        let stream = |level, len| {
            let mut compressed = Vec::new();
            encode(level, &vec![7; len], &mut compressed);
            compressed
        };
        let limited = |input: &[u8]| {
            let s2 = S2::new(Level::Fast);
            s2.limit_input(Some(1000));
            s2.push_input(input);
            s2
        };
        let read = |s2: &S2| {
            let read = s2.read(&mut Vec::new(), |_| Err(ErrorKind::WouldBlock.into()));
            read.map_err(|error| error.kind())
        };
        let header_only = &stream(Level::Uncompressed, 2000)[..STREAM_IDENTIFIER.len() + HEADER_BYTES];
        for input in [header_only, &[SKIPPABLE_MIN, 0, 0, 1], &stream(Level::Fast, 1001)] {
            assert_eq!(read(&limited(input)), Err(ErrorKind::InvalidData));
        }
        let two = stream(Level::Fast, 600).repeat(2);
        let s2 = limited(&two);
        assert_eq!([read(&s2), read(&s2)], [Ok(600), Err(ErrorKind::InvalidData)]);
        let s2 = limited(&two);
        assert_eq!(read(&s2), Ok(600));
        s2.limit_input(None);
        assert_eq!(read(&s2), Ok(600));
    }

    #[test]
    fn checksums_match_the_format() {
        for block in [&b""[..], b"123456789", &[7; 100_000]] {
            assert_eq!(checksum(block), minlz::crc::crc(block));
        }
    }

    #[test]
    fn written_bytes_are_read_back_in_any_chunks() {
        let text: Vec<u8> = b"RMSG $G orders.eu 5\r\nhello\r\n".repeat(30_000);
        for level in Level::ALL {
            let mut compressed = Vec::new();
            encode(level, &text, &mut compressed);
            encode(level, b"PING\r\n", &mut compressed);
            assert_eq!(compressed.len() < text.len() / 10, level != Level::Uncompressed);
            for piece in [7, 4096, usize::MAX] {
                let (mut input, mut out) = (BytesMut::new(), BytesMut::new());
                for some in compressed.chunks(piece.min(compressed.len())) {
                    input.extend_from_slice(some);
                    decode(&mut input, &mut out, usize::MAX).unwrap();
                }
                assert!(input.is_empty() && out.starts_with(&text) && out.ends_with(b"PING\r\n"));
            }
        }
    }

    #[test]
    fn minlz_reader_decodes_the_output() {
        let text = b"the same few words, again and again; ".repeat(1000);
        let mut compressed = Vec::new();
        encode(Level::Best, &text, &mut compressed);
        let mut read = Vec::new();
        io::Read::read_to_end(&mut minlz::Reader::new(&compressed[..]), &mut read).unwrap();
        assert_eq!(read, text);
    }

    #[test]
    fn corruption_is_an_error() {
        let mut compressed = Vec::new();
        encode(Level::Fast, &[7; 1000], &mut compressed);
        for at in STREAM_IDENTIFIER.len()..compressed.len() {
            let mut damaged = BytesMut::from(&compressed[..]);
            damaged[at] ^= 1;
            let mut out = BytesMut::new();
            let result = decode(&mut damaged, &mut out, usize::MAX);
            assert!(result.is_err() || out.is_empty(), "byte {at}");
        }
    }

    #[test]
    fn a_blocked_write_is_retried_with_the_same_bytes() {
        let s2 = S2::new(Level::Fast);
        let (mut taken, mut room) = (Vec::new(), 5);
        let text = [IoSlice::new(b"PING\r\n"), IoSlice::new(b"PONG\r\n")];
        let mut write = |bytes: &[u8]| {
            let n = bytes.len().min(room);
            room = if room == 0 { 1000 } else { 0 };
            taken.extend_from_slice(&bytes[..n]);
            if n == 0 {
                Err(ErrorKind::WouldBlock.into())
            } else {
                Ok(n)
            }
        };
        assert_eq!(
            s2.write(&text, &mut write).unwrap_err().kind(),
            ErrorKind::WouldBlock
        );
        assert_eq!(s2.write(&text, &mut write).unwrap(), 12);
        let (mut input, mut out) = (BytesMut::from(&taken[..]), BytesMut::new());
        decode(&mut input, &mut out, usize::MAX).unwrap();
        assert_eq!(&out[..], b"PING\r\nPONG\r\n");
    }
}
