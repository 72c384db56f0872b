//! Frames: headers, masking and fragmentation. The decoder buffers at most one header and one control frame.

use super::close::Close;

/// Longest payload of a ping, pong or close frame.
pub const CONTROL_BYTES_MAX: usize = 125;
/// Longest header: two bytes, a length of eight, and a mask.
const HEADER_BYTES_MAX: usize = 14;
const FINAL: u8 = 0x80;
const COMPRESSED: u8 = 0x40;
const RESERVED: u8 = 0x30;
const MASKED: u8 = 0x80;

/// Kind of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Opcode {
    /// Continues a fragmented message.
    Continuation,
    /// Begins a text message, which NATS treats like a binary one.
    Text,
    /// Begins a binary message.
    Binary,
    /// Ends the connection.
    Close,
    /// Asks for a pong.
    Ping,
    /// Answers a ping.
    Pong,
}

impl Opcode {
    const fn code(self) -> u8 {
        match self {
            Self::Continuation => 0,
            Self::Text => 1,
            Self::Binary => 2,
            Self::Close => 8,
            Self::Ping => 9,
            Self::Pong => 10,
        }
    }

    const fn from_code(code: u8) -> Result<Self, FrameError> {
        Ok(match code {
            0 => Self::Continuation,
            1 => Self::Text,
            2 => Self::Binary,
            8 => Self::Close,
            9 => Self::Ping,
            10 => Self::Pong,
            _ => return Err(FrameError::Opcode(code)),
        })
    }

    const fn is_control(self) -> bool {
        matches!(self, Self::Close | Self::Ping | Self::Pong)
    }
}

/// A WebSocket protocol violation, with nats-server's text. It closes the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FrameError {
    /// Clients must mask what they send.
    #[error("mask bit missing")]
    NoMask,
    /// The kind of frame is unknown.
    #[error("unknown opcode {0}")]
    Opcode(u8),
    /// Reserved bits are set.
    #[error("RSV2 and RSV3 must be clear")]
    Reserved,
    /// Compression was not negotiated.
    #[error("compressed frame received without negotiated permessage-deflate")]
    Compressed,
    /// A ping, pong or close frame is too long.
    #[error("control frame length bigger than maximum allowed of {CONTROL_BYTES_MAX} bytes")]
    LongControl,
    /// A ping, pong or close frame is fragmented.
    #[error("control frame does not have final bit set")]
    SplitControl,
    /// A continuation frame without an open message, or with the compression bit set.
    #[error("invalid continuation frame")]
    Continuation,
    /// A new message starts before the previous one has ended.
    #[error("new message started before final frame for previous message was received")]
    Unfinished,
    /// The length does not fit into 63 bits.
    #[error("invalid 64-bit payload length")]
    Length,
    /// A close frame has a one-byte payload.
    #[error("close frame payload cannot be 1 byte")]
    HalfCloseCode,
    /// A close frame has a status code that may not be sent.
    #[error("invalid close status code {0}")]
    CloseCode(u16),
    /// A compressed message cannot be decompressed.
    #[error("corrupt compressed message")]
    Corrupt,
}

/// Outcome of a step.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// All input was consumed, and more is needed.
    Incomplete,
    /// The last `len` consumed bytes are message data, unmasked in place.
    Data {
        /// Number of those bytes.
        len: usize,
        /// Whether the message is compressed.
        compressed: bool,
        /// Whether the message ends with them.
        ends: bool,
    },
    /// A ping, whose [`Decoder::payload`] must be echoed in a pong.
    Ping,
    /// A pong.
    Pong,
    /// The other side ends the connection.
    Close(Close),
}

/// One step through the input.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// Bytes of the input that were consumed.
    pub used: usize,
    /// What was decoded.
    pub event: Event,
}

/// The frame whose payload is being read.
#[derive(Debug, Clone, Copy)]
struct Frame {
    opcode: Opcode,
    left: u64,
    mask: [u8; 4],
}

/// Decodes frames from input that arrives in arbitrary chunks.
#[derive(Debug)]
pub struct Decoder {
    must_mask: bool,
    may_compress: bool,
    header: [u8; HEADER_BYTES_MAX],
    header_len: usize,
    frame: Option<Frame>,
    control: [u8; CONTROL_BYTES_MAX],
    control_len: usize,
    /// `Some` while a message is open, with whether it is compressed.
    message: Option<bool>,
    /// Whether the frame is the last of its message.
    is_final: bool,
}

