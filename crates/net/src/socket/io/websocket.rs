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

use super::not_connected;

/// Maximum size of one socket read.
const READ_BYTES_MAX: usize = 64 * 1024;
/// Maximum number of consecutive socket reads.
const READS_MAX: u32 = 8;
/// Bytes decompressed at a time.
const INFLATE_BYTES: usize = 16 * 1024;
/// Largest message sent. Clients buffer each message whole, and some reject those above 1 MiB.
const MESSAGE_BYTES_MAX: usize = 256 * 1024;
/// Largest message that is compressed at once, so that other connections are not delayed.
const DEFLATE_BYTES_MAX: usize = 64 * 1024;
/// Largest masked message; masking copies its bytes.
const MASKED_BYTES_MAX: usize = 64 * 1024;
/// Messages up to this size are not compressed, as in nats-server.
const COMPRESSION_THRESHOLD: usize = 64;
/// Maximum number of slices in one write, including the frame header.
const SLICES_MAX: usize = 257;
/// Maximum number of pooled inflaters per thread.
const POOL_MAX: usize = 8;
/// Limit for control frames queued for a client that does not read. Further ones are dropped.
const CONTROL_BYTES_MAX: usize = 1024;
/// Code of a close frame after a protocol error.
const PROTOCOL_ERROR: u16 = 1002;

thread_local! {
    static FRAMES: RefCell<Vec<u8>> = RefCell::new(vec![0; READ_BYTES_MAX]);
    static INFLATED: RefCell<Vec<u8>> = RefCell::new(vec![0; INFLATE_BYTES]);
    static INFLATERS: RefCell<Vec<Inflater>> = const { RefCell::new(Vec::new()) };
    static DEFLATER: RefCell<Deflater> = RefCell::default();
}

/// Parameters negotiated by the HTTP upgrade.
#[derive(Debug, Default)]
pub struct UpgradeParams {
    /// Whether messages are compressed.
    pub is_compressed: bool,
    /// Whether the client's frames are unmasked.
    pub is_unmasked: bool,
    /// Whether this server is the client.
    pub is_dialled: bool,
    /// Frame bytes that were read along with the upgrade response.
    pub buffered: Vec<u8>,
    /// The client's address, as reported by a proxy.
    pub forwarded: Option<IpAddr>,
    /// Credentials from the request's cookies.
    pub cookies: Cookies,
}

/// Credentials from cookies, which the browser sends but a web page need not be able to read.
#[derive(Default)]
pub struct Cookies {
    /// A user JWT, for operator mode.
    pub jwt: Option<String>,
    pub user: Option<String>,
    pub password: Option<String>,
    pub token: Option<String>,
}

impl std::fmt::Debug for Cookies {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cookies").finish_non_exhaustive()
    }
}

