//! Read-only mappings of files. This is the workspace's only `unsafe` code, apart from an allocator option and a scheduler hint.
//!
//! A mapping's length is fixed, and the file is at least that long when it is mapped. The store never shortens a
//! file below its published end. Bytes after that end may change under a reader but are never read: every record is
//! verified before use.
//!
//! Another program may still truncate a file, or a device may fail to read a page. The kernel then sends SIGBUS to the
//! reading thread, which would kill the process. [`handle_sigbus`] replaces the missing page with zeros: the read
//! continues, no checksum matches, and the record counts as damaged. This adds no cost to normal reads.

use std::ffi::{c_int, c_void};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use memmap2::{Mmap, MmapOptions};
use parking_lot::Mutex;
use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap_anonymous};

use super::readahead::DEVICES;
use crate::disk::platform;

/// Bytes per `MADV_WILLNEED` call. Linux caps each call at a per-device limit, by default 128 KiB or more.
const PREFETCH_BYTES_MAX: usize = 128 * 1024;

/// Maps the first `len` bytes of `file`.
///
/// # Errors
/// When the file is shorter, or on an I/O error.
pub(crate) fn map(file: &File, len: usize) -> io::Result<Bytes> {
    if len == 0 {
        return Ok(Bytes::new());
    }
    let metadata = file.metadata()?;
    if metadata.len() < len as u64 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    DEVICES.add(metadata.dev(), |device| platform().readahead_bytes(device));
    HANDLER.get_or_init(install);
    let mut options = MmapOptions::new();
    options.len(len);
    #[expect(
        unsafe_code,
        reason = "mapping a file is unsafe whatever the caller promises; the module says why it holds"
    )]
    // SAFETY: the file is at least `len` bytes long and, as the module says, missing pages read as zeros; readers look only at
    // published bytes, which the store does not change (secure erase changes bytes that are no longer published).
    let map = unsafe { options.map(file) }?;
    let region = Region::register(&map);
    Ok(Bytes::from_owner(Mapping { map, region }))
}

/// Number of unreadable pages since the process started, in all mappings.
pub(crate) fn faults() -> u64 {
    FAULTS.load(Ordering::Relaxed)
}

/// Whether a page of the mapping around `bytes` was unreadable.
pub(crate) fn has_faults(bytes: &[u8]) -> bool {
    faults() > 0
        && Region::containing(bytes.as_ptr().addr()).is_some_and(|r| r.faults.load(Ordering::Relaxed) > 0)
}

/// Takes the mapping around `bytes` out of the resident memory of the process; the next read maps its pages again. Does
/// nothing if `bytes` are not mapped from a file.
pub(super) fn release_pages(bytes: &[u8]) {
    let Some(first) = bytes.first() else { return };
    let range = {
        // Regions change under this lock only.
        let _guard = FREE.lock();
        let region = Region::containing(std::ptr::from_ref(first).addr());
        region.map(|r| (r.start.load(Ordering::Relaxed), r.len.load(Ordering::Relaxed)))
    };
    let Some((start, len)) = range else { return };
    let start = std::ptr::with_exposed_provenance_mut(start);
    #[expect(unsafe_code, reason = "this advice would discard memory that no file holds")]
    // SAFETY: the range is a read-only, shared mapping of a file, which exists while `bytes` are borrowed. Its pages read the
    // same afterwards, and so do those that were replaced by zeros.
    let _best_effort = unsafe { madvise(start, len, platform().release_advice()) };
}

/// Starts reading the part of `bytes` in `range` into the page cache, if they are mapped from a file. Does not wait.
pub(super) fn prefetch(bytes: &[u8], range: Range<usize>) -> io::Result<()> {
    let wanted = bytes
        .get(range.start..range.end.min(bytes.len()))
        .unwrap_or_default();
    let page_bytes = rustix::param::page_size();
    let (lead, start) = (wanted.as_ptr().addr() % page_bytes, wanted.as_ptr().cast_mut());
    let len = if wanted.is_empty() { 0 } else { lead + wanted.len() };
    for at in (0..len).step_by(PREFETCH_BYTES_MAX) {
        let page = start.wrapping_sub(lead).wrapping_add(at).cast();
        #[expect(unsafe_code, reason = "`madvise` is unsafe whatever the advice")]
        // SAFETY: the pages are those of `wanted`, and this advice does not change their content.
        unsafe { madvise(page, PREFETCH_BYTES_MAX.min(len - at), Advice::WillNeed) }?;
    }
    Ok(())
}

