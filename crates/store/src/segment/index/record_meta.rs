//! Per-record metadata in a segment's index: time stamp, size and subject. It allows large messages to be removed
//! without being read. Small messages have none, since it would add considerably to their size.

use bytes::Bytes;

use super::postings::Postings;
use crate::codec::{Decoder, Encoder};
use crate::log::Storage;
use crate::record::RecordView;

/// Encoded size of one record's metadata, bytes.
const META_BYTES: usize = 20;

/// Metadata of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RecordMeta {
    pub(crate) ts_ns: i64,
    /// Size with padding, bytes.
    pub(crate) stride: u32,
    /// Size as counted for limits, bytes.
    pub(crate) accounted: u32,
    /// Index of the record's subject among the segment's sorted subjects.
    pub(super) subject: u32,
}

impl RecordMeta {
    /// Placeholder for a row without a record.
    const NONE: Self = Self {
        ts_ns: 0,
        stride: 0,
        accounted: 0,
        subject: u32::MAX,
    };

    /// Returns the metadata of a record in a segment file.
    pub(super) fn of(record: RecordView<'_>, subject: u32) -> Option<Self> {
        Some(Self {
            ts_ns: record.ts_ns(),
            stride: u32::try_from(record.stride()).ok()?,
            accounted: u32::try_from(record.accounted(Storage::File)).ok()?,
            subject,
        })
    }

    /// Subject of the record.
    pub(crate) fn subject(self, subjects: &Postings) -> &[u8] {
        subjects.text(self.subject as usize)
    }

    fn encode(&self, out: &mut Encoder) {
        out.i64(self.ts_ns);
        out.u32(self.stride);
        out.u32(self.accounted);
        out.u32(self.subject);
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut fields = Decoder(bytes);
        Some(Self {
            ts_ns: fields.i64()?,
            stride: fields.u32()?,
            accounted: fields.u32()?,
            subject: fields.u32()?,
        })
    }
}

/// Returns the number of entries written for `rows` rows.
const fn entry_count(metas: &[(u32, RecordMeta)], rows: usize) -> usize {
    if metas.is_empty() { 0 } else { rows }
}

/// Size that [`encode`] writes, bytes.
pub(super) const fn encoded_len(metas: &[(u32, RecordMeta)], rows: usize) -> usize {
    4 + entry_count(metas, rows) * META_BYTES
}

/// Writes one entry for each of `rows` rows, in order, or none if `metas` is empty.
pub(super) fn encode(metas: &[(u32, RecordMeta)], rows: usize, out: &mut Encoder) {
    let count = entry_count(metas, rows);
    out.len(count);
    let mut at = 0;
    for (row, meta) in metas {
        while at < *row {
            RecordMeta::NONE.encode(out);
            at += 1;
        }
        meta.encode(out);
        at += 1;
    }
    (at as usize..count).for_each(|_| RecordMeta::NONE.encode(out));
}

/// The encoded record metadata in a segment's index.
#[derive(Debug)]
pub(crate) struct RecordMetas(Bytes);

impl RecordMetas {
    /// Parses the metadata at the front of `content`, and also returns the rest.
    pub(super) fn parse(content: &Bytes) -> Option<(Self, Bytes)> {
        let mut fields = Decoder(content);
        let count = fields.count()?;
        let end = 4 + count.checked_mul(META_BYTES)?;
        (end <= content.len()).then(|| (Self(content.slice(4..end)), content.slice(end..)))
    }

    /// Returns the metadata of the record in `row`, if known.
    pub(super) fn get(&self, row: usize) -> Option<RecordMeta> {
        let bytes = self.0.get(row.checked_mul(META_BYTES)?..)?;
        RecordMeta::decode(bytes).filter(|meta| meta.subject != u32::MAX)
    }

    /// Size in the file, bytes.
    pub(super) const fn bytes(&self) -> usize {
        self.0.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_slots_have_no_meta() {
        let meta = |subject| RecordMeta {
            ts_ns: -5,
            stride: 4096,
            accounted: 4000,
            subject,
        };
        for (metas, slots) in [
            (vec![], 3),
            (vec![(0, meta(1)), (1, meta(0))], 2),
            (vec![(1, meta(0)), (3, meta(7))], 6),
        ] {
            let mut out = Encoder::default();
            encode(&metas, slots, &mut out);
            let all = if metas.is_empty() { 0 } else { slots };
            assert_eq!(out.0.len(), 4 + all * META_BYTES);
            assert_eq!(out.0.len(), encoded_len(&metas, slots));
            out.0.extend_from_slice(b"behind");
            let content = Bytes::from(out.0);
            let (found, rest) = RecordMetas::parse(&content).unwrap();
            assert_eq!(&rest[..], b"behind");
            for slot in 0..slots + 2 {
                let expected = metas.iter().find(|h| h.0 as usize == slot).map(|h| h.1);
                assert_eq!(found.get(slot), expected, "slot {slot}");
            }
            assert!(RecordMetas::parse(&content.slice(..3)).is_none());
            assert!(metas.is_empty() || RecordMetas::parse(&content.slice(..content.len() - 7)).is_none());
        }
    }
}
