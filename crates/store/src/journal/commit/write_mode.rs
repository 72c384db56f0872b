//! Chooses between buffered and direct I/O for a group commit (a round).

use super::round::Size;
use crate::journal::writer::{Entry, Writer};

/// Size from which a synced round uses direct I/O. At 45 KiB that takes two thirds of the time and half of the
/// CPU time.
const MEDIUM_BYTES_MIN: u64 = 16 * 1024;
/// Sets the threshold for zero-copy writes as a fraction of the journal file size: 128 KiB for a 16 MiB file.
const LARGE_ROUND_DIVISOR: u64 = 128;

impl Writer {
    pub(in crate::journal) const fn round_size(&self, bytes: u64, must_sync: bool) -> Size {
        match bytes {
            _ if !must_sync => Size::Unsynced,
            _ if bytes >= self.settings.file_bytes / LARGE_ROUND_DIVISOR => Size::Large,
            MEDIUM_BYTES_MIN.. => Size::Medium,
            _ => Size::Small,
        }
    }

    /// Whether to write `frames` with direct I/O. After an unsynced entry or a marker, the kernel would first write back
    /// their dirty page, so the commit would wait for the disk twice.
    pub(in crate::journal) fn should_write_direct(&self, frames: &[Entry], size: Size) -> bool {
        // Simulations must not depend on the clock.
        let is_slow = self.sync_latency.if_slow().is_some() && !self.settings.is_stepped;
        match size {
            Size::Unsynced => false,
            Size::Small | Size::Medium if is_slow && self.has_unsynced_frames() => false,
            Size::Small => {
                self.unsynced.is_empty() && self.current.as_ref().is_some_and(|c| c.is_busy(frames))
            }
            Size::Medium | Size::Large => true,
        }
    }
}
