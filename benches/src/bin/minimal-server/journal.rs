//! A zero-filled file that is written as a ring buffer, so that no sync has to allocate space or write metadata.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

const FILE_BYTES: usize = 16 << 20;
const PAGE_BYTES: usize = 4096;

pub(crate) struct Journal {
    file: File,
    offset: usize,
}

impl Journal {
    pub(crate) fn create(folder: &Path) -> io::Result<Self> {
        std::fs::create_dir_all(folder)?;
        let mut file = File::create(folder.join("log"))?;
        // One page per write, or the page cache would use larger folios and each sync would write a whole one.
        for _ in 0..FILE_BYTES / PAGE_BYTES {
            file.write_all(&[0; PAGE_BYTES])?;
        }
        file.sync_all()?;
        Ok(Self { file, offset: 0 })
    }

    /// Writes and syncs `bytes`.
    pub(crate) fn commit(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.offset + bytes.len() > FILE_BYTES {
            self.offset = 0;
        }
        self.file.write_all_at(bytes, self.offset as u64)?;
        self.offset += bytes.len();
        self.file.sync_data()
    }
}
