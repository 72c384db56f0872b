//! Staging buffers for direct I/O. A device reads one contiguous range of physical memory faster than many small pages
//! (twice as fast for 1 MiB on a virtual disk), so a large buffer uses a huge page where the system offers them.

use std::io;
use std::ops::Range;
use std::sync::LazyLock;

use memmap2::MmapMut;

use super::{FILL_BYTES, platform};

/// Size and alignment of a huge page, bytes.
const HUGE_BYTES: usize = 2 * 1024 * 1024;
/// A buffer smaller than a huge page divided by this gets none: zeroing the huge page would cost more than its writes
/// gain.
const HUGE_MIN_DIVISOR: usize = 4;

/// Memory for which the system uses transparent huge pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HugePages {
    /// All memory.
    Always,
    /// Only memory for which a program requests them with `madvise`.
    OnRequest,
    /// None.
    Never,
}

impl HugePages {
    /// Returns this machine's setting.
    #[must_use]
    pub fn of_system() -> Self {
        static SETTING: LazyLock<HugePages> = LazyLock::new(|| platform().huge_pages());
        *SETTING
    }
}

/// A page-aligned buffer. A large one is aligned to a huge page.
#[derive(Debug)]
pub(super) struct Staging {
    map: MmapMut,
    used: Range<usize>,
}

impl Staging {
    pub(super) fn new(bytes: usize) -> io::Result<Self> {
        if bytes < HUGE_BYTES / HUGE_MIN_DIVISOR {
            let (map, used) = (MmapMut::map_anon(bytes)?, 0..bytes);
            return Ok(Self { map, used });
        }
        let pages = bytes.next_multiple_of(HUGE_BYTES);
        let map = MmapMut::map_anon(pages + HUGE_BYTES)?;
        let address = map.as_ptr().addr();
        let start = address.next_multiple_of(HUGE_BYTES) - address;
        platform().request_huge_pages(&map, start..start + pages);
        Ok(Self {
            map,
            used: start..start + bytes,
        })
    }

    /// Returns a buffer of zeros for filling `total` bytes in writes of [`FILL_BYTES`].
    pub(super) fn zeros(total: u64) -> io::Result<Self> {
        let is_long = total >= HUGE_BYTES as u64;
        let mut zeros = Self::new(if is_long { HUGE_BYTES } else { FILL_BYTES })?;
        // Touch the buffer: untouched memory is backed by one small zero page, mapped repeatedly.
        zeros.bytes()[0] = 0;
        Ok(zeros)
    }

    pub(super) fn bytes(&mut self) -> &mut [u8] {
        &mut self.map[self.used.clone()]
    }
}
