//! Merges neighbouring [packed](crate::segment::packed) segments. Otherwise a slow stream would gain a file whenever its
//! boundary moves. The files are replaced as in a [rewrite](super::rewrite), and only one of the two jobs runs at a time.

use std::io;

use super::offload::{Converted, Written};
use super::rewrite::rewritten;
use crate::log::StreamLog;
use crate::log::drain::RETRY_NS;
use crate::log::read::spans::slot_of;
use crate::log::stubs::SEGMENT_STUBS_MAX;
use crate::segment::write::{Sealed, Target};
use crate::segment::{Segment, SegmentId, Verified, packed};
use crate::stubs::{self, Packer};
use crate::worker::{Outcome, Priority};

/// Maximum number of sequences of a merged segment, including deleted ones.
const SLOTS_MAX: usize = 4 * SEGMENT_STUBS_MAX;

#[derive(Debug)]
pub(crate) struct MergeJob {
    /// The two segments, and their numbers of slots.
    old: [(SegmentId, usize); 2],
    outcome: Outcome<io::Result<Sealed>>,
}

fn merge(target: &Target, pair: &[Segment; 2]) -> io::Result<Sealed> {
    let mut packer = Packer::default();
    for segment in pair {
        let mut read = Converted::of(segment, &std::collections::BTreeMap::new(), 0);
        let intact = read
            .slots
            .iter()
            .filter(|slot| matches!(slot, Written::Stub { .. }));
        if intact.count() != segment.live() {
            return Err(io::ErrorKind::InvalidData.into());
        }
        stubs::each(&read.packer.finish(), |stub| {
            packer.push_parts(stub.seq, stub.ts_ns, stub.subject, stub.size);
        })
        .ok_or(io::ErrorKind::InvalidData)?;
    }
    packed::write(target, packer, slot_of(pair[1].end().0, pair[0].base))
}

impl StreamLog {
    fn can_merge(&self, one: &Segment, next: &Segment) -> bool {
        let is_ready = |s: &Segment| s.data.packed().is_some() && s.live() > 0 && s.verified != Verified::No;
        one.offloaded_bytes + next.offloaded_bytes <= self.segment_offloaded_bytes_max()
            && one.live() + next.live() <= SEGMENT_STUBS_MAX
            && slot_of(next.end().0, one.base) <= SLOTS_MAX
            && is_ready(one)
            && is_ready(next)
            && self.lost.lock().range(one.base..next.end()).next().is_none()
            && !self.is_garbage(rewritten(one.id()))
    }

    pub(super) fn start_merge(&mut self) {
        let jobs = &self.jobs;
        let is_busy = jobs.merging.is_some() || jobs.rewriting.is_some() || jobs.rewrite_retry_ns.is_some();
        if self.stubs.seqs.is_empty() || is_busy || !jobs.erase.is_empty() || self.context.journal.is_full() {
            return;
        }
        let mut pairs = self.segments.iter().zip(self.segments.iter().skip(1));
        let Some(pair) = pairs.find(|(one, next)| self.can_merge(one, next)) else {
            return;
        };
        let pair = <[_; 2]>::from(pair);
        let (target, copies) = (self.target(rewritten(pair[0].id())), pair.map(Segment::snapshot));
        self.jobs.merging = Some(MergeJob {
            old: pair.map(|segment| (segment.id(), segment.slots)),
            outcome: self
                .worker
                .submit_as(Priority::Routine, move || merge(&target, &copies)),
        });
    }

    pub(crate) fn collect_merged(&mut self, now_ns: i64) {
        let Some((old, outcome)) = self
            .jobs
            .merging
            .as_ref()
            .and_then(|j| Some((j.old, j.outcome.take()?)))
        else {
            return;
        };
        self.jobs.merging = None;
        let n = self.segments.partition_point(|s| s.base < old[0].0.base);
        let found = self.segments.range(n..).take(2);
        let is_unchanged = found.map(|s| (s.id(), s.slots)).eq(old);
        match outcome {
            // The new file has the stubs that were erased meanwhile.
            Ok(merged) if is_unchanged && self.jobs.erase.is_empty() => self.install_merged(n, merged),
            Ok(_) => self.discard(rewritten(old[0].0)),
            Err(error) => {
                let text = format!("group {}: merging segments failed: {error}", self.group);
                self.context.damage.warn(text);
                self.jobs.rewrite_retry_ns = Some(now_ns.saturating_add(RETRY_NS));
                if error.kind() == io::ErrorKind::InvalidData {
                    let pair = self.segments.range_mut(n..).take(2);
                    pair.for_each(|segment| segment.verified = Verified::No);
                }
            }
        }
        self.mark_dirty();
    }

    fn install_merged(&mut self, n: usize, merged: Sealed) {
        self.retire(n);
        self.retire(n + 1);
        let Some(next) = self.segments.remove(n + 1) else {
            return;
        };
        let segment = &mut self.segments[n];
        let shift = slot_of(next.base.0, segment.base);
        let deleted = (0..next.slots).filter(|slot| next.deleted.contains(*slot));
        let gap = segment.slots..shift;
        segment
            .deleted
            .extend(gap.chain(deleted.map(|slot| shift + slot)));
        segment.slots = shift + next.slots;
        segment.live_bytes += next.live_bytes;
        segment.offloaded_bytes += next.offloaded_bytes;
        segment.replace(rewritten(segment.id()).generation, merged);
    }
}