impl Cookies {
    /// Fills the empty credential fields of `connect`.
    fn apply_cookies(self, connect: &mut Connect) {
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
pub struct WebSocket {
    /// `None` once closed: monitoring keeps the connection, but its buffers are freed.
    reader: Mutex<Option<Reader>>,
    writer: Mutex<Writer>,
    cookies: Mutex<Cookies>,
    /// Whether a read may return data even if the socket is not readable.
    has_buffered_input: AtomicBool,
    /// Whether control frames are queued that no pending write will send.
    has_pending_frames: AtomicBool,
    /// The client's address, as reported by a proxy.
    pub forwarded: Option<IpAddr>,
}

/// A compressed message that is being read.
#[derive(Debug)]
struct CompressedMessage {
    inflater: Inflater,
    input: Vec<u8>,
    /// Bytes of `input` that are already decompressed.
    at: usize,
    /// Whether all of the message is in `input`.
    is_complete: bool,
    /// Whether decompression stopped because the output buffer was full.
    is_output_full: bool,
}

#[derive(Debug)]
struct Reader {
    decoder: Decoder,
    /// Frame bytes that were read but did not fit into the caller's buffer.
    buffered: Vec<u8>,
    compressed_message: Option<CompressedMessage>,
    /// Pong frames that answer the client's pings.
    pongs: Vec<u8>,
    /// The close frame to send, if the client's input determines it.
    close_frame: Vec<u8>,
    /// Whether the input has ended.
    has_ended: bool,
    failed: Option<FrameError>,
}

#[derive(Debug, Default)]
struct Writer {
    is_compressed: bool,
    is_masked: bool,
    /// Bytes to write before any further payload: control frames, a frame header, or a compressed or masked frame.
    prefix: Vec<u8>,
    /// Bytes of `prefix` that are written.
    prefix_written: usize,
    /// Payload bytes that the current frame still needs.
    frame_remaining: usize,
    /// Input bytes whose compressed or masked form is in `prefix`, but whose write returned `WouldBlock`. Reported when
    /// the caller retries.
    unreported: usize,
    /// Control frames that wait for the end of the current frame.
    control_frames: Vec<u8>,
}

impl WebSocket {
    pub(super) fn new(params: UpgradeParams) -> Self {
        // Only clients mask their frames.
        let is_masked = !params.is_unmasked;
        Self {
            has_buffered_input: AtomicBool::new(!params.buffered.is_empty()),
            reader: Mutex::new(Some(Reader {
                decoder: Decoder::new(is_masked && !params.is_dialled, params.is_compressed),
                buffered: params.buffered,
                compressed_message: None,
                pongs: Vec::new(),
                close_frame: Vec::new(),
                has_ended: false,
                failed: None,
            })),
            writer: Mutex::new(Writer {
                is_compressed: params.is_compressed,
                is_masked: is_masked && params.is_dialled,
                ..Writer::default()
            }),
            cookies: Mutex::new(params.cookies),
            has_pending_frames: AtomicBool::new(false),
            forwarded: params.forwarded,
        }
    }

    /// Whether a read may return data even if the socket is not readable.
    pub(super) fn has_buffered_input(&self) -> bool {
        self.has_buffered_input.load(Ordering::Relaxed)
    }

    /// Whether [`Self::flush_control_frames`] has something to write.
    pub(super) fn has_pending_frames(&self) -> bool {
        self.has_pending_frames.load(Ordering::Relaxed)
    }

    /// Fills the empty credential fields of the client's first `connect` from cookies.
    pub fn apply_cookies(&self, connect: &mut Connect) {
        std::mem::take(&mut *self.cookies.lock()).apply_cookies(connect);
    }

    /// Reads available payload until `into` is full. `raw` reads from the socket.
    pub(super) fn read(
        &self,
        raw: impl Fn(&mut [u8]) -> io::Result<usize>,
        into: &mut impl BufMut,
    ) -> io::Result<usize> {
        let mut reader = self.reader.lock();
        let reader = reader.as_mut().ok_or_else(not_connected)?;
        let capacity = into.remaining_mut();
        let outcome = FRAMES.with_borrow_mut(|buffer| reader.read(raw, buffer, into));
        let read = capacity - into.remaining_mut();
        self.has_buffered_input
            .store(reader.has_buffered_input(), Ordering::Relaxed);
        if !reader.pongs.is_empty() {
            self.writer.lock().queue_control_frames(&reader.pongs);
            reader.pongs.clear();
            self.has_pending_frames.store(true, Ordering::Relaxed);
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
    pub(super) fn flush_control_frames(&self, raw: impl Fn(&[IoSlice<'_>]) -> io::Result<usize>) {
        let mut writer = self.writer.lock();
        // A partly written data frame must be finished first.
        let is_pending = writer.is_mid_frame()
            || matches!(writer.flush_control_frames(raw), Err(error) if error.kind() == ErrorKind::WouldBlock);
        self.has_pending_frames.store(is_pending, Ordering::Relaxed);
    }

    /// Queues the close frame: the response to the client's close frame or protocol error, or else one with `code` and
    /// `text`.
    pub(super) fn queue_close_frame(&self, code: u16, text: &str) {
        let reader = self.reader.lock();
        let mut frame = reader
            .as_ref()
            .map_or_else(Vec::new, |reader| reader.close_frame.clone());
        if frame.is_empty() {
            put_close(&mut frame, code, text);
        }
        self.writer.lock().queue_control_frames(&frame);
    }

    /// Frees the buffers and cookies.
    pub(super) fn close(&self) {
        *self.reader.lock() = None;
        *self.writer.lock() = Writer::default();
        let _secrets = std::mem::take(&mut *self.cookies.lock());
    }
}

impl Reader {
    fn has_buffered_input(&self) -> bool {
        let is_output_full = self
            .compressed_message
            .as_ref()
            .is_some_and(|compressed_message| compressed_message.is_output_full);
        is_output_full || !self.buffered.is_empty() || self.has_ended || self.failed.is_some()
    }

    /// Reads frames into `buffer` and decodes them, until `into` is full or no input is left.
    fn read(
        &mut self,
        raw: impl Fn(&mut [u8]) -> io::Result<usize>,
        buffer: &mut [u8],
        into: &mut impl BufMut,
    ) -> io::Result<()> {
        let capacity = into.remaining_mut();
        let (mut at, mut end) = (0, self.buffered.len());
        buffer[..end].copy_from_slice(&self.buffered);
        self.buffered = Vec::new();
        let (mut reads, mut is_short_read) = (0, false);
        loop {
            self.inflate(into).map_err(|error| self.fail(error))?;
            if let Some(error) = self.failed {
                return Err(io::Error::new(ErrorKind::InvalidData, error));
            }
            if self.has_ended {
                return Ok(());
            }
            if !into.has_remaining_mut() {
                self.buffered = buffer[at..end].to_vec();
                return Ok(());
            }
            if at < end {
                // A payload is no longer than its frame, so it fits.
                let max = (end - at).min(into.remaining_mut());
                at += self.step(&mut buffer[at..at + max], into);
                continue;
            }
            let has_read = into.remaining_mut() < capacity;
            if has_read && (is_short_read || reads == READS_MAX) {
                return Ok(());
            }
            if reads == READS_MAX {
                return Err(ErrorKind::WouldBlock.into());
            }
            reads += 1;
            let max = buffer.len().min(into.remaining_mut());
            (at, end) = (0, raw(&mut buffer[..max])?);
            is_short_read = end < max;
            self.has_ended = end == 0;
        }
    }

    fn fail(&mut self, error: FrameError) -> io::Error {
        self.failed = Some(error);
        put_close(&mut self.close_frame, PROTOCOL_ERROR, &error.to_string());
        io::Error::new(ErrorKind::InvalidData, error)
    }

    /// Decodes a prefix of `input` and returns its length.
    fn step(&mut self, input: &mut [u8], into: &mut impl BufMut) -> usize {
        let step = match self.decoder.step(input) {
            Ok(step) => step,
            Err(error) => {
                let _error = self.fail(error);
                return input.len();
            }
        };
        match step.event {
            Event::Data {
                len,
                compressed,
                ends: is_final,
            } => {
                let data = &input[step.used - len..step.used];
                if compressed {
                    self.buffer_compressed(data, is_final);
                } else {
                    into.put_slice(data);
                }
            }
            Event::Ping if self.pongs.len() < CONTROL_BYTES_MAX => {
                put_control(&mut self.pongs, Opcode::Pong, self.decoder.payload());
            }
            Event::Close(close) => {
                close.answer(&mut self.close_frame);
                self.has_ended = true;
            }
            _ => {}
        }
        step.used
    }

    /// Buffers a piece of a compressed message for the next call of `inflate`.
    fn buffer_compressed(&mut self, data: &[u8], is_final: bool) {
        let compressed_message = self.compressed_message.get_or_insert_with(|| CompressedMessage {
            inflater: INFLATERS.with_borrow_mut(Vec::pop).unwrap_or_default(),
            input: Vec::new(),
            at: 0,
            is_complete: false,
            is_output_full: false,
        });
        compressed_message.input.extend_from_slice(data);
        if is_final {
            compressed_message.input.extend_from_slice(&TAIL);
            compressed_message.is_complete = true;
        }
    }

    fn inflate(&mut self, into: &mut impl BufMut) -> Result<(), FrameError> {
        let Some(compressed_message) = &mut self.compressed_message else {
            return Ok(());
        };
        INFLATED.with_borrow_mut(|output| compressed_message.inflate(output, into))?;
        if compressed_message.is_complete && !compressed_message.is_output_full {
            let finished = self
                .compressed_message
                .take()
                .map(|compressed_message| compressed_message.inflater);
            INFLATERS.with_borrow_mut(|pool| {
                if let Some(mut inflater) = finished.filter(|_| pool.len() < POOL_MAX) {
                    inflater.reset();
                    pool.push(inflater);
                }
            });
        }
        Ok(())
    }
}

impl CompressedMessage {
    /// Decompresses through `output` until `into` is full or the input is used up.
    fn inflate(&mut self, output: &mut [u8], into: &mut impl BufMut) -> Result<(), FrameError> {
        self.is_output_full = true;
        while into.has_remaining_mut() {
            let max = output.len().min(into.remaining_mut());
            let (used, produced) = self.inflater.unpack(&self.input[self.at..], &mut output[..max])?;
            self.at += used;
            into.put_slice(&output[..produced]);
            if self.at == self.input.len() && produced < max {
                (self.input, self.at, self.is_output_full) = (Vec::new(), 0, false);
                break;
            }
        }
        Ok(())
    }
}

impl Writer {
    /// Whether a data frame is partly written.
    const fn is_mid_frame(&self) -> bool {
        self.frame_remaining > 0 || self.unreported > 0
    }

    fn queue_control_frames(&mut self, frames: &[u8]) {
        if self.control_frames.len() > CONTROL_BYTES_MAX {
            return;
        }
        if self.is_masked {
            put_masked_controls(&mut self.control_frames, frames, rand::random());
        } else {
            self.control_frames.extend_from_slice(frames);
        }
    }

    /// Writes `prefix`, and then the queued control frames unless a data frame is partly written.
    fn flush_control_frames(&mut self, raw: impl Fn(&[IoSlice<'_>]) -> io::Result<usize>) -> io::Result<()> {
        loop {
            if self.prefix_written == self.prefix.len() {
                self.prefix.clear();
                self.prefix_written = 0;
                if self.control_frames.is_empty() || self.is_mid_frame() {
                    return Ok(());
                }
                std::mem::swap(&mut self.prefix, &mut self.control_frames);
            }
            match raw(&[IoSlice::new(&self.prefix[self.prefix_written..])])? {
                0 => return Err(ErrorKind::WriteZero.into()),
                n => self.prefix_written += n,
            }
        }
    }

    /// Starts a message with as much of `slices` as one message may hold.
    fn start_message(&mut self, slices: &[IoSlice<'_>]) {
        let len: usize = slices.iter().map(|slice| slice.len()).sum();
        if self.is_compressed && len > COMPRESSION_THRESHOLD {
            let len = len.min(DEFLATE_BYTES_MAX);
            let mut compressed = Vec::new();
            let parts = take_bytes(slices, len);
            if DEFLATER.with_borrow_mut(|deflater| deflater.pack(parts, &mut compressed)) {
                self.unreported = len;
                if self.is_masked {
                    let part = std::iter::once(&*compressed);
                    return put_masked(&mut self.prefix, Opcode::Binary, true, rand::random(), part);
                }
                put_header(&mut self.prefix, Opcode::Binary, compressed.len(), true);
                self.prefix.append(&mut compressed);
                return;
            }
        }
        if self.is_masked {
            self.unreported = len.min(MASKED_BYTES_MAX);
            let parts = take_bytes(slices, self.unreported);
            return put_masked(&mut self.prefix, Opcode::Binary, false, rand::random(), parts);
        }
        self.frame_remaining = len.min(MESSAGE_BYTES_MAX);
        put_header(&mut self.prefix, Opcode::Binary, self.frame_remaining, false);
    }

    fn write(
        &mut self,
        raw: impl Fn(&[IoSlice<'_>]) -> io::Result<usize>,
        slices: &[IoSlice<'_>],
    ) -> io::Result<usize> {
        if !self.is_mid_frame() {
            self.flush_control_frames(&raw)?;
            self.start_message(slices);
        }
        if self.unreported > 0 {
            self.flush_control_frames(&raw)?;
            return Ok(std::mem::take(&mut self.unreported));
        }
        loop {
            let mut all = [IoSlice::new(&[]); SLICES_MAX];
            let prefix = &self.prefix[self.prefix_written..];
            all[0] = IoSlice::new(prefix);
            let mut n = 1;
            for (slot, part) in all[1..].iter_mut().zip(take_bytes(slices, self.frame_remaining)) {
                *slot = IoSlice::new(part);
                n += 1;
            }
            let prefix_len = prefix.len();
            let written = raw(&all[usize::from(prefix_len == 0)..n])?;
            if written == 0 {
                return Ok(0);
            }
            let prefix_part = written.min(prefix_len);
            self.prefix_written += prefix_part;
            if self.prefix_written == self.prefix.len() {
                self.prefix.clear();
                self.prefix_written = 0;
            }
            let taken = written - prefix_part;
            self.frame_remaining -= taken;
            if taken > 0 {
                return Ok(taken);
            }
        }
    }
}

/// The first `len` bytes of `slices`.
fn take_bytes<'a>(slices: &'a [IoSlice<'_>], len: usize) -> impl Iterator<Item = &'a [u8]> + Clone {
    let parts = slices.iter().scan(len, |left, slice| {
        let part = &slice[..slice.len().min(*left)];
        *left -= part.len();
        Some(part)
    });
    parts.filter(|part| !part.is_empty())
}

#[cfg(test)]
mod tests;
