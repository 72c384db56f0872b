//! Divides a stream into spans that each have a subject index. Sealed segments have an index file. Other messages are
//! grouped in chunks, which are indexed in memory on demand while the memory budget allows.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use natterjack_subject::FilterSet;
use parking_lot::Mutex;

use crate::ids::Seq;
use crate::log::{Storage, StreamLog};
use crate::segment::Segment;
use crate::segment::index::collector::SubjectCollector;
use crate::segment::index::postings::{ALL_SLOTS, DeletedSlots, Postings};

/// Sequences per chunk.
const CHUNK: u64 = if cfg!(test) { 8 } else { 1024 };
/// Memory overhead of a chunk in addition to its index, bytes.
const CHUNK_BYTES: usize = 2 * size_of::<Postings>();

/// Indexes of chunks, by their numbers.
#[derive(Debug, Default)]
pub(crate) struct Chunks(Mutex<ChunkIndexes>);

#[derive(Debug, Default)]
struct ChunkIndexes {
    by_number: BTreeMap<u64, Arc<Postings>>,
    bytes: usize,
}

impl ChunkIndexes {
    fn retain(&mut self, mut is_wanted: impl FnMut(u64) -> bool) {
        self.by_number.retain(|number, _| is_wanted(*number));
        self.bytes = self.by_number.values().map(|p| p.bytes() + CHUNK_BYTES).sum();
    }
}

impl Chunks {
    /// Memory of all chunk indexes, bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.0.lock().bytes
    }

    /// Drops all chunk indexes.
    pub(crate) fn clear(&mut self) {
        *self.0.get_mut() = ChunkIndexes::default();
    }
}

/// Consecutive sequences with the same storage and the same index.
#[derive(Debug, Clone)]
pub(crate) struct Span<'a> {
    /// Sequences of the span; not empty.
    pub(super) seqs: Range<u64>,
    /// The segment that holds the messages; `None` for the tail.
    pub(super) segment: Option<&'a Segment>,
    /// Number of the chunk, unless the segment has an index.
    chunk: Option<u64>,
}

/// Slot of `seq` in a segment or tail that begins with `base`.
pub(crate) fn slot_of(seq: u64, base: Seq) -> usize {
    usize::try_from(seq.saturating_sub(base.0)).unwrap_or(usize::MAX)
}

impl Span<'_> {
    /// Slots of the span in a segment or tail that begins with `base`.
    pub(super) fn storage_slots(&self, base: Seq) -> Range<usize> {
        slot_of(self.seqs.start, base)..slot_of(self.seqs.end, base)
    }

    /// Sequence of slot 0 in the span's index.
    fn base(&self) -> u64 {
        match (self.chunk, self.segment) {
            (Some(chunk), _) => chunk * CHUNK,
            (None, segment) => segment.map_or(0, |s| s.base.0),
        }
    }

    /// Slots of `seqs` in the span's index.
    fn slots(&self, seqs: &Range<u64>) -> Range<u32> {
        let slot = |seq: u64| u32::try_from(seq.saturating_sub(self.base())).unwrap_or(u32::MAX);
        slot(seqs.start)..slot(seqs.end)
    }

    /// Whether the span covers a whole segment.
    fn covers_segment(&self) -> bool {
        self.segment.is_some_and(|s| self.seqs == (s.base.0..s.end().0))
    }
}

/// The sequences of a chunk. The last chunk ends with [`Seq::LIMIT`].
const fn chunk_seqs(number: u64) -> Range<u64> {
    let start = number * CHUNK;
    start..start.saturating_add(CHUNK)
}

/// Splits `seqs` of a segment or of the tail into spans.
fn split_spans(segment: Option<&Segment>, seqs: Range<u64>) -> impl DoubleEndedIterator<Item = Span<'_>> {
    let is_indexed = segment.is_some_and(|s| s.index.is_some());
    let numbers = match (is_indexed, seqs.is_empty()) {
        (_, true) => 0..0,
        (true, false) => 0..1,
        (false, false) => seqs.start / CHUNK..(seqs.end - 1) / CHUNK + 1,
    };
    numbers.map(move |number| Span {
        seqs: if is_indexed {
            seqs.clone()
        } else {
            let chunk = chunk_seqs(number);
            seqs.start.max(chunk.start)..seqs.end.min(chunk.end)
        },
        segment,
        chunk: (!is_indexed).then_some(number),
    })
}

