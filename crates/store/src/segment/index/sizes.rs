//! The size of each record, at the end of a segment's index, so that messages can be removed without being read.
//! Indexes of earlier versions lack it.

use bytes::Bytes;

use super::rows::Rows;
use crate::log::{Storage, accounted};
use crate::record::{ALIGN, BodySize, FIXED_BYTES, RecordView, flags};

const HAS_TTL: u32 = 1;
const HAS_HEADERS: u32 = 2;
const LEN_SHIFT: u32 = 2;

/// The length of a record's headers and payload, and its optional parts. Its subject is known from the postings.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RecordSize(pub(super) u32);

impl RecordSize {
    /// A stub has the size of the message that it stands for.
    pub(super) fn of(record: RecordView<'_>) -> Self {
        let ttl = if record.flags() & flags::TTL == 0 {
            0
        } else {
            HAS_TTL
        };
        Self(Self::of_body(record.body_size()).0 | ttl)
    }

    pub(super) const fn of_body(size: BodySize) -> Self {
        Self(size.0 << 1)
    }

    /// Length of the headers and payload, bytes.
    pub(crate) const fn len(self) -> usize {
        (self.0 >> LEN_SHIFT) as usize
    }

    /// Size of the record with padding, bytes, unless it is a stub.
    pub(crate) const fn stride(self, subject_len: usize) -> u64 {
        let ttl = if self.0 & HAS_TTL == 0 {
            0
        } else {
            size_of::<u32>()
        };
        (FIXED_BYTES + ttl + subject_len + self.len()).next_multiple_of(ALIGN) as u64
    }

    /// Size as counted for limits, bytes.
    pub(crate) fn accounted(self, storage: Storage, subject_len: usize) -> u64 {
        // It matters only whether there are headers, not where they end.
        let headers = usize::from(self.0 & HAS_HEADERS != 0);
        accounted(storage, subject_len, headers, self.len().saturating_sub(headers))
    }
}

/// The encoded sizes.
#[derive(Debug, Clone)]
pub(crate) struct RecordSizes {
    pub(super) rows: Rows,
    pub(super) table: Bytes,
}

impl RecordSizes {
    pub(crate) fn get(&self, slot: usize) -> RecordSize {
        let bytes = self
            .rows
            .find(slot)
            .and_then(|row| self.table.get(row * 4..)?.first_chunk());
        RecordSize(bytes.map_or(0, |bytes| u32::from_le_bytes(*bytes)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::record::{NewRecord, encode};

    proptest! {
        #[test]
        fn sizes_are_those_of_the_record(subject in 1..20_usize, headers in 0..3_usize, payload in 0..20_usize, ttl_s in 0..2_u32) {
            let (bytes, mut out) = ([b'x'; 20], Vec::new());
            let record = NewRecord { subject: &bytes[..subject], headers: &bytes[..headers], payload: &bytes[..payload], ttl_s, ..NewRecord::default() };
            let stride = encode(&record, &mut out).unwrap();
            let size = RecordSize::of(RecordView::check(&out).unwrap());
            prop_assert_eq!(size.stride(subject), stride as u64);
            for storage in [Storage::File, Storage::Memory] {
                prop_assert_eq!(size.accounted(storage, subject), accounted(storage, subject, headers, payload));
            }
        }
    }
}
