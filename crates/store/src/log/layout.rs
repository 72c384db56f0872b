//! Assigns records of the tail to offsets in a segment. A batch that has lost no record is written as one slice. A
//! large one is written without a copy: padding gives it the same offset within a page in the file as in memory.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

use crate::batch::{Batch, is_lent};
use crate::disk::{DIRECT_BYTES, ZEROS};
use crate::ids::Seq;
use crate::journal::BODY_AT;
use crate::segment::gathered::are_large;
use crate::segment::{HOLE, Offsets, Segment};

/// Contiguous records of one entry.
#[derive(Debug)]
struct Whole {
    base: Seq,
    count: usize,
    bytes: Bytes,
}

impl Whole {
    /// Sequence after the batch's last record.
    const fn end(&self) -> Seq {
        Seq(self.base.0 + self.count as u64)
    }

    /// Whether the batch is written without a copy.
    fn is_large(&self) -> bool {
        is_lent(&self.bytes) && are_large(self.count, self.bytes.len() as u64)
    }
}

/// Padding at `at`, bytes, so that a large batch has the same offset in its page as in memory.
fn gap(at: u64) -> usize {
    let into = usize::try_from(at % DIRECT_BYTES as u64).unwrap_or(0);
    (DIRECT_BYTES + BODY_AT - into) % DIRECT_BYTES
}

/// Batches whose records are all in the tail, by first sequence.
#[derive(Debug, Default)]
pub(super) struct WholeBatches(VecDeque<Whole>);

impl WholeBatches {
    /// Adds the batch that `tail` ends with, unless one of its records was already removed.
    pub(super) fn push(&mut self, batch: &Batch, tail: &VecDeque<Option<Bytes>>) {
        let whole = Whole {
            base: batch.base_seq,
            count: batch.count as usize,
            bytes: batch.body.clone(),
        };
        let kept = tail.iter().rev().take(whole.count).flatten().map(Bytes::len);
        if (whole.count > 1 || whole.is_large()) && kept.sum::<usize>() == whole.bytes.len() {
            self.0.push_back(whole);
        }
    }

    /// Drops the batch that contains the removed message `seq`, so that its memory is freed with its last record.
    pub(super) fn forget(&mut self, seq: Seq) {
        let n = self.0.partition_point(|whole| whole.end() <= seq);
        if self.0.get(n).is_some_and(|whole| whole.base <= seq) {
            self.0.remove(n);
        }
    }

    /// The batch that begins with `seq`.
    fn at(&self, seq: Seq) -> Option<&Whole> {
        let n = self.0.partition_point(|whole| whole.base < seq);
        self.0.get(n).filter(|whole| whole.base == seq)
    }

    /// Drops batches before `seq`.
    pub(super) fn drop_before(&mut self, seq: Seq) {
        while self.0.front().is_some_and(|whole| whole.base < seq) {
            self.0.pop_front();
        }
    }

    /// Drops batches that reach `end` or beyond.
    pub(super) fn truncate(&mut self, end: Seq) {
        while self.0.back().is_some_and(|whole| whole.end() > end) {
            self.0.pop_back();
        }
    }
}

/// Records laid out for one write to a segment.
#[derive(Debug, Default)]
pub(super) struct SegmentLayout {
    /// Records and the padding between them, in order.
    pub(super) parts: Vec<Bytes>,
    /// Number of records.
    pub(super) count: usize,
    /// Number of sequences.
    pub(super) covers: usize,
}

/// Assigns records of `tail`, whose first sequence is `from`, to the end of `segment`, until the segment has `limit`
/// bytes.
pub(super) fn lay_out<'a>(
    segment: &mut Segment,
    limit: u64,
    from: Seq,
    tail: impl Iterator<Item = &'a Option<Bytes>> + Clone,
    whole_batches: Option<&WholeBatches>,
) -> SegmentLayout {
    let mut laid = SegmentLayout::default();
    let Offsets::Ram(offsets) = &mut segment.offsets else {
        return laid;
    };
    let offsets = Arc::make_mut(offsets);
    // Records before this index belong to a batch that is written as one slice.
    let mut within = 0;
    for (n, record) in tail.clone().enumerate() {
        if n >= within {
            if segment.len >= limit {
                break;
            }
            let whole = whole_batches.and_then(|w| w.at(Seq(from.0 + n as u64)));
            let fits = |whole: &&Whole| whole.is_large() || segment.len + whole.bytes.len() as u64 <= limit;
            let is_there = |whole: &&Whole| tail.clone().skip(n).take(whole.count).all(Option::is_some);
            if let Some(whole) = whole.filter(fits).filter(is_there) {
                if whole.is_large() {
                    let gap = gap(segment.len);
                    laid.parts.push(Bytes::from_static(&ZEROS[..gap]));
                    segment.len += gap as u64;
                }
                laid.parts.push(whole.bytes.clone());
                within = n + whole.count;
            }
        }
        match record {
            Some(bytes) => {
                offsets.push(u32::try_from(segment.len).unwrap_or(HOLE));
                segment.len += bytes.len() as u64;
                segment.live_bytes += bytes.len() as u64;
                laid.count += 1;
                if n >= within {
                    laid.parts.push(bytes.clone());
                }
            }
            None => {
                offsets.push(HOLE);
                segment.deleted.insert(segment.slots);
            }
        }
        laid.covers += 1;
        segment.slots += 1;
    }
    laid
}
