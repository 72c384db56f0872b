//! The WebSocket layer of a connection: reads strip frames, writes add them. Message boundaries are ignored: the
//! payloads form one byte stream, and no message is buffered whole. Non-blocking; any task may write while the
//! connection's task reads.

use std::cell::RefCell;
use std::io::{self, ErrorKind, IoSlice};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::BufMut;
use natterjack_proto::Connect;
use natterjack_proto::ws::{
    Decoder, Deflater, Event, FrameError, Inflater, Opcode, TAIL, put_close, put_control, put_header,
    put_masked, put_masked_controls,
};
use parking_lot::Mutex;

use super::gone;

/// Maximum size of one socket read.
const READ_BYTES_MAX: usize = 64 * 1024;
/// Maximum number of consecutive socket reads.
const READS_MAX: u32 = 8;
/// Bytes decompressed at a time.
const UNPACK_BYTES: usize = 16 * 1024;
/// Largest message sent. Clients buffer each message whole, and some reject those above 1 MiB.
const MESSAGE_BYTES_MAX: usize = 256 * 1024;
/// Largest message that is compressed at once, so that other connections are not delayed.
const PACKED_BYTES_MAX: usize = 64 * 1024;
/// Largest masked message; masking copies its bytes.
const MASKED_BYTES_MAX: usize = 64 * 1024;
/// Messages up to this size are not compressed, as in nats-server.
const PLAIN_BYTES_MAX: usize = 64;
/// Maximum number of slices in one write, including the frame header.
const SLICES_MAX: usize = 257;
/// Maximum number of pooled inflaters per thread.
const POOL_MAX: usize = 8;
/// Limit for control frames queued for a client that does not read. Further ones are dropped.
const ANSWERS_BYTES_MAX: usize = 1024;
/// Code of a close frame after a protocol error.
const PROTOCOL_ERROR: u16 = 1002;

thread_local! {
    static FRAMES: RefCell<Vec<u8>> = RefCell::new(vec![0; READ_BYTES_MAX]);
    static UNPACKED: RefCell<Vec<u8>> = RefCell::new(vec![0; UNPACK_BYTES]);
    static INFLATERS: RefCell<Vec<Inflater>> = const { RefCell::new(Vec::new()) };
    static DEFLATER: RefCell<Deflater> = RefCell::default();
}

/// Parameters negotiated by the HTTP upgrade.
#[derive(Debug, Default)]
pub(crate) struct Opening {
    /// Whether messages are compressed.
    pub(crate) is_compressed: bool,
    /// Whether the client's frames are unmasked.
    pub(crate) is_unmasked: bool,
    /// Whether this server is the client.
    pub(crate) is_dialled: bool,
    /// Frame bytes that were read along with the upgrade response.
    pub(crate) ahead: Vec<u8>,
    /// The client's address, as reported by a proxy.
    pub(crate) forwarded: Option<IpAddr>,
    /// Credentials from the request's cookies.
    pub(crate) cookies: Cookies,
}

/// Credentials from cookies, which the browser sends but a web page need not be able to read.
#[derive(Default)]
pub(crate) struct Cookies {
    /// A user JWT, for operator mode.
    pub(crate) jwt: Option<String>,
    pub(crate) user: Option<String>,
    pub(crate) password: Option<String>,
    pub(crate) token: Option<String>,
}

impl std::fmt::Debug for Cookies {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cookies").finish_non_exhaustive()
    }
}

impl Cookies {
    /// Fills the empty credential fields of `connect`.
    fn complete(self, connect: &mut Connect) {
        let fill = |into: &mut Option<String>, cookie: Option<String>| {
            if into.as_ref().is_none_or(String::is_empty) && cookie.is_some() {
                *into = cookie;
            }
        };
        fill(&mut connect.jwt, self.jwt);
        fill(&mut connect.user, self.user);
        fill(&mut connect.pass, self.password);
        fill(&mut connect.auth_token, self.token);
    }
}

/// The WebSocket layer of a connection.
#[derive(Debug)]
pub(crate) struct WebSocket {
    /// `None` once closed: monitoring keeps the connection, but its buffers are freed.
    reader: Mutex<Option<Reader>>,
    writer: Mutex<Writer>,
    cookies: Mutex<Cookies>,
    /// Whether a read may return data even if the socket is not readable.
    has_more: AtomicBool,
    /// Whether control frames are queued that no pending write will send.
    owes: AtomicBool,
    /// The client's address, as reported by a proxy.
    pub(crate) forwarded: Option<IpAddr>,
}