/// A mapping that is registered with [`handle_sigbus`] until it is dropped.
#[derive(Debug)]
struct Mapping {
    map: Mmap,
    region: &'static Region,
}

impl AsRef<[u8]> for Mapping {
    fn as_ref(&self) -> &[u8] {
        &self.map
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        let mut free = FREE.lock();
        self.region.len.store(0, Ordering::Release);
        free.free.push(self.region);
    }
}

/// Address range of a mapping. Regions are reused but never freed, since a signal handler may read them at any time and
/// cannot take a lock.
#[derive(Debug, Default)]
struct Region {
    start: AtomicUsize,
    /// Length in whole pages, bytes; 0 while unused.
    len: AtomicUsize,
    faults: AtomicUsize,
    next: OnceLock<&'static Self>,
}

/// Free regions, and the end of the list.
#[derive(Debug)]
struct FreeList {
    free: Vec<&'static Region>,
    last: Option<&'static Region>,
}

static FREE: Mutex<FreeList> = Mutex::new(FreeList {
    free: Vec::new(),
    last: None,
});
static FIRST: OnceLock<&'static Region> = OnceLock::new();
static FAULTS: AtomicU64 = AtomicU64::new(0);
/// Previous SIGBUS handler, and the page size.
static HANDLER: OnceLock<Option<HandlerState>> = OnceLock::new();

struct HandlerState {
    action: libc::sigaction,
    page_bytes: usize,
}

impl Region {
    /// Records the address range of `map`.
    fn register(map: &Mmap) -> &'static Self {
        let mut free = FREE.lock();
        let region = free.free.pop().unwrap_or_else(|| {
            let region: &'static Self = Box::leak(Box::default());
            let before = free.last.replace(region);
            let _first = before.map_or(&FIRST, |last| &last.next).set(region);
            region
        });
        let page_bytes = HANDLER.get().and_then(Option::as_ref).map_or(1, |b| b.page_bytes);
        region.faults.store(0, Ordering::Relaxed);
        region
            .start
            .store(map.as_ptr().expose_provenance(), Ordering::Relaxed);
        region
            .len
            .store(map.len().next_multiple_of(page_bytes), Ordering::Release);
        region
    }

    /// Returns the region that contains the address `at`.
    fn containing(at: usize) -> Option<&'static Self> {
        let mut next = FIRST.get();
        while let Some(region) = next {
            let len = region.len.load(Ordering::Acquire);
            if at.wrapping_sub(region.start.load(Ordering::Relaxed)) < len {
                return Some(region);
            }
            next = region.next.get();
        }
        None
    }
}

/// Installs the SIGBUS handler. `None` if the system refuses; then SIGBUS ends the process, as without it.
fn install() -> Option<HandlerState> {
    #[expect(unsafe_code, reason = "the C library has no safe way to ask this")]
    // SAFETY: it reads a constant of the system.
    let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
    let page_bytes = usize::try_from(page_bytes).ok().filter(|n| n.is_power_of_two())?;
    let mut action = no_action();
    let handler: extern "C" fn(c_int, *mut libc::siginfo_t, *mut c_void) = handle_sigbus;
    action.sa_sigaction = handler as libc::sighandler_t;
    action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK;
    let mut before = no_action();
    #[expect(unsafe_code, reason = "changing a signal handler is unsafe")]
    // SAFETY: both pointers are valid for the call, and the handler does only what is safe in a signal handler: it uses
    // atomics and maps a page.
    let outcome = unsafe { libc::sigaction(libc::SIGBUS, &raw const action, &raw mut before) };
    (outcome == 0).then_some(HandlerState {
        action: before,
        page_bytes,
    })
}

fn no_action() -> libc::sigaction {
    #[expect(unsafe_code, reason = "the C library's type has no constructor")]
    // SAFETY: all zeros is a valid value: the default action, an empty signal mask, no flags.
    unsafe {
        std::mem::zeroed()
    }
}

