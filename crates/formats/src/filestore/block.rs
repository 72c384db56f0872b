//! Parses message blocks, which are files of consecutive records. Each record is parsed in isolation; [`super::Walk`]
//! determines which messages were deleted later.
//!
//! ```text
//! record: length u32 | sequence u64 | time i64 | subject length u16 | subject | [headers length u32 | headers] | payload | checksum
//! ```
//! The top bit of the length flags headers. The top two bits of the sequence flag a message that was erased in place,
//! and a tombstone, which records the deletion of an earlier message.

use super::checksum::{Checksums, LEN as SUM};
use super::compression;
use super::fields::Fields;

/// Size of the fixed fields before the subject, bytes.
pub(super) const RECORD_HEADER_BYTES: usize = 22;
/// Marks a record with headers.
pub(super) const HAS_HEADERS: u32 = 1 << 31;
/// Marks an erased message.
pub(super) const ERASED: u64 = 1 << 63;
/// Marks a tombstone.
pub(super) const TOMBSTONE: u64 = 1 << 62;
/// Longest record, bytes.
pub(super) const RECORD_MAX: usize = 32 * 1024 * 1024;
/// When resynchronizing after damage, only values below this are taken for a sequence.
const PLAUSIBLE_SEQ_MAX: u64 = 1 << 40;
/// Bytes that may be hashed in vain, per byte of the block and again per byte passed. Without a limit, a block full of
/// false record headers would take quadratic time.
const HASHING_FACTOR: usize = 32;

/// A stored message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Message<'a> {
    /// Sequence.
    pub seq: u64,
    /// Timestamp, nanoseconds since the Unix epoch.
    pub ts_ns: i64,
    /// Subject.
    pub subject: &'a [u8],
    /// Header block, empty for none.
    pub headers: &'a [u8],
    /// Payload.
    pub payload: &'a [u8],
}

/// One record of a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Record<'a> {
    /// A message, which may have been deleted since.
    Message(Message<'a>),
    /// A message that was overwritten when it was deleted.
    Erased {
        /// Sequence of the message.
        seq: u64,
        /// Timestamp; 0 if it was erased too.
        ts_ns: i64,
    },
    /// Records the deletion of an earlier message.
    Tombstone {
        /// Sequence of the message.
        seq: u64,
        /// Timestamp.
        ts_ns: i64,
    },
    /// Bytes that do not parse as a record or fail their checksum.
    Damaged {
        /// Number of bytes.
        bytes: usize,
    },
}

/// Why a whole block is unreadable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BadBlock {
    /// The compression header is damaged.
    #[error("the header of the compressed block is damaged")]
    Head,
    /// The compression algorithm is unknown.
    #[error("it uses a compression algorithm unknown to nats-server 2.15.1")]
    Compression,
}

/// A decompressed message block.
#[derive(Debug, Clone)]
pub struct Block {
    bytes: Vec<u8>,
    sums: Checksums,
    /// Number in the name of its file.
    pub(super) index: u32,
}

impl Block {
    /// Opens a block of `stream` from the content of its file `<index>.blk`.
    ///
    /// # Errors
    /// [`BadBlock`].
    pub fn open(stream: &str, index: u32, file: Vec<u8>) -> Result<Self, BadBlock> {
        let bytes = compression::unpack(file)?;
        Ok(Self {
            bytes,
            sums: Checksums::of_block(stream, index),
            index,
        })
    }

    /// Checksum of the last record.
    #[must_use]
    pub fn last_sum(&self) -> [u8; SUM] {
        self.bytes.last_chunk().copied().unwrap_or_default()
    }

    /// All records in order.
    #[must_use]
    pub const fn records(&self) -> Records<'_> {
        Records {
            block: self,
            at: 0,
            hashed_in_vain: 0,
        }
    }

    /// Whether a record at `at` would have a plausible sequence. Avoids computing a checksum at every offset.
    fn may_start_record(&self, at: usize) -> bool {
        let seq = self.bytes.get(at + 4..).and_then(|rest| Fields(rest).u64());
        seq.is_some_and(|seq| seq & !(ERASED | TOMBSTONE) < PLAUSIBLE_SEQ_MAX)
    }

    /// Parses the record at `at` and returns it with its length, if its checksum is valid. Adds the length of one
    /// with a wrong checksum to `hashed_in_vain`.
    fn record(&self, at: usize, hashed_in_vain: &mut usize) -> Option<(Record<'_>, usize)> {
        let mut fields = Fields(self.bytes.get(at..)?);
        let flagged = fields.u32()?;
        let len = usize::try_from(flagged & !HAS_HEADERS).ok()?;
        if !(RECORD_HEADER_BYTES + SUM..=RECORD_MAX).contains(&len) {
            return None;
        }
        let record = self.bytes.get(at..at.checked_add(len)?)?;
        let (covered, sum) = record.split_last_chunk::<SUM>()?;
        let (seq, time) = (fields.u64()?, fields.u64()?.cast_signed());
        let subject_len = usize::from(fields.u16()?);
        let mut body = Fields(covered.get(RECORD_HEADER_BYTES..)?);
        let subject = body.bytes(subject_len)?;
        let headers_len = if flagged & HAS_HEADERS == 0 {
            0
        } else {
            usize::try_from(body.u32()?).ok()?
        };
        let rest = body.0;
        let headers = body.bytes(headers_len)?;
        if hashed_in_vain.saturating_add(len) > (self.bytes.len() + at).saturating_mul(HASHING_FACTOR) {
            return None;
        }
        if self.sums.sum(&[&covered[4..20], subject, rest]) != *sum {
            *hashed_in_vain += len;
            return None;
        }
        let record = if seq & TOMBSTONE != 0 {
            Record::Tombstone {
                seq: seq & !(TOMBSTONE | ERASED),
                ts_ns: time,
            }
        } else if seq & ERASED != 0 || seq == 0 {
            Record::Erased {
                seq: seq & !ERASED,
                ts_ns: time,
            }
        } else {
            Record::Message(Message {
                seq,
                ts_ns: time,
                subject,
                headers,
                payload: body.0,
            })
        };
        Some((record, len))
    }
}

/// Records of a block.
#[derive(Debug, Clone)]
pub struct Records<'a> {
    block: &'a Block,
    at: usize,
    pub(super) hashed_in_vain: usize,
}

impl<'a> Iterator for Records<'a> {
    type Item = Record<'a>;

    fn next(&mut self) -> Option<Record<'a>> {
        let left = self.block.bytes.len().checked_sub(self.at)?;
        if left == 0 {
            return None;
        }
        if let Some((record, len)) = self.block.record(self.at, &mut self.hashed_in_vain) {
            self.at += len;
            return Some(record);
        }
        // Resynchronize at the next valid checksum, since the length of the damaged record cannot be trusted.
        let from = self.at;
        let found = (from + 1..self.block.bytes.len()).find(|at| {
            self.block.may_start_record(*at) && self.block.record(*at, &mut self.hashed_in_vain).is_some()
        });
        self.at = found.unwrap_or(self.block.bytes.len());
        Some(Record::Damaged {
            bytes: self.at - from,
        })
    }
}