/// A compressed message that is being read.
#[derive(Debug)]
struct Packed {
    inflater: Inflater,
    input: Vec<u8>,
    /// Bytes of `input` that are already decompressed.
    at: usize,
    /// Whether all of the message is in `input`.
    is_whole: bool,
    /// Whether decompression stopped because the output buffer was full.
    is_stalled: bool,
}

#[derive(Debug)]
struct Reader {
    decoder: Decoder,
    /// Frame bytes that were read but did not fit into the caller's buffer.
    ahead: Vec<u8>,
    packed: Option<Packed>,
    /// Pong frames that answer the client's pings.
    answers: Vec<u8>,
    /// The close frame to send, if the client's input determines it.
    goodbye: Vec<u8>,
    /// Whether the input has ended.
    has_ended: bool,
    failed: Option<FrameError>,
}

#[derive(Debug, Default)]
struct Writer {
    is_compressed: bool,
    is_masked: bool,
    /// Bytes to write before any further payload: control frames, a frame header, or a compressed or masked frame.
    head: Vec<u8>,
    /// Bytes of `prefix` that are written.
    head_at: usize,
    /// Payload bytes that the current frame still needs.
    open: usize,
    /// Input bytes whose compressed or masked form is in `prefix`, but whose write returned `WouldBlock`. Reported when
    /// the caller retries.
    owed: usize,
    /// Control frames that wait for the end of the current frame.
    waiting: Vec<u8>,
}

impl WebSocket {
    pub(super) fn new(opening: Opening) -> Self {
        // Only clients mask their frames.
        let is_masked = !opening.is_unmasked;
        Self {
            has_more: AtomicBool::new(!opening.ahead.is_empty()),
            reader: Mutex::new(Some(Reader {
                decoder: Decoder::new(is_masked && !opening.is_dialled, opening.is_compressed),
                ahead: opening.ahead,
                packed: None,
                answers: Vec::new(),
                goodbye: Vec::new(),
                has_ended: false,
                failed: None,
            })),
            writer: Mutex::new(Writer {
                is_compressed: opening.is_compressed,
                is_masked: is_masked && opening.is_dialled,
                ..Writer::default()
            }),
            cookies: Mutex::new(opening.cookies),
            owes: AtomicBool::new(false),
            forwarded: opening.forwarded,
        }
    }

    /// Whether a read may return data even if the socket is not readable.
    pub(super) fn has_more(&self) -> bool {
        self.has_more.load(Ordering::Relaxed)
    }

    /// Whether [`Self::flush_control_frames`] has something to write.
    pub(super) fn owes(&self) -> bool {
        self.owes.load(Ordering::Relaxed)
    }

    /// Fills the empty credential fields of the client's first `connect` from cookies.
    pub(crate) fn complete(&self, connect: &mut Connect) {
        std::mem::take(&mut *self.cookies.lock()).complete(connect);
    }

    /// Reads available payload until `into` is full. `raw` reads from the socket.
    pub(super) fn read(
        &self,
        raw: impl Fn(&mut [u8]) -> io::Result<usize>,
        into: &mut impl BufMut,
    ) -> io::Result<usize> {
        let mut reader = self.reader.lock();
        let reader = reader.as_mut().ok_or_else(gone)?;
        let room = into.remaining_mut();
        let outcome = FRAMES.with_borrow_mut(|buffer| reader.read(raw, buffer, into));
        let read = room - into.remaining_mut();
        self.has_more.store(reader.has_more(), Ordering::Relaxed);
        if !reader.answers.is_empty() {
            self.writer.lock().say(&reader.answers);
            reader.answers.clear();
            self.owes.store(true, Ordering::Relaxed);
        }
        match outcome {
            // The next read returns the same error.
            Err(_) if read > 0 => Ok(read),
            outcome => outcome.map(|()| read),
        }
    }

