//! Reads the records of a segment in order, resolving the mapping or block once for many records.

use std::ops::Range;

use bytes::Bytes;

use super::Segment;
use super::data::Data;
use crate::record::{Message, RecordView};

/// A message borrowed for the duration of a scan's callback.
#[derive(Debug, Clone, Copy)]
pub struct MessageRef<'a> {
    view: RecordView<'a>,
    /// The buffer that contains the record at offset `at`.
    run: &'a Bytes,
    at: usize,
}

impl<'a> MessageRef<'a> {
    /// Wraps the already verified record at the start of `record`.
    pub(crate) fn trusted(record: &'a Bytes) -> Self {
        Self {
            view: RecordView::trusted(record),
            run: record,
            at: 0,
        }
    }

    /// The message's record.
    #[must_use]
    pub const fn record(&self) -> RecordView<'a> {
        self.view
    }

    /// Returns an owned message, which keeps the surrounding buffer alive.
    #[must_use]
    pub fn message(&self) -> Message {
        Message::trusted(self.run.slice(self.at..))
    }
}

/// Iterates over the slots of a segment.
#[derive(Debug)]
pub(crate) struct Cursor<'a> {
    segment: &'a Segment,
    slots: Range<usize>,
    /// The current buffer of records, which starts at segment offset `run_at`.
    run: Bytes,
    run_at: usize,
}

impl<'a> Cursor<'a> {
    pub(crate) fn new(segment: &'a Segment, slots: Range<usize>) -> Self {
        let run = match &segment.data {
            Data::Plain(bytes) => bytes.clone(),
            Data::Lazy(lazy) => lazy.bytes(),
            Data::Blocks(_) | Data::Packed(_) => Bytes::new(),
        };
        Self {
            segment,
            slots,
            run,
            run_at: 0,
        }
    }

    /// Iterates over all slots.
    pub(crate) fn all(segment: &'a Segment) -> Self {
        Self::new(segment, 0..segment.slots)
    }

    /// Slot at which the next step starts.
    pub(crate) const fn slot(&self) -> usize {
        self.slots.start
    }

    /// Skips to `slot`.
    pub(crate) fn skip_to(&mut self, slot: usize) {
        self.slots.start = self.slots.start.max(slot);
    }

    /// Returns the next live slot and its record, which is `None` if it is damaged.
    pub(crate) fn step(&mut self) -> Option<(usize, Option<MessageRef<'_>>)> {
        let slot = self.next_slot()?;
        Some((slot, self.read(slot)))
    }

    /// Returns the next live slot without reading its record.
    pub(crate) fn next_slot(&mut self) -> Option<usize> {
        let slot = self
            .segment
            .deleted
            .next_absent(self.slots.start, self.slots.end)?;
        self.slots.start = slot + 1;
        Some(slot)
    }

    /// Returns the record in `slot`; `None` if it is damaged.
    pub(crate) fn read(&mut self, slot: usize) -> Option<MessageRef<'_>> {
        let offset = self.segment.offset(slot)?;
        if offset < self.run_at || offset - self.run_at >= self.run.len() {
            self.run = self.segment.data.bytes_from(offset).unwrap_or_default();
            self.run_at = offset;
        }
        let at = offset - self.run_at;
        let view = self.run.get(at..).and_then(RecordView::check);
        self.segment
            .record_read(slot, offset, view.map_or(0, RecordView::stride));
        let expected = self.segment.base.0 + slot as u64;
        view.filter(|v| v.seq().0 == expected).map(|view| MessageRef {
            view,
            run: &self.run,
            at,
        })
    }
}
