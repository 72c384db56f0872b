//! Scans messages in order, span by span, in the tail and in mapped segments. Changes only caches.

use std::ops::ControlFlow;
use std::sync::Arc;

use natterjack_subject::{FilterSet, effort};

use super::spans::{Span, slot_of};
use crate::ids::Seq;
use crate::log::StreamLog;
use crate::record::{Message, RecordView};
use crate::segment::Segment;
use crate::segment::cursor::{Cursor, MessageRef};
use crate::segment::index::postings::Postings;

/// Non-matching messages read before the index is considered, since an index lookup costs more than a few reads.
const MISSES_MIN: usize = if cfg!(test) { 2 } else { 16 };
/// The index is used after this many misses for each subject that a lookup must visit.
const MISSES_PER_SUBJECT: usize = if cfg!(test) { 1 } else { 4 };
/// After this many misses, the planner counts the subjects that a lookup visits, up to [`COUNTED_MAX`]. The estimate for a
/// filter such as `*.17.>` is all subjects, although a skip scan visits only a few.
const MISSES_BEFORE_COUNT: usize = if cfg!(test) { 3 } else { 256 };
const COUNTED_MAX: usize = 32;

/// Decides when a scan that finds no matches should switch to the index.
struct IndexPlanner<'a> {
    span: &'a Span<'a>,
    /// The span's index and the cost of a lookup; `None` until first needed.
    known: Option<Option<(Arc<Postings>, usize)>>,
    /// Whether the cost was checked by counting.
    is_counted: bool,
}

impl<'a> IndexPlanner<'a> {
    const fn new(span: &'a Span<'a>) -> Self {
        Self {
            span,
            known: None,
            is_counted: false,
        }
    }

    /// Returns the index if a lookup is likely to be cheaper than reading on, after `misses` non-matching messages.
    fn index_if_cheaper(
        &mut self,
        log: &StreamLog,
        filter: &FilterSet,
        misses: usize,
    ) -> Option<Arc<Postings>> {
        if misses < MISSES_MIN || filter.is_all() {
            return None;
        }
        let known = self.known.get_or_insert_with(|| {
            let postings = log.postings(self.span)?;
            let cost = postings.lookup_cost(filter);
            Some((postings, cost))
        });
        let (postings, cost) = known.as_mut()?;
        if (MISSES_BEFORE_COUNT..*cost * MISSES_PER_SUBJECT).contains(&misses) && !self.is_counted {
            self.is_counted = true;
            *cost = postings.visits(filter, COUNTED_MAX).unwrap_or(*cost);
        }
        (misses >= *cost * MISSES_PER_SUBJECT).then(|| Arc::clone(postings))
    }
}

/// Iterates over the messages of a span.
enum SpanCursor<'a> {
    Segment(Cursor<'a>),
    Tail { slot: usize, end: usize },
}

impl<'a> SpanCursor<'a> {
    fn new(log: &StreamLog, span: &Span<'a>) -> Self {
        match span.segment {
            Some(segment) => Self::Segment(Cursor::new(segment, span.storage_slots(segment.base))),
            None => {
                let slots = span.storage_slots(log.tail_base);
                Self::Tail {
                    slot: slots.start,
                    end: slots.end,
                }
            }
        }
    }

    /// Sequence at which the next step starts.
    fn seq(&self, log: &StreamLog, span: &Span<'_>) -> u64 {
        match (self, span.segment) {
            (Self::Segment(cursor), Some(segment)) => segment.base.0 + cursor.slot() as u64,
            (Self::Tail { slot, .. }, _) => log.tail_base.0 + *slot as u64,
            (Self::Segment(_), None) => span.seqs.end,
        }
    }

    /// Skips to `seq`.
    fn skip_to(&mut self, log: &StreamLog, span: &Span<'_>, seq: u64) {
        match (self, span.segment) {
            (Self::Segment(cursor), Some(segment)) => cursor.skip_to(slot_of(seq, segment.base)),
            (Self::Tail { slot, .. }, _) => *slot = slot_of(seq, log.tail_base),
            (Self::Segment(_), None) => {}
        }
    }

    /// Returns the next live sequence and its message, which is `None` if it is damaged.
    fn step(&mut self, log: &'a StreamLog, span: &Span<'_>) -> Option<(u64, Option<MessageRef<'_>>)> {
        match self {
            Self::Segment(cursor) => {
                let slot = cursor.next_slot()?;
                let seq = Seq(span.segment?.base.0 + slot as u64);
                let cached = log.read_cache.get(seq).map(MessageRef::trusted);
                Some((seq.0, cached.or_else(|| cursor.read(slot))))
            }
            Self::Tail { slot, end } => {
                let left = log.tail.range((*slot).min(*end)..*end).enumerate();
                let (passed, record) = left.into_iter().find_map(|(n, r)| Some((n, r.as_ref()?)))?;
                let found = *slot + passed;
                *slot = found + 1;
                Some((log.tail_base.0 + found as u64, Some(MessageRef::trusted(record))))
            }
        }
    }
}

impl StreamLog {
    pub(crate) fn find_next(&self, filter: &FilterSet, from: Seq) -> Option<Message> {
        let mut found = None;
        self.walk(filter, from, &mut |msg| {
            found = Some(msg.message());
            ControlFlow::Break(())
        });
        found
    }

