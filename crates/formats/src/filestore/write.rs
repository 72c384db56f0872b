//! Writes blocks. Neither compresses nor encrypts them.

use super::block::{ERASED, HAS_HEADERS, Message, RECORD_HEADER_BYTES, RECORD_MAX};
use super::checksum::{Checksums, LEN as SUM};

/// A block that is being written.
#[derive(Debug, Clone)]
pub struct BlockWriter {
    bytes: Vec<u8>,
    sums: Checksums,
}

impl BlockWriter {
    /// A block of `stream` for the file `<index>.blk`.
    #[must_use]
    pub fn new(stream: &str, index: u32) -> Self {
        Self {
            bytes: Vec::new(),
            sums: Checksums::of_block(stream, index),
        }
    }

    /// Bytes so far.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Whether it has no record yet.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Adds a message. Returns `false` and skips it if nats-server could not read it, for example because it is too
    /// long.
    pub fn add(&mut self, message: &Message<'_>) -> bool {
        let headers_len = if message.headers.is_empty() {
            0
        } else {
            4 + message.headers.len()
        };
        let len = RECORD_HEADER_BYTES + message.subject.len() + headers_len + message.payload.len() + SUM;
        let (Ok(subject_len), Ok(short)) = (u16::try_from(message.subject.len()), u32::try_from(len)) else {
            return false;
        };
        if len > RECORD_MAX || message.seq == 0 || message.seq >= 1 << 62 {
            return false;
        }
        let flag = if headers_len == 0 { 0 } else { HAS_HEADERS };
        self.head(short | flag, message.seq, message.ts_ns, subject_len);
        self.bytes.extend_from_slice(message.subject);
        if let Ok(len) = u32::try_from(message.headers.len())
            && len > 0
        {
            self.bytes.extend_from_slice(&len.to_le_bytes());
        }
        self.bytes.extend_from_slice(message.headers);
        self.bytes.extend_from_slice(message.payload);
        let (seq, time) = (message.seq.to_le_bytes(), message.ts_ns.to_le_bytes());
        let parts = [&seq, &time, message.subject, message.headers, message.payload];
        self.bytes.extend_from_slice(&self.sums.sum(&parts));
        true
    }

    /// Adds an erased record, so that nats-server does not reuse the sequence of a deleted message.
    pub fn add_erased(&mut self, seq: u64, ts_ns: i64) {
        let seq = seq | ERASED;
        let start = self.bytes.len();
        // Without subject, headers and payload.
        self.head(30, seq, ts_ns, 0);
        let sum = self.sums.sum(&[&self.bytes[start + 4..start + 20]]);
        self.bytes.extend_from_slice(&sum);
    }

    fn head(&mut self, len: u32, seq: u64, ts_ns: i64, subject_len: u16) {
        self.bytes.extend_from_slice(&len.to_le_bytes());
        self.bytes.extend_from_slice(&seq.to_le_bytes());
        self.bytes.extend_from_slice(&ts_ns.to_le_bytes());
        self.bytes.extend_from_slice(&subject_len.to_le_bytes());
    }

    /// Returns the content of the file.
    #[must_use]
    pub fn finish(self) -> Vec<u8> {
        self.bytes
    }
}
