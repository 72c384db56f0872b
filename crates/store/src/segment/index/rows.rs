//! Which slots have a row in the tables of an index. A key-value bucket may keep one of thousands of revisions, so the index
//! of such a segment lists only the slots with a record.

use bytes::Bytes;

use crate::codec::{Decoder, Encoder};
use crate::segment::HOLE;

/// Slots per record from which only records have rows. Finding a row then takes a binary search.
const SPARSE_RATIO: usize = 32;
/// Precedes the number of slots of a sparse index.
const SPARSE_MARK: u32 = u32::MAX;

/// The ascending slots of the rows; `None` if each slot has one.
#[derive(Debug, Clone, Default)]
pub(super) struct Rows(Option<Bytes>);

impl Rows {
    /// The rows of a segment with records at `offsets`.
    pub(super) fn of(offsets: &[u32]) -> Self {
        let used = || (0_u32..).zip(offsets).filter(|(_, at)| **at != HOLE);
        let is_sparse = (used().count() + 1) * SPARSE_RATIO <= offsets.len();
        Self(is_sparse.then(|| used().flat_map(|(slot, _)| slot.to_le_bytes()).collect()))
    }

    /// Number of rows in a segment of `slots` slots.
    pub(super) fn count(&self, slots: usize) -> usize {
        self.0.as_ref().map_or(slots, |list| list.len() / 4)
    }

    /// Size of the list, bytes.
    pub(super) fn bytes(&self) -> usize {
        self.0.as_ref().map_or(0, Bytes::len)
    }

    pub(super) fn find(&self, slot: usize) -> Option<usize> {
        let Some(list) = &self.0 else { return Some(slot) };
        let (slots, slot) = (list.as_chunks().0, u32::try_from(slot).ok()?);
        slots
            .binary_search_by_key(&slot, |bytes| u32::from_le_bytes(*bytes))
            .ok()
    }

    /// Writes the number of slots, the list if there is one, and the offset of each row.
    pub(super) fn encode(&self, offsets: &[u32], out: &mut Encoder) {
        let Some(list) = &self.0 else {
            out.len(offsets.len());
            return offsets.iter().for_each(|at| out.u32(*at));
        };
        out.u32(SPARSE_MARK);
        out.len(offsets.len());
        out.len(list.len() / 4);
        out.0.extend_from_slice(list);
        offsets
            .iter()
            .filter(|at| **at != HOLE)
            .for_each(|at| out.u32(*at));
    }

    /// Parses what precedes the offsets at the front of `content`. Also returns the number of slots, and the rest.
    pub(super) fn parse(content: &Bytes) -> Option<(Self, usize, Bytes)> {
        let mut fields = Decoder(content);
        let first = fields.u32()?;
        if first != SPARSE_MARK {
            return Some((Self(None), first as usize, content.slice(4..)));
        }
        let (slots, bytes) = (fields.u32()? as usize, fields.count()?.checked_mul(4)?);
        let (list, rest) = fields.0.split_at_checked(bytes)?;
        Some((
            Self(Some(content.slice_ref(list))),
            slots,
            content.slice_ref(rest),
        ))
    }
}