impl StreamLog {
    /// Spans of `seqs`, in order. Records that are assigned to a segment but not written are read from the tail.
    pub(crate) fn spans(&self, seqs: Range<u64>) -> impl DoubleEndedIterator<Item = Span<'_>> {
        let (from, to) = (
            seqs.start.max(self.state.first_seq.0),
            seqs.end.min(self.last().0 + 1),
        );
        let tail_base = self.tail_base.0;
        let first = self.segments.partition_point(|s| s.end().0 <= from);
        let end = self.segments.partition_point(|s| s.base.0 < to.min(tail_base));
        let segments = self.segments.range(first..end.max(first));
        let in_segments = segments.flat_map(move |s| {
            let end = s.end().0.min(to).min(tail_base);
            split_spans(Some(s), s.base.0.max(from)..end)
        });
        let tail_end = to.min(tail_base + self.tail.len() as u64);
        in_segments.chain(split_spans(None, from.max(tail_base)..tail_end))
    }

    /// Whether message `seq` of `span` is deleted.
    pub(super) fn is_deleted(&self, span: &Span<'_>, seq: u64) -> bool {
        match span.segment {
            Some(segment) => segment.deleted.contains(slot_of(seq, segment.base)),
            None => {
                let slot = slot_of(seq, self.tail_base);
                self.tail.get(slot).is_none_or(Option::is_none)
            }
        }
    }

    /// Returns the span's index, building it if necessary; `None` if that is not possible.
    pub(super) fn postings(&self, span: &Span<'_>) -> Option<Arc<Postings>> {
        match span.chunk {
            Some(chunk) => self.chunk(chunk),
            None => span.segment?.index.as_ref()?.postings(),
        }
    }

    /// Returns the index of a complete chunk, building it on first use. It stays valid, since readers skip messages
    /// deleted later.
    fn chunk(&self, number: u64) -> Option<Arc<Postings>> {
        if let Some(cached) = self.chunks.0.lock().by_number.get(&number) {
            return Some(Arc::clone(cached));
        }
        let Range { start, end } = chunk_seqs(number);
        if end > self.last().0 + 1 || self.storage == Storage::File && self.share.is_over() {
            return None;
        }
        let mut subjects = SubjectCollector::default();
        // Spans in a sealed segment have an index.
        for span in self.spans(start..end).filter(|span| span.chunk.is_some()) {
            let _end = self.walk_span(&span, &FilterSet::all(), &mut 0, &mut |msg| {
                let record = msg.record();
                let slot = u32::try_from(record.seq().0 - start).unwrap_or(u32::MAX);
                subjects.add(record.subject(), slot);
                ControlFlow::Continue(())
            });
        }
        let postings = Arc::new(Postings::of(&subjects.into_table())?);
        let mut indexes = self.chunks.0.lock();
        indexes.bytes += postings.bytes() + CHUNK_BYTES;
        indexes.by_number.insert(number, Arc::clone(&postings));
        Some(postings)
    }

    /// Drops the indexes of chunks that are sealed or removed. When over the memory budget, drops every index that can
    /// be rebuilt or reloaded.
    pub(crate) fn evict_chunk_indexes(&self) {
        let is_over = self.storage == Storage::File && self.share.is_over();
        if is_over {
            let indexes = self.segments.iter().filter_map(|s| s.index.as_ref());
            indexes.for_each(|index| index.evict());
        }
        let mut indexes = self.chunks.0.lock();
        if indexes.by_number.is_empty() {
            return;
        }
        let is_sealed = |seq: u64| {
            let segment = self.segment_of(Seq(seq)).map(|n| &self.segments[n]);
            seq < self.tail_base.0 && segment.is_none_or(|s| s.index.is_some())
        };
        indexes.retain(|number| {
            let Range { start, end } = chunk_seqs(number);
            let is_past = end <= self.state.first_seq.0 || is_sealed(start) && is_sealed(end - 1);
            !is_over && !is_past
        });
    }

    /// Number of messages in `span` that match `filter`, which must not match everything.
    pub(super) fn count_span(&self, span: &Span<'_>, filter: &FilterSet) -> u64 {
        let Some(postings) = self.postings(span) else {
            return self.count_by_scan(span, filter);
        };
        let base = span.base();
        let deleted = DeletedSlots {
            is_deleted: &|slot| self.is_deleted(span, base + u64::from(slot)),
            count: span
                .segment
                .filter(|_| span.chunk.is_none())
                .map(|s| s.deleted.len()),
        };
        let slots = if span.covers_segment() && span.chunk.is_none() {
            ALL_SLOTS
        } else {
            span.slots(&span.seqs)
        };
        postings.count(filter, &slots, deleted)
    }

    /// Counts the matching messages in `span` by reading them, when there is no index.
    fn count_by_scan(&self, span: &Span<'_>, filter: &FilterSet) -> u64 {
        let (mut count, mut misses) = (0, 0);
        let _end = self.walk_span(span, filter, &mut misses, &mut |_| {
            count += 1;
            ControlFlow::Continue(())
        });
        count
    }

    /// Sequence of the slot that `find` returns. `find` gets a test for deleted slots.
    fn indexed(
        &self,
        span: &Span<'_>,
        find: impl FnOnce(&dyn Fn(u32) -> bool) -> Option<u32>,
    ) -> Option<u64> {
        let base = span.base();
        let slot = find(&|slot| self.is_deleted(span, base + u64::from(slot)))?;
        Some(base + u64::from(slot))
    }

    /// First message of `seqs`, a part of `span`, that matches `filter` according to the index.
    pub(super) fn next_indexed(
        &self,
        span: &Span<'_>,
        postings: &Postings,
        filter: &FilterSet,
        seqs: &Range<u64>,
    ) -> Option<u64> {
        self.indexed(span, |is_deleted| {
            postings.next(filter, &span.slots(seqs), is_deleted)
        })
    }

    /// Last message of `seqs` that matches.
    pub(super) fn last_indexed(
        &self,
        span: &Span<'_>,
        postings: &Postings,
        filter: &FilterSet,
        seqs: &Range<u64>,
    ) -> Option<u64> {
        self.indexed(span, |is_deleted| {
            postings.last(filter, &span.slots(seqs), is_deleted)
        })
    }
}
