//! Everything in the store that differs between operating systems.
//!
//! The default methods of [`Platform`] use only POSIX. Linux overrides them with faster calls, and macOS with its own
//! sync. On Linux, the variable `NATTERJACK_PORTABLE` selects the defaults, so that they can be tested there.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::LazyLock;

use memmap2::MmapMut;
use rustix::mm::Advice;

use super::HugePages;

/// Linux's default for `vm.max_map_count`. Other systems get the same limit.
const MAPPINGS_MAX: usize = 65_530;

/// File and memory operations that differ between operating systems. The default methods are portable.
pub(crate) trait Platform: Sync {
    /// Syncs a file's data, and the metadata needed to read it back, to stable storage.
    fn sync_data(&self, file: &File) -> io::Result<()> {
        file.sync_data()
    }

    /// Syncs a folder's entries to stable storage.
    fn sync_folder(&self, folder: &File) -> io::Result<()> {
        folder.sync_all()
    }

    /// Turns direct I/O on or off. Returns `false` if it is not available.
    fn set_direct(&self, _file: &File, _on: bool) -> bool {
        false
    }

    /// Allocates `range` at the end of `file` without writing it. Returns `false` if that is not available.
    fn allocate(&self, _file: &File, _range: Range<u64>) -> io::Result<bool> {
        Ok(false)
    }

    /// Starts writing the cached `range` of `file` to the device, without waiting.
    fn start_writeback(&self, _file: &File, _range: Range<u64>) {}

    /// The kernel's readahead window for files on `device`, if the system reports it.
    fn readahead_bytes(&self, _device: u64) -> Option<usize> {
        None
    }

    /// Maximum number of mappings of a process.
    fn mappings_max(&self) -> usize {
        MAPPINGS_MAX
    }

    /// The advice that takes the pages of a mapped file out of resident memory. That of POSIX is only a hint.
    fn release_advice(&self) -> Advice {
        Advice::DontNeed
    }

    /// Which memory gets transparent huge pages.
    fn huge_pages(&self) -> HugePages {
        HugePages::Never
    }

    /// Asks for huge pages for `range` of `map`.
    fn request_huge_pages(&self, _map: &MmapMut, _range: Range<usize>) {}
}

/// Returns the calls of this system.
pub(crate) fn platform() -> &'static dyn Platform {
    #[cfg(target_os = "linux")]
    if !is_portable() {
        return &linux::Linux;
    }
    &Portable
}

/// Whether the store does without the calls that only Linux has.
#[must_use]
pub fn is_portable() -> bool {
    static REQUESTED: LazyLock<bool> =
        LazyLock::new(|| std::env::var_os("NATTERJACK_PORTABLE").is_some_and(|value| value == "1"));
    !cfg!(target_os = "linux") || *REQUESTED
}

struct Portable;

#[cfg(not(target_vendor = "apple"))]
impl Platform for Portable {}

/// `fsync` on macOS leaves the data in the drive's cache; only `F_FULLFSYNC` survives a power cut. The standard library
/// uses it too, but does not promise to. A file system without it is refused rather than synced less safely.
#[cfg(target_vendor = "apple")]
impl Platform for Portable {
    fn sync_data(&self, file: &File) -> io::Result<()> {
        Ok(rustix::io::retry_on_intr(|| rustix::fs::fcntl_fullfsync(file))?)
    }

    fn sync_folder(&self, folder: &File) -> io::Result<()> {
        self.sync_data(folder)
    }
}

#[cfg(target_os = "linux")]
mod linux {
    use std::os::fd::AsRawFd as _;

    use rustix::fs::{FallocateFlags, OFlags, fallocate, fcntl_setfl, major, minor};
    use rustix::io::Errno;

    use super::{Advice, File, HugePages, MAPPINGS_MAX, MmapMut, Platform, Range, io};
    use crate::disk::DIRECT_BYTES;

    pub(super) struct Linux;

    impl Platform for Linux {
        fn set_direct(&self, file: &File, on: bool) -> bool {
            // With the larger pages of some ARM kernels, direct and buffered writes would share a page.
            rustix::param::page_size() <= DIRECT_BYTES
                // The file was opened without any other flag that this call changes.
                && fcntl_setfl(file, if on { OFlags::DIRECT } else { OFlags::empty() }).is_ok()
        }

        fn allocate(&self, file: &File, range: Range<u64>) -> io::Result<bool> {
            match fallocate(
                file,
                FallocateFlags::empty(),
                range.start,
                range.end - range.start,
            ) {
                Ok(()) => Ok(true),
                Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => Ok(false),
                Err(error) => Err(error.into()),
            }
        }

        fn start_writeback(&self, file: &File, range: Range<u64>) {
            let (Ok(at), Ok(len)) = (range.start.try_into(), (range.end - range.start).try_into()) else {
                return;
            };
            // With a flag that waits, the call would consume write errors, and the next sync could miss them.
            let flags = libc::SYNC_FILE_RANGE_WRITE;
            #[expect(unsafe_code, reason = "rustix does not wrap `sync_file_range`")]
            // SAFETY: the call takes no pointer, and the descriptor is open.
            let _best_effort = unsafe { libc::sync_file_range(file.as_raw_fd(), at, len, flags) };
        }

        fn readahead_bytes(&self, device: u64) -> Option<usize> {
            let folder = format!("/sys/dev/block/{}:{}", major(device), minor(device));
            let read = |disk| natterjack_files::read_text(format!("{folder}/{disk}/queue/read_ahead_kb"));
            // A partition has the setting of its disk.
            let text = read(".").or_else(|_| read("..")).ok()?;
            text.trim().parse::<usize>().ok()?.checked_mul(1024)
        }

        fn mappings_max(&self) -> usize {
            let text = natterjack_files::read_text("/proc/sys/vm/max_map_count").unwrap_or_default();
            text.trim().parse().unwrap_or(MAPPINGS_MAX)
        }

        fn release_advice(&self) -> Advice {
            Advice::LinuxDontNeed
        }

        fn huge_pages(&self) -> HugePages {
            let text = natterjack_files::read_text("/sys/kernel/mm/transparent_hugepage/enabled");
            match text.unwrap_or_default() {
                text if text.contains("[always]") => HugePages::Always,
                text if text.contains("[madvise]") => HugePages::OnRequest,
                _ => HugePages::Never,
            }
        }

        fn request_huge_pages(&self, map: &MmapMut, range: Range<usize>) {
            let _best_effort = map.advise_range(memmap2::Advice::HugePage, range.start, range.len());
        }
    }
}
