//! Keeps disk space free for segments. A message stays in the journal until its segment is written, so the space for
//! that copy must be free, or the journal could never be freed.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::commit::round::is_command;
use super::writer::{Entry, Writer};
use crate::disk::Disk;

/// Free space is queried again after one part in this many of it has been written.
const REFRESH_DIVISOR: u64 = 16;
/// The reserve's size divided by this stays free beyond the needs of segments, for indexes and messages in flight.
const MARGIN_DIVISOR: u64 = 4;
/// Space is low when less than this multiple of the reserve is free beyond those needs.
pub(super) const LOW_RESERVES: u64 = 8;

/// Bytes of a stream's messages that may still be copied to a segment. They count towards the total of all streams.
#[derive(Debug, Default)]
pub(crate) struct UndrainedBytes {
    bytes: u64,
    total: Arc<AtomicU64>,
}

impl UndrainedBytes {
    pub(super) const fn new(total: Arc<AtomicU64>) -> Self {
        Self { bytes: 0, total }
    }

    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn add(&mut self, bytes: u64) {
        self.bytes += bytes;
        self.total.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn sub(&mut self, bytes: u64) {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        self.total.fetch_sub(bytes, Ordering::Relaxed);
    }

    pub(crate) fn clear(&mut self) {
        self.sub(self.bytes);
    }
}

impl Drop for UndrainedBytes {
    fn drop(&mut self) {
        self.clear();
    }
}

/// Estimated free space of the journal's disk, without a system call for each write.
#[derive(Debug)]
pub(super) struct FreeSpace {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    free: u64,
    /// Bytes written since free space was last queried.
    written: u64,
}

impl FreeSpace {
    pub(super) const fn new(disk: Arc<dyn Disk>, dir: PathBuf) -> Self {
        Self {
            disk,
            dir,
            free: 0,
            written: 0,
        }
    }

    /// Counts `bytes` that are about to be written.
    pub(super) const fn record_write(&mut self, bytes: u64) {
        self.written = self.written.saturating_add(bytes);
    }

    /// Returns the free bytes. Queries the disk if `wanted` is close to the estimate, or the estimate is old.
    pub(super) fn free(&mut self, wanted: u64) -> u64 {
        let is_near = wanted.saturating_mul(2) > self.free.saturating_sub(self.written);
        if is_near || self.written >= self.free / REFRESH_DIVISOR {
            // If free space is unknown, rely on writes failing once the disk is full.
            self.free = self.disk.free_bytes(&self.dir).unwrap_or(u64::MAX);
            self.written = 0;
        }
        self.free.saturating_sub(self.written)
    }
}

impl Writer {
    /// Whether the reserve is allocated. While it is not, freed files are removed instead of kept for recycling.
    fn has_reserve(&mut self) -> bool {
        if self.reserve.is_released() {
            self.files.drop_spares();
            // Segments come first: the reserve was released for them.
            if !self.has_room(self.settings.reserve_bytes) {
                return false;
            }
        }
        let is_held = self.reserve.is_held();
        self.shared.out_of_space.store(!is_held, Ordering::Relaxed);
        is_held
    }

    /// Whether there is space for `bytes` more and for all messages that are not in segments yet. More is required
    /// after a refusal, so that the journal does not flap between accepting and refusing.
    fn has_room(&mut self, bytes: u64) -> bool {
        let margin = self.settings.reserve_bytes / MARGIN_DIVISOR;
        let hysteresis = u64::from(self.shared.full.load(Ordering::Relaxed)) * margin;
        let wanted = self.shared.undrained.load(Ordering::Relaxed) + bytes + margin + hysteresis;
        let low = wanted.saturating_add(self.shared.low_bytes);
        let mut free = self.free_space.free(low);
        if free < wanted {
            self.files.drop_next();
            self.files.drop_spares();
            free = self.free_space.free(u64::MAX);
        }
        self.shared.low.store(free < low, Ordering::Relaxed);
        free >= wanted
    }

    /// Whether the round `frames` may take `bytes` more. Commands always may. Replicated messages may use the reserve, since
    /// a purge can be behind them in their log, but not the space of segments: no checkpoint could free anything then.
    pub(super) fn admits(&mut self, frames: &[Entry], bytes: u64) -> bool {
        if frames.iter().all(|f| is_command(&f.body)) {
            return true;
        }
        if !self.may_use_command_space {
            return self.has_reserve() && self.has_room(bytes);
        }
        let reserve = self.settings.reserve_bytes;
        let held = if self.reserve.is_released() { 0 } else { reserve };
        let wanted = self.shared.undrained.load(Ordering::Relaxed) + bytes + reserve / MARGIN_DIVISOR;
        self.free_space.free(u64::MAX).saturating_add(held) >= wanted
    }

    /// Clears the disk-full state if there is plenty of space. Writing a message clears it too, but none may arrive
    /// while failing health checks keep clients away.
    pub(super) fn poll_free_space(&mut self) {
        self.space_poll_at = None;
        if self.has_reserve() && self.has_room(self.settings.reserve_bytes) {
            self.shared.full.store(false, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_count_together() {
        let all = Arc::new(AtomicU64::new(0));
        let [mut one, mut other] = [(); 2].map(|()| UndrainedBytes::new(Arc::clone(&all)));
        one.add(10);
        other.add(5);
        one.sub(3);
        assert_eq!((one.bytes(), all.load(Ordering::Relaxed)), (7, 12));
        other.sub(9);
        drop(one);
        assert_eq!(all.load(Ordering::Relaxed), 0);
    }
}
