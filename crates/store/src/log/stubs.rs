//! Tracks which messages are [stubs](crate::cold), and reads their bodies from the [`ColdSource`].
//!
//! A record's own flag decides what a reader gets. The ranges here only spare reading records for counts and plans.
//! Checkpoints store them.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use bytes::Bytes;
use natterjack_subject::FilterSet;

use super::read::spans::slot_of;
use super::{CHECKPOINT_BYTES, StreamLog};
use crate::codec::{Decoder, Encoder};
use crate::cold::{Cold, ColdSource, fetch};
use crate::ids::Seq;
use crate::record::{Message, RecordView};
use crate::segment::Segment;
use crate::segment::cursor::MessageRef;
use crate::traits::LoadError;

/// Number of stubs at which a segment is full, so that expanding it takes little time and memory.
pub(super) const SEGMENT_STUBS_MAX: usize = 40_000;
/// Abandoned stubs are marked while fewer messages than this are damaged, since each mark takes memory.
const ABANDONED_MAX: usize = if cfg!(test) { 64 } else { 1 << 20 };

/// Ascending ranges of sequences that do not touch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SeqRanges(pub(super) Vec<Range<Seq>>);

impl SeqRanges {
    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The ranges that end after `seq`.
    fn after(&self, seq: Seq) -> &[Range<Seq>] {
        &self.0[self.0.partition_point(|range| range.end <= seq)..]
    }

    fn containing(&self, seq: Seq) -> Option<&Range<Seq>> {
        self.after(seq).first().filter(|range| range.start <= seq)
    }

    pub(super) fn contains(&self, seq: Seq) -> bool {
        self.containing(seq).is_some()
    }

    pub(super) fn overlaps(&self, seqs: Range<Seq>) -> bool {
        self.after(seqs.start)
            .first()
            .is_some_and(|range| range.start < seqs.end)
    }

    pub(super) fn end(&self) -> Seq {
        self.0.last().map_or(Seq::ZERO, |range| range.end)
    }

    pub(crate) fn last(&self) -> Option<Seq> {
        self.0.last().map(|range| range.end.previous())
    }

    /// Adds a range after all others.
    pub(super) fn push(&mut self, range: Range<Seq>) {
        match self.0.last_mut() {
            _ if range.is_empty() => {}
            Some(last) if last.end == range.start => last.end = range.end,
            _ => self.0.push(range),
        }
    }

    pub(super) fn encode(&self, out: &mut Encoder) {
        out.len(self.0.len());
        for range in &self.0 {
            out.u64(range.start.0);
            out.u64(range.end.0);
        }
    }

    pub(super) fn decode(fields: &mut Decoder<'_>) -> Option<Self> {
        let ranges = (0..fields.count()?).map(|_| Some(Seq(fields.u64()?)..Seq(fields.u64()?)));
        ranges.collect::<Option<_>>().map(Self)
    }

    /// Replaces everything within `seqs` with `new`.
    pub(super) fn replace(&mut self, seqs: Range<Seq>, new: Self) {
        let old = std::mem::take(&mut self.0);
        let before = old.iter().map(|range| range.start..range.end.min(seqs.start));
        let after = old.iter().map(|range| range.start.max(seqs.end)..range.end);
        before
            .chain(new.0)
            .chain(after)
            .for_each(|range| self.push(range));
    }
}

#[derive(Debug, Default)]
pub(super) struct Stubs {
    /// Every live message in these ranges is a stub or damaged, and no other is a stub.
    pub(super) seqs: SeqRanges,
    /// What the live stubs save of the accounted size, bytes.
    pub(super) bytes: u64,
    pub(super) source: Option<Arc<dyn ColdSource>>,
    /// Set once the source is gone for good: the stubs before this sequence are marked as damaged.
    pub(super) abandoned: Option<Seq>,
}

/// Offloaded bytes of a record in the tail.
fn offloaded(record: &Bytes) -> u64 {
    RecordView::trusted(record).offloaded_bytes()
}

impl StreamLog {
    /// Counts a stub that is about to enter the tail.
    pub(super) fn add_stub(&mut self, stub: RecordView<'_>) {
        let (seq, end) = (stub.seq(), self.stubs.seqs.end());
        let is_first = self.stubs.seqs.is_empty();
        if is_first {
            // Only a checkpoint makes earlier versions refuse the stream.
            self.request_checkpoint();
        }
        let follows = !is_first && (end == seq || self.next_live(end).is_none());
        self.stubs.seqs.push(if follows { end } else { seq }..seq.next());
        self.stubs.bytes += stub.offloaded_bytes();
    }

