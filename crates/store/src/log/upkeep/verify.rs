//! Background verification: reads every record once a day, since disks lose data that nobody reads. The worker checks
//! one segment at a time, at the store's [pace](super::pace). Damaged messages are reported and marked as lost.
//!
//! The modification time of a segment's index records its last verification. So a start repeats the check only for
//! segments that are due, or whose file has been modified since.

use std::io;
use std::num::NonZeroU64;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use crate::disk::Disk;
use crate::ids::Seq;
use crate::log::{Storage, StreamLog, VERIFY_INTERVAL_NS};
use crate::segment::cursor::Cursor;
use crate::segment::data::Data;
use crate::segment::{Offsets, Segment, SegmentId, Verified, write};
use crate::worker::{Outcome, Priority};

/// Minimum time between verifications that are asked for. A peer keeps asking while it lacks a message.
const REQUEST_INTERVAL_NS: i64 = 3600 * 1_000_000_000;

/// Result of verifying a segment: its damaged slots.
type VerifyOutcome = Outcome<io::Result<Vec<usize>>>;

/// Progress of the verification.
#[derive(Debug, Default)]
pub(crate) struct Verify {
    /// The segment that is being checked, with its damaged slots.
    job: Option<(SegmentId, VerifyOutcome)>,
    /// The time from the request for a turn until that turn, wall clock nanoseconds.
    wait: Option<Range<i64>>,
    /// The store's rate at that request.
    rate: Option<NonZeroU64>,
    /// Whether new damage was found.
    found_damage: bool,
    /// When the last verification began that was [asked for](StreamLog::request_verification).
    requested_ns: Option<i64>,
}

impl Verify {
    /// Whether a segment is being checked.
    pub(super) const fn is_busy(&self) -> bool {
        self.job.is_some()
    }
}

/// When the segment with these files was last verified, by their modification times.
pub(crate) fn last_verified(disk: &dyn Disk, paths: [PathBuf; 2]) -> Verified {
    match paths.map(|path| disk.open_existing(&path).ok()?.modified_ns()) {
        [Some(data_ns), Some(index_ns)] if data_ns < index_ns => Verified::At(index_ns),
        _ => Verified::No,
    }
}

fn is_due(segment: &Segment, now_ns: i64) -> bool {
    segment.live() > 0
        && match segment.verified {
            Verified::No => true,
            Verified::Now => false,
            // A clock that was set back must not postpone verification forever.
            Verified::At(at_ns) => now_ns.saturating_sub(at_ns).saturating_abs() >= VERIFY_INTERVAL_NS,
        }
}

impl StreamLog {
    /// Verifies all segments ahead of their time, unless that was asked for recently.
    pub(crate) fn request_verification(&mut self, now_ns: i64) {
        let is_recent = |at| (0..REQUEST_INTERVAL_NS).contains(&now_ns.saturating_sub(at));
        if self.storage == Storage::File && !self.verify.requested_ns.is_some_and(is_recent) {
            self.verify.requested_ns = Some(now_ns);
            self.set_verified(Verified::No);
        }
    }

    pub(crate) fn set_verified(&mut self, verified: Verified) {
        self.segments
            .iter_mut()
            .for_each(|segment| segment.verified = verified);
    }

    /// Whether a segment waits for its first verification, or for one that was asked for.
    pub(crate) fn has_unverified(&self) -> bool {
        self.segments
            .iter()
            .any(|segment| segment.live() > 0 && segment.verified == Verified::No)
    }

    /// When the next verification is due.
    pub(super) fn next_verification_ns(&self) -> Option<i64> {
        if self.storage == Storage::Memory || self.verify.is_busy() {
            return None;
        }
        if let Some(wait) = &self.verify.wait {
            return Some(wait.end);
        }
        let due_ns = |segment: &Segment| match segment.verified {
            Verified::No | Verified::Now => 0,
            Verified::At(at_ns) => at_ns.saturating_add(VERIFY_INTERVAL_NS),
        };
        self.segments
            .iter()
            .filter(|segment| segment.live() > 0)
            .map(due_ns)
            .min()
    }

