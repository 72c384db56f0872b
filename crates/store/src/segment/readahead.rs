//! Readahead for sequential readers of a mapped segment. The kernel's own window is often 128 KiB, so on a volume with
//! 1 ms of latency a reader would block its thread for a millisecond after every 128 KiB.

use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};

/// Largest distance from the previous read at which a read is sequential. Readers skip filtered and deleted records.
const GAP_BYTES_MAX: usize = 64 * 1024;
/// Bytes of sequential reading after which readahead starts.
const RUN_BYTES_MIN: usize = 256 * 1024;
/// How far to read ahead. The journal's syncs may queue behind these reads.
const WINDOW_BYTES: usize = 1024 * 1024;
/// With a window of this size, readahead is left to the kernel, which needs less CPU time for it.
const KERNEL_WINDOW_BYTES_MIN: usize = WINDOW_BYTES / 2;

/// Process-wide, since `Disk` hides which device a store is on, and a needless prefetch is harmless.
pub(super) static DEVICES: Devices = Devices::new();

/// Tracks whether any device has a small or unknown readahead window.
pub(super) struct Devices {
    last: AtomicU64,
    has_small_window: AtomicBool,
}

impl Devices {
    const fn new() -> Self {
        Self {
            last: AtomicU64::new(u64::MAX),
            has_small_window: AtomicBool::new(false),
        }
    }

    pub(super) fn add(&self, device: u64, window_bytes: impl FnOnce(u64) -> Option<usize>) {
        if self.last.swap(device, Relaxed) != device
            && window_bytes(device).is_none_or(|bytes| bytes < KERNEL_WINDOW_BYTES_MIN)
        {
            self.has_small_window.store(true, Relaxed);
        }
    }

    pub(super) fn need_prefetching(&self) -> bool {
        self.has_small_window.load(Relaxed)
    }
}

/// The current run of sequential reads in a file. Concurrent readers can only cause a useless or a missed hint.
#[derive(Debug, Default)]
pub(crate) struct Readahead {
    run_start: AtomicUsize,
    run_end: AtomicUsize,
    requested_end: AtomicUsize,
}

impl Readahead {
    /// Records a `read` of the file. Returns the range to prefetch, which may extend beyond the file.
    pub(super) fn on_read(&self, read: Range<usize>) -> Option<Range<usize>> {
        let previous_end = self.run_end.load(Relaxed);
        self.run_end.store(read.end, Relaxed);
        if read.start > previous_end + GAP_BYTES_MAX || read.end + GAP_BYTES_MAX < previous_end {
            self.run_start.store(read.end, Relaxed);
            self.requested_end.store(0, Relaxed);
            return None;
        }
        let wanted = self.requested_end.load(Relaxed).max(read.end)..read.end + WINDOW_BYTES;
        if read.end < self.run_start.load(Relaxed) + RUN_BYTES_MIN || wanted.len() < WINDOW_BYTES / 2 {
            return None;
        }
        self.requested_end.store(wanted.end, Relaxed);
        Some(wanted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE_BYTES: usize = 16 << 20;

    #[test]
    fn one_small_or_unknown_window_enables_prefetching() {
        for window in [Some(128 << 10), None] {
            let devices = Devices::new();
            devices.add(1, |_| Some(512 << 10));
            devices.add(1, |_| panic!("the window is known"));
            assert!(!devices.need_prefetching());
            devices.add(2, |_| window);
            devices.add(1, |_| Some(512 << 10));
            assert!(devices.need_prefetching());
        }
    }

    #[test]
    fn sequential_reads_are_prefetched_once() {
        let readahead = Readahead::default();
        for (record, stride) in [(100, 100), (100, 20_000), (131_100, 131_100)] {
            let mut requests: Vec<Range<usize>> = Vec::new();
            // A consumer may look at a record before it delivers it.
            for at in (0..FILE_BYTES).step_by(stride).flat_map(|at| [at, at]) {
                let is_prefetched = requests.last().is_some_and(|last| at + record <= last.end);
                assert!(is_prefetched || at < 2 * RUN_BYTES_MIN, "{stride}: {at}");
                requests.extend(readahead.on_read(at..at + record));
            }
            assert!(requests.windows(2).all(|pair| pair[0].end == pair[1].start));
            assert!(requests.len() <= 32, "{stride}: {}", requests.len());
        }
    }

    #[test]
    fn random_and_backward_reads_are_not_prefetched() {
        for record in [100, 500_000] {
            let readahead = Readahead::default();
            let scattered = (1..1000).map(|n| n * 5_000_011 % FILE_BYTES);
            for at in scattered.chain((0..FILE_BYTES).rev().step_by(record)) {
                assert_eq!(readahead.on_read(at..at + record), None, "{record}: {at}");
            }
        }
    }
}
