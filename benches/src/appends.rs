//! The fastest known way to append large data durably: one direct write from huge pages into reserved space, and a sync.

use std::io::{self, IoSlice};
use std::path::Path;
use std::sync::Arc;

use memmap2::MmapMut;
use natterjack_store::{Disk as _, DiskFile, OsDisk};

const PAGE_BYTES: usize = 4096;
const HUGE_PAGE_BYTES: usize = 2 << 20;
/// Capacity of a buffer. A client may send a whole object during one sync; only the pages in use take memory.
const BUFFER_BYTES: usize = 64 << 20;
/// Space that a file reserves at a time: the size of a journal file.
const RESERVE_STEP_BYTES: u64 = 16 << 20;

/// The bytes of one append, in huge pages where the system offers them.
#[derive(Debug)]
pub struct AppendBuffer {
    memory: MmapMut,
    /// Offset of the first huge page in `memory`.
    start: usize,
    len: usize,
}

impl AppendBuffer {
    /// Creates an empty buffer.
    ///
    /// # Errors
    /// When there is no memory.
    pub fn new() -> io::Result<Self> {
        let memory = MmapMut::map_anon(BUFFER_BYTES + HUGE_PAGE_BYTES)?;
        #[cfg(target_os = "linux")]
        let _best_effort = memory.advise(memmap2::Advice::HugePage);
        let start = memory.as_ptr().align_offset(HUGE_PAGE_BYTES);
        Ok(Self {
            memory,
            start,
            len: 0,
        })
    }

    /// Adds `bytes`.
    ///
    /// # Errors
    /// When the buffer would exceed 64 MiB.
    pub fn push(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.len + bytes.len() > BUFFER_BYTES {
            return Err(io::Error::other("more than 64 MiB wait for one sync"));
        }
        self.memory[self.start + self.len..][..bytes.len()].copy_from_slice(bytes);
        self.len += bytes.len();
        Ok(())
    }

    /// Empties the buffer.
    pub const fn clear(&mut self) {
        self.len = 0;
    }
}

/// A file that only grows, as that of a stream which keeps its messages.
#[derive(Debug)]
pub struct AppendFile {
    file: Arc<dyn DiskFile>,
    len: u64,
}

impl AppendFile {
    /// Creates the file in `folder`.
    ///
    /// # Errors
    /// On an I/O error.
    pub fn create(folder: &Path) -> io::Result<Self> {
        let file = OsDisk.open(&folder.join("appends"))?;
        Ok(Self { file, len: 0 })
    }

    /// Appends and syncs `buffer`, padded to whole pages.
    ///
    /// # Errors
    /// On an I/O error.
    pub fn commit(&mut self, buffer: &AppendBuffer) -> io::Result<()> {
        let pages = &buffer.memory[buffer.start..][..buffer.len.next_multiple_of(PAGE_BYTES)];
        let at = self.len;
        self.len += pages.len() as u64;
        self.file.reserve(self.len.next_multiple_of(RESERVE_STEP_BYTES))?;
        if !self.file.write_direct(&mut [IoSlice::new(pages)], at)? {
            self.file.write_at(&mut [IoSlice::new(pages)], at)?;
        }
        self.file.sync_data()
    }
}
