//! Secure erase in the journal: zeroes the bodies of entries that hold erased messages once a checkpoint covers them,
//! and the stale remainder of recycled files. Frame headers stay, so that the journal is readable at every moment.
//!
//! An entry is erased in two steps, each followed by a sync: one byte of its header marks the body as void, and then
//! the body is overwritten. A single byte cannot be torn.

use std::io::{self, IoSlice};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::commit::tail::TailPage;
use super::files::contents::SeqRanges;
use super::files::{self, FRAMES_AT, Headers};
use super::frame::{BODY_AT, ERASED, ERASED_AT, Frame, Kind, Parsed, Seed, stride};
use super::recover::scan::next_frame;
use super::writer::Writer;
use crate::disk::{DiskFile, read_open};
use crate::ids::{GroupId, LogIndex, Seq};

/// Zeros per write, bytes.
const ZERO_BYTES: usize = 256 * 1024;

/// Deleted messages to overwrite in the journal.
#[derive(Debug)]
pub(crate) struct Erasure {
    pub(crate) group: GroupId,
    /// Last entry that is no longer needed; for a replica, the LSN of its last such frame.
    pub(crate) applied: LogIndex,
    /// Whether the group is a replica; set by the journal.
    pub(crate) is_replica: bool,
    pub(crate) seqs: Vec<Seq>,
    /// Set when the erasure is complete. After a failure the journal only drops its reference.
    pub(crate) done: Arc<AtomicBool>,
}

impl Erasure {
    fn covers(&self, frame: &Frame) -> bool {
        let end = frame.base_seq.0.saturating_add(u64::from(frame.count));
        let at = if self.is_replica { frame.lsn } else { frame.index.0 };
        frame.group == self.group
            && frame.kind == Kind::Messages
            && at <= self.applied.0
            && self.seqs.iter().any(|s| (frame.base_seq.0..end).contains(&s.0))
    }
}

/// The end of a file's frames, and the offset and length of each frame to erase.
#[derive(Debug, Default)]
struct EraseTargets {
    end: u64,
    frames: Vec<(u64, usize)>,
}

fn find_targets(seed: &Seed, content: &[u8], erasure: &Erasure) -> EraseTargets {
    let mut at = usize::try_from(FRAMES_AT).unwrap_or(usize::MAX);
    let mut targets = EraseTargets {
        end: FRAMES_AT,
        frames: Vec::new(),
    };
    while let Some(bytes) = content.get(at..) {
        let (frame, len) = match Frame::read(seed, bytes) {
            Parsed::Intact(frame, len) | Parsed::Damaged(frame, len) => (frame, len),
            Parsed::Absent => match next_frame(seed, content, at) {
                Some(next) => {
                    at = next;
                    continue;
                }
                None => break,
            },
        };
        if erasure.covers(&frame) {
            targets.frames.push((at as u64, len));
        }
        at += stride(len);
        targets.end = at as u64;
    }
    targets
}

/// Erases the entries of `erasure` in an open file. With `stale`, also zeroes everything after the last frame.
fn erase_in(file: &dyn DiskFile, id: u64, erasure: &Erasure, stale: bool) -> io::Result<()> {
    let content = read_open(file)?;
    let targets = match files::read_headers(id, &content) {
        Headers::Found(header, _) => find_targets(&header.seed(), &content, erasure),
        Headers::Unused => EraseTargets {
            end: FRAMES_AT,
            ..EraseTargets::default()
        },
        Headers::Damaged | Headers::Unknown(_) => return Ok(()),
    };
    if !targets.frames.is_empty() {
        for (at, _) in &targets.frames {
            file.write_at(&mut [IoSlice::new(&[ERASED])], at + ERASED_AT as u64)?;
        }
        file.sync_data()?;
    }
    for (at, len) in &targets.frames {
        zero(file, at + BODY_AT as u64, at + *len as u64)?;
    }
    if stale {
        zero(file, targets.end, content.len() as u64)?;
    }
    if stale || !targets.frames.is_empty() {
        file.sync_data()?;
    }
    Ok(())
}

fn zero(file: &dyn DiskFile, mut from: u64, to: u64) -> io::Result<()> {
    let zeros = vec![0; ZERO_BYTES.min(usize::try_from(to.saturating_sub(from)).unwrap_or(ZERO_BYTES))];
    while from < to {
        let n = usize::try_from(to - from).map_or(zeros.len(), |left| left.min(zeros.len()));
        file.write_at(&mut [IoSlice::new(&zeros[..n])], from)?;
        from += n as u64;
    }
    Ok(())
}

impl Writer {
    /// Runs erasures. A failed erasure is dropped, and its stream retries it.
    pub(super) fn erase(&mut self, erasures: Vec<Erasure>) {
        for mut erasure in erasures {
            if self.hard_states.contains(erasure.group) {
                // Replicas purge their log first. Remaining frames are overwritten when the file is recycled.
                erasure.is_replica = true;
                erasure.applied = self.released.get(&erasure.group).copied().unwrap_or_default();
            }
            if self.shared.poison().is_some() {
                return;
            }
            match self.erase_one(&erasure) {
                Ok(()) => erasure.done.store(true, Ordering::Release),
                // The error may come from syncing the current file, whose unsynced entries may then be lost. Other
                // files are already durable.
                Err(error) => drop(self.on_sync_error(&[], error)),
            }
        }
    }

    fn erase_one(&mut self, erasure: &Erasure) -> io::Result<()> {
        let (group, seqs) = (erasure.group, &erasure.seqs);
        if let Some(current) = &mut self.current {
            let stale = current.contents.stale.may_contain(group, seqs);
            if stale || current.contents.messages.may_contain(group, seqs) {
                current.tail = TailPage::default();
                erase_in(current.file.as_ref(), current.id, erasure, stale)?;
            }
            if stale {
                current.contents.stale = SeqRanges::default();
            }
        }
        self.files.erase(group, seqs, &mut |file, id, stale| {
            erase_in(file, id, erasure, stale)
        })
    }
}