    /// Writes as much of `slices` as possible without blocking. `raw` writes to the socket.
    pub(super) fn write(
        &self,
        raw: impl Fn(&[IoSlice<'_>]) -> io::Result<usize>,
        slices: &[IoSlice<'_>],
    ) -> io::Result<usize> {
        self.writer.lock().write(raw, slices)
    }

    /// Writes queued control frames, unless a data frame is partly written.
    pub(super) fn push(&self, raw: impl Fn(&[IoSlice<'_>]) -> io::Result<usize>) {
        let mut writer = self.writer.lock();
        // A partly written data frame must be finished first.
        let is_late = writer.is_busy()
            || matches!(writer.push(raw), Err(error) if error.kind() == ErrorKind::WouldBlock);
        self.owes.store(is_late, Ordering::Relaxed);
    }

    /// Queues the close frame: the response to the client's close frame or protocol error, or else one with `code` and
    /// `text`.
    pub(super) fn say_goodbye(&self, code: u16, text: &str) {
        let reader = self.reader.lock();
        let mut frame = reader
            .as_ref()
            .map_or_else(Vec::new, |reader| reader.goodbye.clone());
        if frame.is_empty() {
            put_close(&mut frame, code, text);
        }
        self.writer.lock().say(&frame);
    }

    /// Frees the buffers and cookies.
    pub(super) fn end(&self) {
        *self.reader.lock() = None;
        *self.writer.lock() = Writer::default();
        let _secrets = std::mem::take(&mut *self.cookies.lock());
    }
}

impl Reader {
    fn has_more(&self) -> bool {
        let is_stalled = self.packed.as_ref().is_some_and(|packed| packed.is_stalled);
        is_stalled || !self.ahead.is_empty() || self.has_ended || self.failed.is_some()
    }

    /// Reads frames into `buffer` and decodes them, until `into` is full or no input is left.
    fn read(
        &mut self,
        raw: impl Fn(&mut [u8]) -> io::Result<usize>,
        buffer: &mut [u8],
        into: &mut impl BufMut,
    ) -> io::Result<()> {
        let room = into.remaining_mut();
        let (mut at, mut end) = (0, self.ahead.len());
        buffer[..end].copy_from_slice(&self.ahead);
        self.ahead = Vec::new();
        let (mut reads, mut is_last) = (0, false);
        loop {
            self.unpack(into).map_err(|error| self.fail(error))?;
            if let Some(error) = self.failed {
                return Err(io::Error::new(ErrorKind::InvalidData, error));
            }
            if self.has_ended {
                return Ok(());
            }
            if !into.has_remaining_mut() {
                self.ahead = buffer[at..end].to_vec();
                return Ok(());
            }
            if at < end {
                // A payload is no longer than its frame, so it fits.
                let most = (end - at).min(into.remaining_mut());
                at += self.step(&mut buffer[at..at + most], into);
                continue;
            }
            let has_read = into.remaining_mut() < room;
            if has_read && (is_last || reads == READS_MAX) {
                return Ok(());
            }
            if reads == READS_MAX {
                return Err(ErrorKind::WouldBlock.into());
            }
            reads += 1;
            let most = buffer.len().min(into.remaining_mut());
            (at, end) = (0, raw(&mut buffer[..most])?);
            is_last = end < most;
            self.has_ended = end == 0;
        }
    }

    fn fail(&mut self, error: FrameError) -> io::Error {
        self.failed = Some(error);
        put_close(&mut self.goodbye, PROTOCOL_ERROR, &error.to_string());
        io::Error::new(ErrorKind::InvalidData, error)
    }

    /// Decodes a prefix of `input` and returns its length.
    fn step(&mut self, input: &mut [u8], into: &mut impl BufMut) -> usize {
        let step = match self.decoder.step(input) {
            Ok(step) => step,
            Err(error) => {
                let _noted = self.fail(error);
                return input.len();
            }
        };
        match step.event {
            Event::Data {
                len,
                compressed,
                ends,
            } => {
                let data = &input[step.used - len..step.used];
                if compressed {
                    self.pack(data, ends);
                } else {
                    into.put_slice(data);
                }
            }
            Event::Ping if self.answers.len() < ANSWERS_BYTES_MAX => {
                put_control(&mut self.answers, Opcode::Pong, self.decoder.payload());
            }
            Event::Close(close) => {
                close.answer(&mut self.goodbye);
                self.has_ended = true;
            }
            _ => {}
        }
        step.used
    }

    /// Buffers a piece of a compressed message for the next call of `inflate`.
    fn pack(&mut self, data: &[u8], ends: bool) {
        let packed = self.packed.get_or_insert_with(|| Packed {
            inflater: INFLATERS.with_borrow_mut(Vec::pop).unwrap_or_default(),
            input: Vec::new(),
            at: 0,
            is_whole: false,
            is_stalled: false,
        });
        packed.input.extend_from_slice(data);
        if ends {
            packed.input.extend_from_slice(&TAIL);
            packed.is_whole = true;
        }
    }

    fn unpack(&mut self, into: &mut impl BufMut) -> Result<(), FrameError> {
        let Some(packed) = &mut self.packed else {
            return Ok(());
        };
        UNPACKED.with_borrow_mut(|output| packed.unpack(output, into))?;
        if packed.is_whole && !packed.is_stalled {
            let spent = self.packed.take().map(|packed| packed.inflater);
            INFLATERS.with_borrow_mut(|pool| {
                if let Some(mut inflater) = spent.filter(|_| pool.len() < POOL_MAX) {
                    inflater.reset();
                    pool.push(inflater);
                }
            });
        }
        Ok(())
    }
}

impl Packed {
    /// Decompresses through `output` until `into` is full or the input is used up.
    fn unpack(&mut self, output: &mut [u8], into: &mut impl BufMut) -> Result<(), FrameError> {
        self.is_stalled = true;
        while into.has_remaining_mut() {
            let most = output.len().min(into.remaining_mut());
            let (used, made) = self
                .inflater
                .unpack(&self.input[self.at..], &mut output[..most])?;
            self.at += used;
            into.put_slice(&output[..made]);
            if self.at == self.input.len() && made < most {
                (self.input, self.at, self.is_stalled) = (Vec::new(), 0, false);
                break;
            }
        }
        Ok(())
    }
}

impl Writer {
    /// Whether a data frame is partly written.
    const fn is_busy(&self) -> bool {
        self.open > 0 || self.owed > 0
    }

    fn say(&mut self, frames: &[u8]) {
        if self.waiting.len() > ANSWERS_BYTES_MAX {
            return;
        }
        if self.is_masked {
            put_masked_controls(&mut self.waiting, frames, rand::random());
        } else {
            self.waiting.extend_from_slice(frames);
        }
    }

    /// Writes `prefix`, and then the queued control frames unless a data frame is partly written.
    fn push(&mut self, raw: impl Fn(&[IoSlice<'_>]) -> io::Result<usize>) -> io::Result<()> {
        loop {
            if self.head_at == self.head.len() {
                self.head.clear();
                self.head_at = 0;
                if self.waiting.is_empty() || self.is_busy() {
                    return Ok(());
                }
                std::mem::swap(&mut self.head, &mut self.waiting);
            }
            match raw(&[IoSlice::new(&self.head[self.head_at..])])? {
                0 => return Err(ErrorKind::WriteZero.into()),
                n => self.head_at += n,
            }
        }
    }

    /// Starts a message with as much of `slices` as one message may hold.
    fn begin(&mut self, slices: &[IoSlice<'_>]) {
        let len: usize = slices.iter().map(|slice| slice.len()).sum();
        if self.is_compressed && len > PLAIN_BYTES_MAX {
            let len = len.min(PACKED_BYTES_MAX);
            let mut packed = Vec::new();
            let parts = first(slices, len);
            if DEFLATER.with_borrow_mut(|deflater| deflater.pack(parts, &mut packed)) {
                self.owed = len;
                if self.is_masked {
                    let part = std::iter::once(&*packed);
                    return put_masked(&mut self.head, Opcode::Binary, true, rand::random(), part);
                }
                put_header(&mut self.head, Opcode::Binary, packed.len(), true);
                self.head.append(&mut packed);
                return;
            }
        }
        if self.is_masked {
            self.owed = len.min(MASKED_BYTES_MAX);
            let parts = first(slices, self.owed);
            return put_masked(&mut self.head, Opcode::Binary, false, rand::random(), parts);
        }
        self.open = len.min(MESSAGE_BYTES_MAX);
        put_header(&mut self.head, Opcode::Binary, self.open, false);
    }

    fn write(
        &mut self,
        raw: impl Fn(&[IoSlice<'_>]) -> io::Result<usize>,
        slices: &[IoSlice<'_>],
    ) -> io::Result<usize> {
        if !self.is_busy() {
            self.push(&raw)?;
            self.begin(slices);
        }
        if self.owed > 0 {
            self.push(&raw)?;
            return Ok(std::mem::take(&mut self.owed));
        }
        loop {
            let mut all = [IoSlice::new(&[]); SLICES_MAX];
            let head = &self.head[self.head_at..];
            all[0] = IoSlice::new(head);
            let mut n = 1;
            for (slot, part) in all[1..].iter_mut().zip(first(slices, self.open)) {
                *slot = IoSlice::new(part);
                n += 1;
            }
            let head_len = head.len();
            let written = raw(&all[usize::from(head_len == 0)..n])?;
            if written == 0 {
                return Ok(0);
            }
            let of_head = written.min(head_len);
            self.head_at += of_head;
            if self.head_at == self.head.len() {
                self.head.clear();
                self.head_at = 0;
            }
            let taken = written - of_head;
            self.open -= taken;
            if taken > 0 {
                return Ok(taken);
            }
        }
    }
}

/// The first `len` bytes of `slices`.
fn first<'a>(slices: &'a [IoSlice<'_>], len: usize) -> impl Iterator<Item = &'a [u8]> + Clone {
    let parts = slices.iter().scan(len, |left, slice| {
        let part = &slice[..slice.len().min(*left)];
        *left -= part.len();
        Some(part)
    });
    parts.filter(|part| !part.is_empty())
}

#[cfg(test)]
mod tests;
