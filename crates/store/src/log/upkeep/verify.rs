//! Background scrubbing: verifies every record after a stream is opened and then daily, since disks lose data that
//! nobody reads. The worker checks one segment at a time. Damaged messages are reported and marked as lost.

use std::io;
use std::sync::Arc;

use crate::ids::Seq;
use crate::log::{Storage, StreamLog, VERIFY_INTERVAL_NS};
use crate::segment::cursor::Cursor;
use crate::segment::data::Data;
use crate::segment::{Offsets, Segment, SegmentId};
use crate::worker::Outcome;

/// Minimum time between verifications that are asked for. A peer keeps asking while it lacks a message.
const REQUEST_INTERVAL_NS: i64 = 3600 * 1_000_000_000;

/// Result of verifying a segment: its damaged slots.
type VerifyOutcome = Outcome<io::Result<Vec<usize>>>;

/// Progress of the verification.
#[derive(Debug, Default)]
pub(crate) struct Verify {
    /// Sequences still to be checked, from the first to the last.
    remaining: Option<(Seq, Seq)>,
    /// The segment that is being checked, with its damaged slots.
    job: Option<(SegmentId, VerifyOutcome)>,
    /// Whether new damage was found.
    found_damage: bool,
    /// When the last complete verification ended, wall clock nanoseconds; 0 if never.
    done_ns: i64,
    /// When the last verification began that was [asked for](StreamLog::request_verification).
    requested_ns: Option<i64>,
}

impl Verify {
    /// Begins a verification of all messages up to `last`.
    pub(crate) fn all(last: Seq) -> Self {
        Self {
            remaining: Some((Seq(1), last)),
            ..Self::default()
        }
    }

    /// Whether a verification is running.
    pub(super) const fn is_busy(&self) -> bool {
        self.remaining.is_some()
    }

    /// Whether a verification was ever completed.
    pub(crate) const fn was_done(&self) -> bool {
        self.remaining.is_none() || self.done_ns != 0
    }

    /// When the next verification is due.
    pub(super) fn next_ns(&self) -> Option<i64> {
        (self.remaining.is_none() && self.done_ns != 0)
            .then(|| self.done_ns.saturating_add(VERIFY_INTERVAL_NS))
    }
}

impl StreamLog {
    /// Begins a verification ahead of its time, unless one is running or was asked for recently.
    pub(crate) fn request_verification(&mut self, now_ns: i64) {
        let is_recent = |at| (0..REQUEST_INTERVAL_NS).contains(&now_ns.saturating_sub(at));
        if self.storage == Storage::File
            && !self.verify.is_busy()
            && !self.verify.requested_ns.is_some_and(is_recent)
        {
            self.verify.requested_ns = Some(now_ns);
            self.verify.remaining = Some((Seq(1), self.last()));
        }
    }

    /// Collects the worker's result for one segment, and submits the next.
    pub(super) fn verify_some(&mut self, now_ns: i64) {
        if self.storage == Storage::Memory {
            return;
        }
        if self.verify.remaining.is_none() && self.verify.done_ns == 0 {
            // The stream is new, or was read completely when it was opened.
            self.verify.done_ns = now_ns;
        }
        // A clock that was set back must not postpone verification forever.
        let since = now_ns.saturating_sub(self.verify.done_ns);
        if self.verify.remaining.is_none() && !(0..VERIFY_INTERVAL_NS).contains(&since) {
            self.verify.remaining = Some((Seq(1), self.last()));
        }
        let Some((mut from, last)) = self.verify.remaining else {
            return;
        };
        if let Some((id, outcome)) = &self.verify.job {
            let Some(found) = outcome.take() else { return };
            let id = *id;
            self.verify.job = None;
            // A segment that was rewritten meanwhile is checked again.
            if let Some(end) = self.record_damage(id, found) {
                from = end;
            }
        }
        let wanted = |s: &&Segment| s.base >= from && s.base <= last && s.live() > 0;
        match self.segments.iter().find(wanted) {
            // An unsealed segment is checked while nothing is being written to it.
            Some(segment) if !segment.sealed && !self.jobs.draining.is_empty() => {
                self.verify.remaining = Some((segment.base, last));
            }
            Some(segment) => {
                self.verify.remaining = Some((segment.base, last));
                self.verify.job = Some((segment.id(), self.submit_verify(segment)));
            }
            None => {
                (self.verify.remaining, self.verify.done_ns) = (None, now_ns);
                if std::mem::take(&mut self.verify.found_damage) {
                    // The subject index still counts the lost messages.
                    self.rebuild_subject_index();
                }
            }
        }
    }

    /// Records damaged messages of a segment. Returns the next sequence to check, or `None` if the segment was
    /// replaced.
    fn record_damage(&mut self, id: SegmentId, found: io::Result<Vec<usize>>) -> Option<Seq> {
        let base = id.base;
        let segment = match self.segments.iter().find(|s| s.base == base) {
            Some(segment) if segment.id() != id => return None,
            Some(segment) => segment,
            None => return Some(base.next()),
        };
        let slots = found.unwrap_or_else(|error| {
            let group = self.group;
            let text = format!("group {group}: a segment cannot be read: {error}");
            self.context.damage.warn(text);
            Vec::new()
        });
        for slot in slots.into_iter().filter(|slot| !segment.deleted.contains(*slot)) {
            self.mark_lost(Seq(base.0 + slot as u64), segment, slot);
            self.verify.found_damage = true;
        }
        Some(segment.end())
    }

    fn submit_verify(&self, segment: &Segment) -> VerifyOutcome {
        let mut copy = Segment::new(segment.id());
        copy.slots = segment.slots;
        copy.deleted = segment.deleted.clone();
        copy.index = segment.index.clone();
        copy.offsets = match &segment.offsets {
            Offsets::Ram(offsets) => Offsets::Ram(offsets.clone()),
            Offsets::Index => Offsets::Index,
        };
        debug_assert!(self.storage == Storage::File, "memory is not damaged");
        let ([path, _], len) = (segment.paths(&self.dir), segment.len);
        let context = Arc::clone(&self.context);
        self.worker.submit(move || {
            // A separate mapping, so that its pages are freed with it.
            let file = context.disk.open_existing(&path)?;
            let all = usize::try_from(file.len()?).unwrap_or(0);
            let content = context.pool.content(&path, file.as_ref(), all)?;
            copy.data = Data::open(&context.pool, &path, copy.id(), content)?.up_to(len);
            Ok(damaged_slots(&copy))
        })
    }
}

/// Returns the live slots whose records fail verification.
pub(crate) fn damaged_slots(segment: &Segment) -> Vec<usize> {
    let (mut cursor, mut damaged) = (Cursor::all(segment), Vec::new());
    while let Some((slot, found)) = cursor.step() {
        if found.is_none() {
            damaged.push(slot);
        }
    }
    damaged
}
