//! Frees obsolete files while a replica installs a snapshot on a disk that is low on space.
//!
//! Normally they stay until the checkpoint that commits the snapshot, which takes space for both copies of the stream.
//! Here the previous checkpoint is first rewritten without them, and lists the first of their messages as lost. So after
//! a crash the replica is repaired from that message on.

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::disk::is_full;
use crate::ids::Seq;
use crate::log::StreamLog;
use crate::log::checkpoint::{Checkpoint, SegmentEntry};
use crate::log::drain::RETRY_NS;
use crate::segment::{SegmentId, data_name};
use crate::store::Context;
use crate::worker::Outcome;

/// Progress of the early removal.
#[derive(Debug, Default)]
pub(crate) struct Reclaim {
    /// Number of leading files in `Jobs::garbage` that are already deleted. They stay listed so that their names are not
    /// reused, or a pending secure erase could overwrite a new segment.
    removed: usize,
    job: Option<Outcome<io::Result<usize>>>,
    retry_ns: i64,
}

impl StreamLog {
    pub(super) fn reclaim_for_snapshot(&mut self, now_ns: i64) {
        let reclaim = &mut self.jobs.reclaim;
        if let Some(job) = &reclaim.job {
            match job.take() {
                None => return,
                Some(Ok(count)) => reclaim.removed = count,
                Some(Err(error)) => {
                    let text = format!(
                        "group {}: freeing space for a snapshot failed: {error}",
                        self.group
                    );
                    self.context.damage.warn(text);
                    reclaim.retry_ns = now_ns.saturating_add(RETRY_NS);
                }
            }
            reclaim.job = None;
        }
        // A snapshot bypasses the journal, whose own estimate of the free space is stale.
        if self.jobs.truncations > 0
            && self.jobs.checkpoint.is_none()
            && self.jobs.garbage.len() > reclaim.removed
            && now_ns >= reclaim.retry_ns
            && (self.context.journal.is_full() || self.lacks_space(self.context.journal.low_space_bytes()))
        {
            let (context, dir, files) = (
                Arc::clone(&self.context),
                self.dir.clone(),
                self.jobs.garbage.clone(),
            );
            let job = move || remove_files(&context, &dir, &files).map(|()| files.len());
            self.jobs.reclaim.job = Some(self.worker.submit(job));
        }
    }
}

fn remove_files(context: &Context, dir: &Path, files: &[PathBuf]) -> io::Result<()> {
    let (disk, vault) = (context.disk.as_ref(), context.pool.vault.as_deref());
    // A file that cannot be removed now is tried again after the next checkpoint.
    let remove = || files.iter().for_each(|path| drop(disk.remove(path)));
    let Some(mut checkpoint) = Checkpoint::read(disk, vault, dir)?.newest else {
        remove();
        return Ok(());
    };
    let obsolete: HashSet<_> = files.iter().collect();
    drop_segments(&mut checkpoint, |id| obsolete.contains(&dir.join(data_name(id))));
    match checkpoint.write(disk, vault, dir) {
        // A crash in between is repaired too, but reports the files as missing.
        Err(error) if is_full(&error) => {
            remove();
            checkpoint.write(disk, vault, dir)
        }
        written => written.map(|()| remove()),
    }
}

fn drop_segments(checkpoint: &mut Checkpoint, is_obsolete: impl Fn(SegmentId) -> bool) {
    let dropped: Vec<_> = checkpoint
        .segments
        .extract_if(.., |s| is_obsolete(s.id()))
        .collect();
    checkpoint.lost.extend(dropped.iter().find_map(first_live));
    checkpoint.msgs = checkpoint.segments.iter().map(live_count).sum();
    let first = checkpoint.segments.iter().find_map(first_live);
    checkpoint.first_seq = first.unwrap_or_else(|| checkpoint.last_seq.next());
    // Opening the stream rebuilds the indexes, and counts its bytes.
    checkpoint.indexes = None;
}

fn live_count(segment: &SegmentEntry) -> u64 {
    segment.slots.saturating_sub(segment.deleted.len() as u64)
}

fn first_live(segment: &SegmentEntry) -> Option<Seq> {
    let slot = segment
        .deleted
        .next_absent(0, usize::try_from(segment.slots).ok()?)?;
    Some(Seq(segment.base.0 + slot as u64))
}