impl Decoder {
    /// Creates a decoder. `must_mask` requires masked frames, and `may_compress` allows compressed messages.
    #[must_use]
    pub const fn new(must_mask: bool, may_compress: bool) -> Self {
        Self {
            must_mask,
            may_compress,
            header: [0; HEADER_BYTES_MAX],
            header_len: 0,
            frame: None,
            control: [0; CONTROL_BYTES_MAX],
            control_len: 0,
            message: None,
            is_final: true,
        }
    }

    /// Payload of the ping that was last read.
    #[must_use]
    pub fn payload(&self) -> &[u8] {
        &self.control[..self.control_len]
    }

    /// Decodes `input` up to the next event. Call it again with the remaining input until that is empty.
    ///
    /// # Errors
    /// [`FrameError`], after which no further input can be decoded.
    pub fn step(&mut self, input: &mut [u8]) -> Result<Step, FrameError> {
        let mut used = 0;
        let mut frame = loop {
            if let Some(frame) = self.frame {
                break frame;
            }
            let len = (self.header_bytes() - self.header_len).min(input.len() - used);
            if len == 0 {
                let event = Event::Incomplete;
                return Ok(Step { used, event });
            }
            self.header[self.header_len..][..len].copy_from_slice(&input[used..used + len]);
            self.header_len += len;
            used += len;
            self.frame = self.begin()?;
        };
        let rest = input.len() - used;
        let len = usize::try_from(frame.left).map_or(rest, |left| left.min(rest));
        let payload = &mut input[used..used + len];
        unmask(payload, frame.mask);
        frame.mask.rotate_left(len % 4);
        frame.left -= len as u64;
        used += len;
        let (opcode, is_complete) = (frame.opcode, frame.left == 0);
        self.frame = (!is_complete).then_some(frame);
        if is_complete {
            self.header_len = 0;
        }
        if !opcode.is_control() {
            let compressed = self.message.unwrap_or(false);
            let ends = is_complete && self.is_final;
            if ends {
                self.message = None;
            }
            let event = Event::Data {
                len,
                compressed,
                ends,
            };
            return Ok(Step { used, event });
        }
        self.control[self.control_len..self.control_len + len].copy_from_slice(payload);
        self.control_len += len;
        let event = match opcode {
            _ if !is_complete => Event::Incomplete,
            Opcode::Ping => Event::Ping,
            Opcode::Close => Event::Close(Close::parse(self.payload())?),
            _ => Event::Pong,
        };
        Ok(Step { used, event })
    }

    /// Length of the header as far as it is known: its first two bytes say how long the rest is.
    const fn header_bytes(&self) -> usize {
        if self.header_len < 2 {
            return 2;
        }
        let wide = match self.header[1] & !MASKED {
            126 => 2,
            127 => 8,
            _ => 0,
        };
        2 + wide + if self.header[1] & MASKED == 0 { 0 } else { 4 }
    }

    /// Parses the buffered header. Returns the frame once the header is complete.
    fn begin(&mut self) -> Result<Option<Frame>, FrameError> {
        let [first, second, rest @ ..] = &self.header;
        if self.header_len < 2 {
            return Ok(None);
        }
        let (has_mask, short) = (second & MASKED != 0, second & !MASKED);
        let opcode = Opcode::from_code(first & 0x0f)?;
        if self.header_len == 2 {
            self.check(opcode, *first, *second)?;
        }
        let wide = match short {
            126 => 2,
            127 => 8,
            _ => 0,
        };
        if self.header_len < self.header_bytes() {
            return Ok(None);
        }
        let (length, after) = rest.split_at(wide);
        let left = match length {
            [] => u64::from(short),
            digits => digits.iter().fold(0, |n, byte| (n << 8) | u64::from(*byte)),
        };
        if left > i64::MAX.unsigned_abs() {
            return Err(FrameError::Length);
        }
        let mask = match after {
            [a, b, c, d, ..] if has_mask => [*a, *b, *c, *d],
            _ => [0; 4],
        };
        if opcode.is_control() {
            self.control_len = 0;
        } else {
            self.is_final = first & FINAL != 0;
            self.message.get_or_insert(first & COMPRESSED != 0);
        }
        Ok(Some(Frame { opcode, left, mask }))
    }

