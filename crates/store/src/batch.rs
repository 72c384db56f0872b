//! Batches of messages, encoded once as the bytes that are stored.

pub(crate) mod buffer_pool;

use bytes::Bytes;

use crate::batch::buffer_pool::{BUFFER_BYTES, Buffer};
use crate::disk::{DIRECT_BYTES, ZERO_COPY_BYTES_MIN, aligned_start};
use crate::ids::{LogIndex, Seq};
use crate::journal::BODY_AT;
use crate::record::{self, NewRecord, RecordView};

/// Records with consecutive sequences, ready for the journal.
#[derive(Debug, Clone)]
pub struct Batch {
    /// The encoded records, in order.
    pub body: Bytes,
    /// Sequence of the first record.
    pub base_seq: Seq,
    /// Number of records.
    pub count: u32,
    /// Whether the records were built by a [`BatchBuilder`] or verified on arrival, so that reads can skip their
    /// checksums.
    is_verified: bool,
}

impl PartialEq for Batch {
    fn eq(&self, other: &Self) -> bool {
        (self.base_seq, self.count, &self.body) == (other.base_seq, other.count, &other.body)
    }
}

impl Eq for Batch {}

impl Batch {
    /// Wraps unverified records that were read from disk.
    pub(crate) const fn from_disk(body: Bytes, base_seq: Seq, count: u32) -> Self {
        Self {
            body,
            base_seq,
            count,
            is_verified: false,
        }
    }

    /// Wraps records that were just encoded.
    pub(crate) const fn trusted(body: Bytes, base_seq: Seq, count: u32) -> Self {
        Self {
            body,
            base_seq,
            count,
            is_verified: true,
        }
    }

    /// Verifies records from another server. Returns `None` unless `body` is exactly `count` intact records with
    /// consecutive sequences from `base_seq`.
    #[must_use]
    pub fn received(body: Bytes, base_seq: Seq, count: u32) -> Option<Self> {
        let batch = Self::from_disk(body, base_seq, count);
        let (mut records, mut end) = (0u32, 0);
        for (offset, record) in batch.records() {
            if offset != end || record.seq().0 != base_seq.0.checked_add(u64::from(records))? {
                return None;
            }
            (records, end) = (records + 1, offset + record.stride());
        }
        (records == count && end == batch.body.len()).then_some(Self {
            is_verified: true,
            ..batch
        })
    }

    /// Iterates over the records and their offsets. For a batch read from disk, stops at the first damaged record.
    pub fn records(&self) -> impl Iterator<Item = (usize, RecordView<'_>)> {
        let view = if self.is_verified {
            RecordView::frame
        } else {
            RecordView::check
        };
        record::iterate_by(&self.body, view)
    }
}

/// Whether `body` is aligned as [`BatchBuilder`] aligns large batches, so that it can be written without a copy.
pub(crate) fn is_zero_copy(body: &[u8]) -> bool {
    body.len() >= ZERO_COPY_BYTES_MIN + DIRECT_BYTES && aligned_start(body) == DIRECT_BYTES - BODY_AT
}

/// The size hint shrinks by one part in this many with every smaller batch.
const SIZE_HINT_DECAY_DIVISOR: usize = 8;

/// Collects records into a [`Batch`].
#[derive(Debug, Default)]
pub struct BatchBuilder {
    body: Buffer,
    /// Unused bytes before the first record, for alignment.
    padding: usize,
    base_seq: Seq,
    count: u32,
    /// Size of recent large batches. Reserved up front, since growing the buffer would copy the batch repeatedly.
    size_hint: usize,
}

impl BatchBuilder {
    /// Appends a record. Returns `false` if one of its fields is too long to encode. Sequences must be consecutive.
    pub fn push(&mut self, record: &NewRecord<'_>) -> bool {
        assert!(
            self.count == 0 || record.seq.0 == self.base_seq.0 + u64::from(self.count),
            "sequence {} in a batch from {} of {}",
            record.seq,
            self.base_seq,
            self.count
        );
        if self.body.bytes.capacity() == 0 {
            self.allocate();
        }
        if record::encode(record, &mut self.body.bytes).is_none() {
            return false;
        }
        if self.count == 0 {
            self.base_seq = record.seq;
        }
        self.count += 1;
        true
    }

