//! Limits the resident pages of a mapped segment. Pages stay resident once read, so a consumer that reads a large
//! stream would make the process as large as the stream. Released pages stay in the page cache.

use std::sync::atomic::{AtomicUsize, Ordering};

/// Bytes read from a segment after which its pages are released. Mapping them again is cheap compared with reading that
/// much.
const READ_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The threshold at the segment's last record, after which readers move on to the next segment.
const READ_BYTES_MAX_AT_END: usize = 256 * 1024;

/// Bytes that were read from a segment since its pages were released.
#[derive(Debug, Default)]
pub(crate) struct Resident(AtomicUsize);

impl Resident {
    /// Counts a record of `bytes`. Returns whether to release the pages.
    pub(super) fn count(&self, bytes: usize, is_last: bool) -> bool {
        // One thread reads a segment at a time, and a lost count would only delay the release.
        let read = self.0.load(Ordering::Relaxed).saturating_add(bytes);
        let is_due = read
            >= if is_last {
                READ_BYTES_MAX_AT_END
            } else {
                READ_BYTES_MAX
            };
        self.0.store(if is_due { 0 } else { read }, Ordering::Relaxed);
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_are_released_after_much_reading() {
        let resident = Resident::default();
        let releases = (0..10_000).filter(|_| resident.count(1024, false));
        assert_eq!(releases.count(), 2);
        assert!(resident.count(1024, true), "the reader leaves");
        assert!(!resident.count(1024, true), "the last record alone is cheap");
    }
}