    /// Tells the read cache that a reader has asked for `record`.
    pub(crate) fn record_read(&self, record: RecordView<'_>) {
        if record.seq() < self.tail_base {
            self.read_cache
                .on_read(record.seq(), record.stride(), self.last());
        }
    }

    /// Like [`Self::walk`], for a reader whose position the read cache should know.
    pub(crate) fn scan_stored(
        &self,
        filter: &FilterSet,
        from: Seq,
        each: &mut dyn FnMut(MessageRef<'_>) -> ControlFlow<()>,
    ) {
        // The first message shows how far behind the reader is.
        let mut is_first = true;
        self.walk(filter, from, &mut |message| {
            if std::mem::take(&mut is_first) {
                self.record_read(message.record());
            }
            each(message)
        });
    }

    /// Calls `each` with the live messages from `from` on that match `filter`, in order, until it breaks.
    pub(crate) fn walk(
        &self,
        filter: &FilterSet,
        from: Seq,
        each: &mut dyn FnMut(MessageRef<'_>) -> ControlFlow<()>,
    ) {
        let mut misses = 0;
        let mut bounds = None;
        for span in self.spans(from.0..u64::MAX) {
            if misses >= MISSES_MIN {
                let (first, last) = *bounds.get_or_insert_with(|| self.bounds(filter));
                if span.seqs.start > last {
                    return;
                }
                if span.seqs.end <= first {
                    continue;
                }
            }
            if self.walk_span(&span, filter, &mut misses, each).is_break() {
                return;
            }
        }
    }

    /// First and last sequence that may match `filter`, as far as the subject index knows without a search.
    fn bounds(&self, filter: &FilterSet) -> (u64, u64) {
        let anywhere = (0, u64::MAX);
        let [one] = filter.filters() else { return anywhere };
        if !one.is_literal() {
            return anywhere;
        }
        match self.subjects.get(one.as_bytes()) {
            Ok(Some(state)) => (state.first_bound.0, state.last.0),
            Ok(None) => (u64::MAX, 0),
            Err(_) => anywhere,
        }
    }

    /// Scans one span. `misses` counts messages read since the last match.
    pub(crate) fn walk_span(
        &self,
        span: &Span<'_>,
        filter: &FilterSet,
        misses: &mut usize,
        each: &mut dyn FnMut(MessageRef<'_>) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        let has_lost = self.has_lost();
        let (mut cursor, mut planner) = (SpanCursor::new(self, span), IndexPlanner::new(span));
        loop {
            effort::spend(1);
            if let Some(postings) = planner.index_if_cheaper(self, filter, *misses) {
                let left = cursor.seq(self, span)..span.seqs.end;
                match self.next_indexed(span, &postings, filter, &left) {
                    Some(seq) => cursor.skip_to(self, span, seq),
                    None => return ControlFlow::Continue(()),
                }
            }
            let Some((seq, found)) = cursor.step(self, span) else {
                return ControlFlow::Continue(());
            };
            match (found, span.segment) {
                (None, Some(segment)) => self.mark_lost(Seq(seq), segment, slot_of(seq, segment.base)),
                (None, None) => {}
                (Some(_), _) if has_lost && self.is_lost(Seq(seq)) => {}
                (Some(msg), _) if filter.matches(msg.record().subject()) => {
                    *misses = 0;
                    each(msg)?;
                }
                (Some(_), _) => *misses += 1,
            }
        }
    }

    /// Last message at or before `up_to` that matches `filter`.
    pub(crate) fn find_last(&self, filter: &FilterSet, up_to: Seq) -> Option<Seq> {
        if filter.is_all() {
            return self
                .previous_live(up_to)
                .filter(|seq| *seq >= self.state.first_seq);
        }
        let mut misses = 0;
        let mut spans = self.spans(0..up_to.0.saturating_add(1)).rev();
        spans.find_map(|span| self.last_in_span(&span, filter, &mut misses))
    }

    fn last_in_span(&self, span: &Span<'_>, filter: &FilterSet, misses: &mut usize) -> Option<Seq> {
        let mut planner = IndexPlanner::new(span);
        let mut left = span.seqs.clone();
        while !left.is_empty() {
            let seq = match planner.index_if_cheaper(self, filter, *misses) {
                Some(postings) => Seq(self.last_indexed(span, &postings, filter, &left)?),
                None => self.previous_live(Seq(left.end - 1))?,
            };
            if seq.0 < left.start {
                return None;
            }
            if self.read(seq).is_ok_and(|m| filter.matches(m.subject())) {
                return Some(seq);
            }
            *misses += 1;
            left.end = seq.0;
        }
        None
    }

    pub(crate) fn has_lost(&self) -> bool {
        !self.lost.lock().is_empty()
    }

    pub(crate) fn is_lost(&self, seq: Seq) -> bool {
        self.lost.lock().contains_key(&seq)
    }

    /// Records message `seq`, in `slot` of `segment`, as damaged.
    pub(crate) fn mark_lost(&self, seq: Seq, segment: &Segment, slot: usize) {
        let before = self.lost.lock().insert(seq, segment.slot_bytes(slot));
        if before.is_none() {
            self.context.damage.report_lost(self.group, seq);
        }
    }
}