    /// Allocates the buffer. For a large batch, the records start where the body of a page-aligned journal frame would,
    /// so that the journal can write them without a copy.
    fn allocate(&mut self) {
        if self.size_hint < ZERO_COPY_BYTES_MIN {
            self.body.bytes.reserve(self.size_hint);
            return;
        }
        if self.size_hint + DIRECT_BYTES <= BUFFER_BYTES {
            self.body = Buffer::reused();
        }
        self.body.bytes.reserve(self.size_hint + DIRECT_BYTES);
        self.padding = (aligned_start(&self.body.bytes) + BODY_AT) % DIRECT_BYTES;
        self.body.bytes.resize(self.padding, 0);
    }

    /// Moves all records out of `other`, whose sequences must continue this builder's.
    pub fn append(&mut self, other: &mut Self) {
        if other.count == 0 {
            return;
        }
        assert!(
            self.count == 0 || other.base_seq.0 == self.base_seq.0 + u64::from(self.count),
            "sequence {} in a batch from {} of {}",
            other.base_seq,
            self.base_seq,
            self.count
        );
        if self.count == 0 {
            self.base_seq = other.base_seq;
        }
        if self.body.bytes.capacity() == 0 {
            self.allocate();
        }
        self.body
            .bytes
            .extend_from_slice(&other.body.bytes[other.padding..]);
        self.count += std::mem::take(&mut other.count);
        other.body.bytes.truncate(other.padding);
    }

    /// Number of records so far.
    #[must_use]
    pub const fn len(&self) -> u32 {
        self.count
    }

    /// Whether there are no records.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Bytes so far.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.body.bytes.len() - self.padding
    }

    /// Returns the batch and leaves the builder empty.
    pub fn finish(&mut self) -> Batch {
        let mut buffer = std::mem::take(&mut self.body);
        let padding = std::mem::take(&mut self.padding);
        let decayed = self.size_hint - self.size_hint / SIZE_HINT_DECAY_DIVISOR;
        let len = buffer.bytes.len() - padding;
        self.size_hint = len.max(decayed);
        // The batch stays in memory for a while, so a small one is copied out instead of pinning a large buffer.
        let body = if buffer.is_reused() && len >= ZERO_COPY_BYTES_MIN {
            Bytes::from_owner(buffer).slice(padding..)
        } else if buffer.is_reused() || buffer.bytes.capacity() / 2 > len {
            Bytes::copy_from_slice(&buffer.bytes[padding..])
        } else {
            Bytes::from(std::mem::take(&mut buffer.bytes)).slice(padding..)
        };
        let batch = Batch {
            body,
            base_seq: self.base_seq,
            count: self.count,
            is_verified: true,
        };
        self.count = 0;
        batch
    }
}

/// Body of a log entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EntryBody {
    /// Messages.
    Messages(Batch),
    /// A command in the owner's own encoding.
    Command(Bytes),
}

/// A committed log entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Committed {
    /// Index in the group's log.
    pub index: LogIndex,
    /// Body of the entry.
    pub body: EntryBody,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(builder: &mut BatchBuilder, seq: u64, payload: &[u8]) {
        let record = NewRecord {
            seq: Seq(seq),
            subject: b"a",
            payload,
            ..NewRecord::default()
        };
        assert!(builder.push(&record));
    }

    #[test]
    fn large_batch_is_aligned_for_zero_copy_writes() {
        let payload = vec![7; ZERO_COPY_BYTES_MIN];
        let (mut builder, mut other) = (BatchBuilder::default(), BatchBuilder::default());
        for n in 1..4 {
            push(&mut builder, n, &payload);
            push(&mut other, n + 1, &payload);
            builder.append(&mut other);
            assert_eq!((other.len(), other.bytes()), (0, 0));
            let bytes = builder.bytes();
            let batch = builder.finish();
            assert_eq!(batch.body.len(), bytes);
            assert_eq!(
                aligned_start(&batch.body) == DIRECT_BYTES - BODY_AT,
                n > 1,
                "the first is unexpected"
            );
            let read: Vec<_> = batch
                .records()
                .map(|(_, r)| (r.seq().0, r.payload() == payload))
                .collect();
            assert_eq!(read, [(n, true), (n + 1, true)]);
        }
    }
}