    /// Refuses frames that are never allowed, or not at this point.
    fn check(&self, opcode: Opcode, first: u8, second: u8) -> Result<(), FrameError> {
        let is_compressed = first & COMPRESSED != 0;
        let error = if first & RESERVED != 0 {
            FrameError::Reserved
        } else if self.must_mask && second & MASKED == 0 {
            FrameError::NoMask
        } else if opcode.is_control() {
            return check_control(first, second & !MASKED);
        } else if opcode == Opcode::Continuation {
            match self.message {
                Some(_) if !is_compressed => return Ok(()),
                _ => FrameError::Continuation,
            }
        } else if self.message.is_some() {
            FrameError::Unfinished
        } else if is_compressed && !self.may_compress {
            FrameError::Compressed
        } else {
            return Ok(());
        };
        Err(error)
    }
}

/// Rejects control frames that are too long, fragmented or compressed.
const fn check_control(first: u8, length: u8) -> Result<(), FrameError> {
    if length as usize > CONTROL_BYTES_MAX {
        Err(FrameError::LongControl)
    } else if first & FINAL == 0 {
        Err(FrameError::SplitControl)
    } else if first & COMPRESSED != 0 {
        Err(FrameError::Compressed)
    } else {
        Ok(())
    }
}

/// XORs `payload` with `mask`, which both masks and unmasks.
fn unmask(payload: &mut [u8], mask: [u8; 4]) {
    if mask == [0; 4] {
        return;
    }
    let [a, b, c, d] = mask;
    let wide = u64::from_ne_bytes([a, b, c, d, a, b, c, d]);
    let (chunks, rest) = payload.as_chunks_mut::<8>();
    for chunk in chunks {
        *chunk = (u64::from_ne_bytes(*chunk) ^ wide).to_ne_bytes();
    }
    for (byte, key) in rest.iter_mut().zip(mask.iter().cycle()) {
        *byte ^= key;
    }
}

/// Appends the header of an unmasked frame: an unfragmented message of `len` bytes, or a control frame.
pub fn put_header(out: &mut Vec<u8>, opcode: Opcode, len: usize, compressed: bool) {
    put_length(out, opcode, compressed, len, 0);
}

/// Appends a complete masked frame, as clients send. Its payload is the concatenation of `parts`.
pub fn put_masked<'a>(
    out: &mut Vec<u8>,
    opcode: Opcode,
    compressed: bool,
    mask: [u8; 4],
    parts: impl Iterator<Item = &'a [u8]> + Clone,
) {
    let len = parts.clone().map(<[u8]>::len).sum();
    out.reserve(HEADER_BYTES_MAX + len);
    put_length(out, opcode, compressed, len, MASKED);
    out.extend_from_slice(&mask);
    let start = out.len();
    parts.for_each(|part| out.extend_from_slice(part));
    unmask(&mut out[start..], mask);
}

fn put_length(out: &mut Vec<u8>, opcode: Opcode, compressed: bool, len: usize, masked: u8) {
    let flags = if compressed { FINAL | COMPRESSED } else { FINAL };
    out.push(flags | opcode.code());
    match (u8::try_from(len), u16::try_from(len)) {
        (Ok(len @ ..126), _) => out.push(masked | len),
        (_, Ok(len)) => {
            out.push(masked | 126);
            out.extend_from_slice(&len.to_be_bytes());
        }
        _ => {
            out.push(masked | 127);
            out.extend_from_slice(&(len as u64).to_be_bytes());
        }
    }
}

/// Appends masked copies, as clients send, of the control `frames` that [`put_control`] wrote.
pub fn put_masked_controls(out: &mut Vec<u8>, mut frames: &[u8], mask: [u8; 4]) {
    while let [first, len, rest @ ..] = frames {
        let (payload, after) = rest.split_at(usize::from(*len).min(rest.len()));
        out.extend_from_slice(&[*first, MASKED | len]);
        out.extend_from_slice(&mask);
        let start = out.len();
        out.extend_from_slice(payload);
        unmask(&mut out[start..], mask);
        frames = after;
    }
}

/// Appends a control frame, truncating a payload that is too long.
pub fn put_control(out: &mut Vec<u8>, opcode: Opcode, payload: &[u8]) {
    let payload = &payload[..payload.len().min(CONTROL_BYTES_MAX)];
    put_header(out, opcode, payload.len(), false);
    out.extend_from_slice(payload);
}