    /// Collects the worker's result for one segment, and submits the next when it is its turn.
    pub(super) fn verify_some(&mut self, now_ns: i64) {
        if self.storage == Storage::Memory {
            return;
        }
        for segment in self
            .segments
            .iter_mut()
            .filter(|segment| segment.verified == Verified::Now)
        {
            segment.verified = Verified::At(now_ns);
        }
        if let Some((id, outcome)) = &self.verify.job {
            let Some(found) = outcome.take() else { return };
            self.record_damage(*id, found, now_ns);
            self.verify.job = None;
        }
        let Some(segment) = self.segments.iter().find(|segment| is_due(segment, now_ns)) else {
            self.verify.wait = None;
            if std::mem::take(&mut self.verify.found_damage) {
                // The subject index still counts the lost messages.
                self.recount_subjects();
            }
            return;
        };
        let mut pace = self.context.verify_pace.lock();
        if std::mem::replace(&mut self.verify.rate, pace.rate) != pace.rate {
            self.verify.wait = None;
        }
        let reserve = || now_ns..pace.reserve(segment.len, now_ns, self.context.journal.synced());
        let wait = self.verify.wait.get_or_insert_with(reserve);
        drop(pace);
        // A segment is checked while nothing is being written to it.
        let is_written = self.jobs.draining.iter().any(|job| job.segment == segment.id());
        if !wait.contains(&now_ns) && !is_written {
            self.verify.wait = None;
            self.verify.job = Some((segment.id(), self.submit_verify(segment, now_ns)));
        }
    }

    /// Records the damaged messages of a segment. One that was rewritten meanwhile is checked again.
    fn record_damage(&mut self, id: SegmentId, found: io::Result<Vec<usize>>, now_ns: i64) {
        let Some(n) = self.segments.iter().position(|s| s.id() == id) else {
            return;
        };
        self.segments[n].verified = Verified::At(now_ns);
        let segment = &self.segments[n];
        let slots = found.unwrap_or_else(|error| {
            let group = self.group;
            let text = format!("group {group}: a segment cannot be read: {error}");
            self.context.damage.warn(text);
            Vec::new()
        });
        for slot in slots.into_iter().filter(|slot| !segment.deleted.contains(*slot)) {
            self.mark_lost(Seq(id.base.0 + slot as u64), segment, slot);
            self.verify.found_damage = true;
        }
    }

    fn submit_verify(&self, segment: &Segment, now_ns: i64) -> VerifyOutcome {
        let mut copy = Segment::new(segment.id());
        copy.slots = segment.slots;
        copy.deleted = segment.deleted.clone();
        copy.index = segment.index.clone();
        copy.offsets = match &segment.offsets {
            Offsets::Ram(offsets) => Offsets::Ram(offsets.clone()),
            Offsets::Index => Offsets::Index,
        };
        debug_assert!(self.storage == Storage::File, "memory is not damaged");
        let ([path, index_path], len) = (segment.paths(&self.dir), segment.len);
        let context = Arc::clone(&self.context);
        self.worker.submit_as(Priority::Routine, move || {
            // A separate mapping, so that its pages are freed with it.
            let file = context.disk.open_existing(&path)?;
            let all = usize::try_from(file.len()?).unwrap_or(0);
            let content = context.pool.content(&path, file.as_ref(), all)?;
            copy.data = Data::open(&context.pool, &path, copy.id(), content)?.up_to(len);
            // A packed segment has no index file.
            let is_packed = copy.data.packed().is_some();
            if is_packed {
                copy.offsets = Offsets::Ram(Arc::new(write::scan(&copy.data, copy.base, len)));
            }
            let damaged = damaged_slots(&copy);
            if damaged.is_empty()
                && let Ok(index) = context
                    .disk
                    .open_existing(if is_packed { &path } else { &index_path })
            {
                index.set_modified_ns(now_ns);
            }
            Ok(damaged)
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
