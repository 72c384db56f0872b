//! Reads files at start-up. Only two failures say something about a file: it is not found, or a block of it cannot be
//! read. Any other error may pass, so it is returned, with the file's name.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use rustix::io::Errno;

use super::{DIRECT_BYTES, Disk, DiskFile, read_open};
use crate::seeded;

/// Attempts to read a block, since devices have intermittent errors.
const READ_ATTEMPTS: usize = 3;
/// Stands for an unreadable byte. Zeros would look like space that was never written.
const FILLER: u8 = 0xff;

/// The content of a file.
#[derive(Debug, Default)]
pub(crate) struct Content {
    /// With filler in the bad blocks, so that their checksums fail.
    pub(crate) bytes: Vec<u8>,
    pub(crate) bad_blocks: Vec<Range<usize>>,
}

/// Adds `path` to the text of `error`.
pub(crate) fn named(path: &Path, error: &io::Error) -> io::Error {
    let (prefix, text) = (format!("{}: ", path.display()), error.to_string());
    io::Error::new(
        error.kind(),
        format!("{prefix}{}", text.strip_prefix(&prefix).unwrap_or(&text)),
    )
}

/// The error for a file of which nothing useful can be read. Its whole disk may be away, so that proves no damage.
pub(crate) fn unreadable(path: &Path) -> io::Error {
    named(path, &Errno::IO.into())
}

/// Whether `error` is a device's or a file system's answer for a bad block.
fn is_bad_block(error: &io::Error) -> bool {
    Errno::from_io_error(error).is_some_and(|errno| [Errno::IO, Errno::BADMSG].contains(&errno))
}

/// Reads all readable blocks of `file`, which is open at `path`.
pub(crate) fn read_blocks(file: &dyn DiskFile, path: &Path) -> io::Result<Content> {
    read_around_bad_blocks(file).map_err(|error| named(path, &error))
}

/// Like [`read_blocks`], with errors that keep their numbers.
pub(crate) fn read_around_bad_blocks(file: &dyn DiskFile) -> io::Result<Content> {
    match read_open(file) {
        Ok(bytes) => Ok(Content {
            bytes,
            ..Content::default()
        }),
        Err(error) if is_bad_block(&error) => read_each_block(file),
        Err(error) => Err(error),
    }
}

fn read_each_block(file: &dyn DiskFile) -> io::Result<Content> {
    let len = usize::try_from(file.len()?).map_err(io::Error::other)?;
    let (mut bytes, mut bad_blocks) = (vec![0; len], Vec::new());
    for (at, block) in (0..).step_by(DIRECT_BYTES).zip(bytes.chunks_mut(DIRECT_BYTES)) {
        let mut attempts = (0..READ_ATTEMPTS).map(|_| file.read_at(block, at as u64));
        match attempts.find(|read| !read.as_ref().is_err_and(is_bad_block)) {
            Some(read) => _ = read?,
            None => {
                block.fill(FILLER);
                bad_blocks.push(at..at + block.len());
            }
        }
    }
    Ok(Content { bytes, bad_blocks })
}

/// Reads the file at `path`, if there is one.
pub(crate) fn read_if_found(disk: &dyn Disk, path: &Path) -> io::Result<Option<Content>> {
    match disk.open_existing(path) {
        Ok(file) => read_blocks(file.as_ref(), path).map(Some),
        Err(error) if error.kind() == io::ErrorKind::NotFound || seeded::has("unreadable-is-missing") => {
            Ok(None)
        }
        Err(error) => Err(named(path, &error)),
    }
}

/// The copies of a small file that exist.
#[derive(Debug, Default)]
pub(crate) struct FileCopies {
    /// Name and content of each copy.
    pub(crate) found: Vec<(&'static str, Bytes)>,
    /// The copies with a bad block.
    unreadable: Vec<PathBuf>,
}

impl FileCopies {
    pub(crate) fn read<const N: usize>(
        disk: &dyn Disk,
        dir: &Path,
        names: [&'static str; N],
    ) -> io::Result<Self> {
        let mut copies = Self::default();
        for name in names {
            let path = dir.join(name);
            if let Some(content) = read_if_found(disk, &path)? {
                if !content.bad_blocks.is_empty() {
                    copies.unreadable.push(path);
                }
                copies.found.push((name, content.bytes.into()));
            }
        }
        Ok(copies)
    }

    /// Whether one of the two copies was read, or is known to be missing. Then the disk works, and a bad block is damage.
    pub(crate) const fn has_working_disk(&self) -> bool {
        self.unreadable.len() < 2
    }

    /// A bad block counts as damage only if the file `is_replaceable`.
    pub(crate) fn require_readable(&self, is_replaceable: bool) -> io::Result<()> {
        let needed = self.unreadable.last().filter(|_| !is_replaceable);
        needed.map_or(Ok(()), |path| Err(unreadable(path)))
    }
}