    pub(super) fn request_checkpoint(&mut self) {
        self.bytes_since_checkpoint = self.bytes_since_checkpoint.max(CHECKPOINT_BYTES + 1);
    }

    /// Forgets the ranges whose stubs are all removed.
    pub(super) fn prune_stubs(&mut self) {
        let mut ranges = std::mem::take(&mut self.stubs.seqs.0);
        ranges.retain(|range| self.next_live(range.start).is_some_and(|seq| seq < range.end));
        if ranges.is_empty() {
            self.stubs.bytes = 0;
        }
        self.stubs.seqs.0 = ranges;
    }

    /// Rebuilds the ranges and sizes from all messages. Slow, and only needed after damage.
    pub(super) fn recount_stubs(&mut self) {
        let old = std::mem::take(&mut self.stubs.seqs);
        self.stubs.bytes = 0;
        self.segments.iter_mut().for_each(|s| s.offloaded_bytes = 0);
        let (mut from, mut follows) = (self.state.first_seq, false);
        while let Some(seq) = self.next_live(from) {
            let message = self.read(seq).ok();
            let is_stub = message
                .as_ref()
                .map_or_else(|| old.contains(seq), Message::is_stub);
            if is_stub {
                self.stubs.seqs.push(if follows { from } else { seq }..seq.next());
                let bytes = message.map_or(0, |stub| stub.view().offloaded_bytes());
                self.stubs.bytes += bytes;
                if let Some(n) = self.segment_of(seq) {
                    self.segments[n].offloaded_bytes += bytes;
                }
            }
            (from, follows) = (seq.next(), is_stub);
        }
    }

    /// What a segment's stubs may stand for, bytes. Restoring them holds that much in memory.
    pub(super) const fn segment_offloaded_bytes_max(&self) -> u64 {
        2 * self.segment_bytes
    }

    pub(super) fn has_stubs(&self, segment: &Segment) -> bool {
        self.stubs.seqs.overlaps(segment.base..segment.end())
    }

    pub(super) fn is_full_of_stubs(&self, segment: &Segment) -> bool {
        self.has_stubs(segment)
            && (segment.live() >= SEGMENT_STUBS_MAX
                || segment.offloaded_bytes >= self.segment_offloaded_bytes_max())
    }

    /// Number of unassigned slots of the tail after which the last segment is full of stubs. `None` if they have no stubs.
    pub(super) fn slots_until_full(&self) -> Option<usize> {
        let last = self
            .segments
            .back()
            .filter(|last| self.stubs.seqs.end() > last.end())?;
        let (mut count, mut bytes) = (last.live(), last.offloaded_bytes);
        let unassigned = self.tail.range(self.tail_assigned..);
        let full = unassigned.clone().position(|record| {
            count += usize::from(record.is_some());
            bytes += record.as_ref().map_or(0, offloaded);
            count >= SEGMENT_STUBS_MAX || bytes >= self.segment_offloaded_bytes_max()
        });
        Some(full.map_or_else(|| unassigned.len(), |slot| slot + 1))
    }

    /// Adds the stubs among the next `slots` unassigned ones of the tail to the last segment's size.
    pub(super) fn assign_stubs(&mut self, slots: usize) {
        let records = self.tail.range(self.tail_assigned..).take(slots).flatten();
        if let Some(last) = self.segments.back_mut() {
            last.offloaded_bytes += records.map(offloaded).sum::<u64>();
        }
    }

    pub(super) fn find_stub(&self, from: Seq) -> Option<Seq> {
        let first = |range: &Range<Seq>| {
            self.next_live(from.max(range.start))
                .filter(|seq| *seq < range.end)
        };
        self.stubs.seqs.after(from).iter().find_map(first)
    }

    /// The first live message from `from` on that is not a stub.
    pub(super) fn next_full(&self, mut from: Seq) -> Option<Seq> {
        loop {
            let seq = self.next_live(from)?;
            match self.stubs.seqs.containing(seq) {
                Some(range) => from = range.end,
                None => return Some(seq),
            }
        }
    }