/// Replaces an unreadable page of a mapping by zeros. Passes other bus errors to the previous handler.
extern "C" fn handle_sigbus(_signal: c_int, info: *mut libc::siginfo_t, _context: *mut c_void) {
    #[expect(unsafe_code, reason = "the system hands over a pointer")]
    // SAFETY: with SA_SIGINFO the kernel passes a valid pointer.
    let info = unsafe { &*info };
    #[expect(unsafe_code, reason = "the field depends on the signal")]
    // SAFETY: SIGBUS has an address.
    let at = unsafe { info.si_addr() }.addr();
    // Always set once there is a mapping, but a signal may come from elsewhere before that.
    let Some(Some(before)) = HANDLER.get() else {
        return;
    };
    if info.si_code > 0
        && let Some(region) = Region::containing(at)
        && replace_page(at - at % before.page_bytes, before.page_bytes)
    {
        region.faults.fetch_add(1, Ordering::Relaxed);
        FAULTS.fetch_add(1, Ordering::Relaxed);
        return;
    }
    #[expect(unsafe_code, reason = "changing a signal handler is unsafe")]
    // SAFETY: this restores the previous handler. When this function returns, the read faults again, and that handler acts on
    // it.
    let _outcome = unsafe { libc::sigaction(libc::SIGBUS, &raw const before.action, std::ptr::null_mut()) };
}

/// Maps zeros over the page at `page` of one of our mappings. Returns whether that worked.
fn replace_page(page: usize, bytes: usize) -> bool {
    let address = std::ptr::with_exposed_provenance_mut(page);
    #[expect(unsafe_code, reason = "mapping at a fixed place is unsafe whatever is there")]
    // SAFETY: the page lies in a mapping that the faulting reader keeps alive. It is read-only before and after, and is
    // unmapped with the rest of the mapping.
    let mapped = unsafe {
        mmap_anonymous(
            address,
            bytes,
            ProtFlags::READ,
            MapFlags::PRIVATE | MapFlags::FIXED,
        )
    };
    mapped.is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Resident size of the mapping that begins at `bytes`, KiB.
    #[cfg(target_os = "linux")]
    fn resident(bytes: &[u8]) -> u64 {
        let all = std::fs::read_to_string("/proc/self/smaps").unwrap();
        let start = format!("{:x}-", bytes.as_ptr().addr());
        let mut lines = all.lines().skip_while(|line| !line.starts_with(&start));
        let size = lines.find_map(|line| line.strip_prefix("Rss:")).unwrap();
        size.trim_end_matches("kB").trim().parse().unwrap()
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn released_pages_read_the_same() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        let content = vec![7; 1024 * 1024];
        std::fs::write(&path, &content).unwrap();
        let mapped = map(&File::open(&path).unwrap(), content.len()).unwrap();
        assert!(mapped == content && resident(&mapped) > 0);
        release_pages(&mapped[5000..]);
        assert_eq!(resident(&mapped), 0);
        release_pages(&content);
        assert!(mapped == content && content.iter().all(|b| *b == 7));
    }

    #[test]
    fn any_range_can_be_prefetched() {
        let file = tempfile::tempfile().unwrap();
        file.set_len(1_000_000).unwrap();
        let mapped = map(&file, 1_000_000).unwrap();
        for range in [0..1, 5001..700_000, 999_999..1 << 30, 2_000_000..3_000_000] {
            prefetch(&mapped, range).unwrap();
        }
    }

    #[test]
    fn a_file_cut_short_reads_as_zeros() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        std::fs::write(&path, vec![7; 100_000]).unwrap();
        let file = File::options().read(true).write(true).open(&path).unwrap();
        let (torn, intact) = (map(&file, 100_000).unwrap(), map(&file, 100).unwrap());
        assert!(torn.iter().all(|b| *b == 7) && !has_faults(&torn));
        file.set_len(50_000).unwrap();
        let (start, end) = torn.split_at(50_000);
        assert!(start.iter().all(|b| *b == 7), "what is there still reads");
        assert!(end.iter().all(|b| *b == 0));
        assert!(has_faults(&torn[10..]) && !has_faults(&intact));
        drop(torn);
        // The region is reused for an intact mapping.
        std::fs::write(&path, vec![9; 100_000]).unwrap();
        let again = map(&file, 100_000).unwrap();
        assert!(again.iter().all(|b| *b == 9) && !has_faults(&again));
    }
}
