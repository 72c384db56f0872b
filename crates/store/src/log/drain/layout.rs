//! Assigns records of the tail to offsets in a segment. A batch that has lost no record is written as one slice. A
//! large one is written without a copy: padding gives it the same offset within a page in the file as in memory.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

use crate::batch::{Batch, is_zero_copy};
use crate::disk::{DIRECT_BYTES, ZEROS};
use crate::ids::Seq;
use crate::journal::BODY_AT;
use crate::journal::linkable::Location;
use crate::segment::index::collector::are_large;
use crate::segment::{HOLE, Offsets, Segment};

/// Contiguous records of one entry.
#[derive(Debug)]
struct IntactBatch {
    base: Seq,
    count: usize,
    bytes: Bytes,
}

impl IntactBatch {
    /// Sequence after the batch's last record.
    const fn end(&self) -> Seq {
        Seq(self.base.0 + self.count as u64)
    }

    /// Whether the batch is written without a copy.
    fn is_large(&self) -> bool {
        is_zero_copy(&self.bytes) && are_large(self.count, self.bytes.len() as u64)
    }
}

/// Padding at `at`, bytes, so that a large batch has the same offset in its page as in memory.
fn gap(at: u64) -> usize {
    let into = usize::try_from(at % DIRECT_BYTES as u64).unwrap_or(0);
    (DIRECT_BYTES + BODY_AT - into) % DIRECT_BYTES
}

/// Batches whose records are all in the tail, by first sequence.
#[derive(Debug, Default)]
pub(crate) struct IntactBatches(VecDeque<IntactBatch>);

impl IntactBatches {
    /// Adds the batch that `tail` ends with, unless one of its records was already removed.
    pub(crate) fn push(&mut self, batch: &Batch, tail: &VecDeque<Option<Bytes>>) {
        let intact = IntactBatch {
            base: batch.base_seq,
            count: batch.count as usize,
            bytes: batch.body.clone(),
        };
        let kept = tail.iter().rev().take(intact.count).flatten().map(Bytes::len);
        if (intact.count > 1 || intact.is_large()) && kept.sum::<usize>() == intact.bytes.len() {
            self.0.push_back(intact);
        }
    }

    /// Drops the batch that contains the removed message `seq`, so that its memory is freed with its last record.
    pub(crate) fn remove(&mut self, seq: Seq) {
        let n = self.0.partition_point(|intact| intact.end() <= seq);
        if self.0.get(n).is_some_and(|intact| intact.base <= seq) {
            self.0.remove(n);
        }
    }

    /// The batch that begins with `seq`.
    fn at(&self, seq: Seq) -> Option<&IntactBatch> {
        let n = self.0.partition_point(|intact| intact.base < seq);
        self.0.get(n).filter(|intact| intact.base == seq)
    }

    /// Drops batches before `seq`.
    pub(super) fn drop_before(&mut self, seq: Seq) {
        while self.0.front().is_some_and(|intact| intact.base < seq) {
            self.0.pop_front();
        }
    }

    /// Drops batches that reach `end` or beyond.
    pub(crate) fn truncate(&mut self, end: Seq) {
        while self.0.back().is_some_and(|intact| intact.end() > end) {
            self.0.pop_back();
        }
    }
}

/// Records laid out for one write to a segment.
#[derive(Debug, Default)]
pub(crate) struct SegmentLayout {
    /// Records and the padding between them, in order.
    pub(crate) parts: Vec<Bytes>,
    /// Number of records.
    pub(super) count: usize,
    /// Number of sequences.
    pub(crate) covers: usize,
}

/// Assigns records of `tail`, whose first sequence is `from`, to the end of `segment`, until the segment has `limit`
/// bytes.
pub(super) fn lay_out<'a>(
    segment: &mut Segment,
    limit: u64,
    from: Seq,
    tail: impl Iterator<Item = &'a Option<Bytes>> + Clone,
    intact_batches: Option<&IntactBatches>,
) -> SegmentLayout {
    let mut layout = SegmentLayout::default();
    let Offsets::Ram(offsets) = &mut segment.offsets else {
        return layout;
    };
    let offsets = Arc::make_mut(offsets);
    // Records before this index belong to a batch that is written as one slice.
    let mut within = 0;
    for (n, record) in tail.clone().enumerate() {
        if n >= within {
            if segment.len >= limit {
                break;
            }
            let intact = intact_batches.and_then(|w| w.at(Seq(from.0 + n as u64)));
            let fits =
                |intact: &&IntactBatch| intact.is_large() || segment.len + intact.bytes.len() as u64 <= limit;
            let is_complete =
                |intact: &&IntactBatch| tail.clone().skip(n).take(intact.count).all(Option::is_some);
            if let Some(intact) = intact.filter(fits).filter(is_complete) {
                if intact.is_large() {
                    let gap = gap(segment.len);
                    layout.parts.push(Bytes::from_static(&ZEROS[..gap]));
                    segment.len += gap as u64;
                }
                layout.parts.push(intact.bytes.clone());
                within = n + intact.count;
            }
        }
        match record {
            Some(bytes) => {
                offsets.push(u32::try_from(segment.len).unwrap_or(HOLE));
                segment.len += bytes.len() as u64;
                segment.live_bytes += bytes.len() as u64;
                layout.count += 1;
                if n >= within {
                    layout.parts.push(bytes.clone());
                }
            }
            None => {
                offsets.push(HOLE);
                segment.deleted.insert(segment.slots);
            }
        }
        layout.covers += 1;
        segment.slots += 1;
    }
    layout
}

/// Assigns records of `tail` to the end of a linked `segment`, at their `locations`, until one has none. Zeros stand
/// for the rest of the file, in case the records have to be copied.
pub(super) fn lay_out_linked<'a>(
    segment: &mut Segment,
    tail: impl Iterator<Item = &'a Option<Bytes>>,
    locations: &[Location],
) -> SegmentLayout {
    let mut layout = SegmentLayout::default();
    let Offsets::Ram(offsets) = &mut segment.offsets else {
        return layout;
    };
    let (offsets, mut locations) = (Arc::make_mut(offsets), locations.iter());
    for record in tail {
        if let Some(bytes) = record {
            let Some(location) = locations.find(|location| location.is_of(bytes)) else {
                break;
            };
            let gap = usize::try_from(u64::from(location.at) - segment.len).unwrap_or(0);
            let zeros = (0..gap)
                .step_by(ZEROS.len())
                .map(|at| &ZEROS[..ZEROS.len().min(gap - at)]);
            layout.parts.extend(zeros.map(Bytes::from_static));
            layout.parts.push(bytes.clone());
            layout.count += 1;
            offsets.push(location.at);
            segment.len = u64::from(location.at) + bytes.len() as u64;
            segment.live_bytes += bytes.len() as u64;
        } else {
            offsets.push(HOLE);
            segment.deleted.insert(segment.slots);
        }
        layout.covers += 1;
        segment.slots += 1;
    }
    layout
}