    pub(super) fn find_first_local(&self) -> Seq {
        let end = |range: &Range<Seq>| {
            let last = self.previous_live(range.end.previous());
            last.filter(|seq| *seq >= range.start).map(Seq::next)
        };
        let coming = self.jobs.rewriting.as_ref().and_then(|job| end(&job.offloads));
        let present = self.stubs.seqs.0.iter().rev().find_map(end);
        present.max(coming).unwrap_or(self.state.first_seq)
    }

    /// Sums record sizes instead of accounted ones, so that it reads no message, and the stubs of one segment at most.
    pub(super) fn find_start_of_newest(&self, mut bytes: u64) -> Seq {
        if bytes >= self.state.bytes {
            return self.state.first_seq;
        }
        let mut exceeds = |size: u64| bytes.checked_sub(size).map(|left| bytes = left).is_none();
        for (n, record) in self.tail.iter().enumerate().skip(self.tail_assigned).rev() {
            if record
                .as_ref()
                .is_some_and(|r| exceeds(r.len() as u64 + offloaded(r)))
            {
                return Seq(self.tail_base.0 + n as u64).next();
            }
        }
        let mut newest = self.segments.iter().rev();
        let Some(segment) = newest.find(|s| exceeds(s.live_bytes + s.offloaded_bytes)) else {
            return self.state.first_seq;
        };
        let mut end = segment.end();
        while let Some(seq) = self
            .previous_live(end.previous())
            .filter(|seq| *seq >= segment.base)
        {
            let stub = self
                .stubs
                .seqs
                .contains(seq)
                .then(|| self.read(seq).ok())
                .flatten();
            let offloaded = stub.map_or(0, |stub| stub.view().offloaded_bytes());
            if exceeds(segment.slot_bytes(slot_of(seq.0, segment.base)) + offloaded) {
                return seq.next();
            }
            end = seq;
        }
        end
    }

    /// Marks more abandoned stubs as damaged, as repairs make room.
    pub(super) fn mark_abandoned(&mut self) {
        let Some(mut from) = self.stubs.abandoned else {
            return;
        };
        while self.lost.get_mut().len() < ABANDONED_MAX
            && let Some(seq) = self.find_stub(from)
        {
            self.lost.get_mut().entry(seq).or_default();
            from = seq.next();
            self.mark_dirty();
        }
        self.stubs.abandoned = Some(from);
    }

    pub(super) fn abandon(&mut self) {
        self.stubs.source = None;
        self.offload_before(Seq::ZERO);
        if self.stubs.abandoned.is_none() && self.find_stub(Seq::ZERO).is_some() {
            let text = "messages are damaged, because they were offloaded to a tier that is gone";
            self.context
                .damage
                .report(format!("group {}: {text}", self.group));
        }
        self.stubs.abandoned = Some(Seq::ZERO);
        self.mark_abandoned();
    }

    /// Returns the message that `stub` stands for, or `None` if it is abandoned.
    pub(super) fn read_cold(&self, stub: RecordView<'_>) -> Result<Option<Message>, Cold> {
        if self.stubs.abandoned.is_some() {
            return Ok(None);
        }
        fetch(self.stubs.source.as_deref(), stub, &self.context.damage).map(Some)
    }

    pub(super) fn load_or_wait(&self, seq: Seq) -> Result<Result<Message, LoadError>, Cold> {
        match self.read(seq) {
            Ok(stub) if stub.is_stub() => Ok(self.read_cold(stub.view())?.ok_or(LoadError::Lost)),
            other => Ok(other),
        }
    }

    pub(super) fn next_or_wait(&self, filter: &FilterSet, from: Seq) -> Result<Option<Message>, Cold> {
        let mut found = None;
        self.scan_or_wait(filter, from, &mut |message| {
            found = Some(message.message());
            ControlFlow::Break(())
        })?;
        Ok(found)
    }

    pub(super) fn scan_or_wait(
        &self,
        filter: &FilterSet,
        from: Seq,
        each: &mut dyn FnMut(MessageRef<'_>) -> ControlFlow<()>,
    ) -> Result<(), Cold> {
        let mut outcome = Ok(());
        self.scan_stored(filter, from, &mut |found| {
            if !found.record().is_stub() {
                return each(found);
            }
            match self.read_cold(found.record()) {
                Ok(Some(message)) => each(MessageRef::trusted(message.record())),
                Ok(None) => ControlFlow::Continue(()),
                Err(cold) => {
                    outcome = Err(cold);
                    ControlFlow::Break(())
                }
            }
        });
        outcome
    }
}
