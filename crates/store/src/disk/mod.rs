//! The few file system operations that the store needs, as traits, so that tests can substitute a failing disk.
//! Contains no policy.

mod crash;
pub(crate) mod direct;
mod os;
mod platform;
mod private;
pub mod sim;
mod staging;
mod state;
pub(crate) mod stored;

use std::fmt::Debug;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

pub use os::OsDisk;
pub(crate) use os::is_near_map_limit;
pub use platform::is_portable;
pub(crate) use platform::platform;
pub use private::{close_tree, is_open_to_all};
pub use staging::HugePages;

/// Zeros are written in chunks of this many bytes, so that other writes and syncs can interleave.
pub(crate) const FILL_BYTES: usize = 256 * 1024;

/// Appended data is written back in multiples of this many bytes, so that a partly filled page is not written twice.
const WRITEBACK_BYTES: u64 = 256 * 1024;

/// Alignment of direct I/O, which bypasses the page cache, in bytes. No disk has larger sectors, and no page is written
/// partly with direct and partly with buffered I/O.
pub const DIRECT_BYTES: usize = 4096;

/// A page of zeros.
pub(crate) static ZEROS: [u8; DIRECT_BYTES] = [0; DIRECT_BYTES];

/// Minimum size of a slice that is written in place instead of being copied first, provided that it is aligned for
/// direct I/O.
pub(crate) const ZERO_COPY_BYTES_MIN: usize = 64 * 1024;

/// Files and folders.
pub trait Disk: Send + Sync + Debug {
    /// Creates a folder and its missing parents.
    ///
    /// # Errors
    /// On an I/O error.
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;

    /// Lists the names in a folder. A missing folder counts as empty.
    ///
    /// # Errors
    /// On an I/O error.
    fn list(&self, path: &Path) -> io::Result<Vec<String>>;

    /// Opens a file for reading and writing, and creates it if missing.
    ///
    /// # Errors
    /// On an I/O error.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;

    /// Opens a file that must exist, for reading.
    ///
    /// # Errors
    /// On an I/O error.
    fn open_existing(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;

    /// Renames a file, replacing any file at `to`.
    ///
    /// # Errors
    /// On an I/O error.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Creates `to` as a hard link to the file `from`. The new name is durable once its folder is synced.
    ///
    /// # Errors
    /// When `to` exists, when hard links are unsupported, and on an I/O error.
    fn link(&self, _from: &Path, _to: &Path) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Removes a file.
    ///
    /// # Errors
    /// On an I/O error.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Removes a folder and its contents.
    ///
    /// # Errors
    /// On an I/O error.
    fn remove_dir_all(&self, path: &Path) -> io::Result<()>;

    /// Returns the free bytes of the disk that holds `folder`, or `None` if unknown.
    fn free_bytes(&self, _folder: &Path) -> Option<u64> {
        None
    }

    /// Pauses before another attempt at a read that has failed for lack of descriptors or memory.
    fn await_resources(&self) {
        std::thread::sleep(std::time::Duration::from_millis(10));
    }

    /// Syncs a folder's entries to disk.
    ///
    /// # Errors
    /// On an I/O error.
    fn sync_dir(&self, path: &Path) -> io::Result<()>;
}

/// An open file.
pub trait DiskFile: Send + Sync + Debug {
    /// Returns the file's length in bytes.
    ///
    /// # Errors
    /// On an I/O error.
    fn len(&self) -> io::Result<u64>;

    /// Whether the file is empty.
    ///
    /// # Errors
    /// On an I/O error.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Reads up to `buffer.len()` bytes at `offset`; fewer only at the end of the file.
    ///
    /// # Errors
    /// On an I/O error.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Writes all slices at `offset`.
    ///
    /// # Errors
    /// On an I/O error; some bytes may have been written.
    fn write_at(&self, slices: &mut [IoSlice<'_>], offset: u64) -> io::Result<()>;

    /// Writes with direct I/O, bypassing the page cache. Returns `false`, having written nothing, where that is
    /// unsupported.
    ///
    /// The offset, and the length and address of each slice, must be multiples of [`DIRECT_BYTES`]. As with any write,
    /// the bytes are durable only after [`DiskFile::sync_data`], and mappings show them at once. Nothing else may read
    /// or write through the same open file meanwhile, because direct mode is a flag of the open file.
    ///
    /// # Errors
    /// On an I/O error; some bytes may have been written.
    fn write_direct(&self, _slices: &mut [IoSlice<'_>], _offset: u64) -> io::Result<bool> {
        Ok(false)
    }

    /// When the file was last modified, in nanoseconds since the epoch, if that is known.
    fn modified_ns(&self) -> Option<i64> {
        None
    }

    /// Sets that time, where that is possible.
    fn set_modified_ns(&self, _at_ns: i64) {}

    /// Whether long aligned slices are written in place, so that aligning them is worth some padding.
    fn prefers_zero_copy(&self) -> bool {
        true
    }

    /// Starts writing the buffered bytes in `range` to the device, without waiting. This is only a hint: durability and
    /// errors are still left to [`Self::sync_data`].
    fn start_writeback(&self, _range: Range<u64>) {}

    /// Syncs the data, and the metadata needed to read it back, like `fdatasync`.
    ///
    /// # Errors
    /// On an I/O error. Nothing written since the last successful sync can be relied on then.
    fn sync_data(&self) -> io::Result<()>;

    /// Preallocates the file to at least `len` bytes. The new space reads as zeros.
    ///
    /// # Errors
    /// When there is no space.
    fn reserve(&self, len: u64) -> io::Result<()>;

    /// Extends the file to `len` bytes by writing zeros. Unlike with [`Self::reserve`], later writes to this space
    /// change no metadata, so their sync waits neither for metadata nor for other files' data that is committed with
    /// it. The zeros are not meant to be read, so they bypass the page cache where possible, see
    /// [`Self::write_direct`].
    ///
    /// # Errors
    /// On an I/O error.
    fn fill(&self, len: u64) -> io::Result<()> {
        fill_paced(self, len, || Ok(()))
    }

    /// Truncates the file to `len` bytes if it is longer.
    ///
    /// # Errors
    /// When that is unsupported, and on an I/O error.
    fn shrink(&self, _len: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Maps the first `len` bytes for reading. Later writes below `len` are visible in the mapping. Bytes that
    /// [`Self::shrink`] has removed must not be read.
    ///
    /// # Errors
    /// When the file is shorter, or on an I/O error.
    fn map(&self, len: usize) -> io::Result<Bytes>;
}

/// Like [`DiskFile::fill`], and calls `pause` after each write of [`FILL_BYTES`]. Stops if that fails.
pub(crate) fn fill_paced(
    file: &(impl DiskFile + ?Sized),
    len: u64,
    mut pause: impl FnMut() -> io::Result<()>,
) -> io::Result<()> {
    let mut at = file.len()?;
    let mut zeros = staging::Staging::zeros(len.saturating_sub(at))?;
    let zeros = &zeros.bytes()[..FILL_BYTES];
    while at < len {
        let max_len = match page_remainder(at) {
            0 => FILL_BYTES,
            rest => rest,
        };
        let n = usize::try_from(len - at).map_or(max_len, |n| n.min(max_len));
        let is_aligned = max_len == FILL_BYTES && n.is_multiple_of(DIRECT_BYTES);
        if !(is_aligned && file.write_direct(&mut [IoSlice::new(&zeros[..n])], at)?) {
            file.write_at(&mut [IoSlice::new(&zeros[..n])], at)?;
        }
        at += n as u64;
        pause()?;
    }
    Ok(())
}

/// Appends with buffered I/O, and starts the writeback of all but a short rest. Otherwise the file's next sync would write
/// megabytes at once, and the journal's syncs would wait behind them.
pub(crate) fn write_behind(file: &dyn DiskFile, slices: &mut [IoSlice<'_>], at: u64) -> io::Result<()> {
    let end = at + slices.iter().map(|slice| slice.len() as u64).sum::<u64>();
    if end == at {
        return Ok(());
    }
    file.write_at(slices, at)?;
    let complete = at - at % WRITEBACK_BYTES..end - end % WRITEBACK_BYTES;
    if !complete.is_empty() {
        file.start_writeback(complete);
    }
    Ok(())
}

/// Whether the disk of `dir` is known to have fewer than `bytes` free.
pub(crate) fn lacks_space(disk: &dyn Disk, dir: &Path, bytes: u64) -> bool {
    disk.free_bytes(dir).is_some_and(|free| free < bytes)
}

/// Whether `error` means a full disk or an exceeded quota.
pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// Whether `error` is transient: no space, file descriptors, locks or memory, or an interrupted call. The operation can
/// be retried, but the data of a failed sync may still be lost.
pub(crate) fn is_transient(error: &io::Error) -> bool {
    use rustix::io::Errno;
    let transient = [
        Errno::MFILE,
        Errno::NFILE,
        Errno::NOLCK,
        Errno::NOMEM,
        Errno::INTR,
        Errno::AGAIN,
    ];
    is_full(error)
        || transient
            .iter()
            .any(|e| error.raw_os_error() == Some(e.raw_os_error()))
}

/// Repeats `read` for as long as its error [is transient](is_transient), and reports the first one to `on_wait`. For segments
/// that are opened on demand: their readers cannot fail, so giving up would count intact messages as damaged.
pub(crate) fn read_patiently<T>(
    disk: &dyn Disk,
    read: impl Fn() -> io::Result<T>,
    on_wait: impl FnOnce(io::Error),
) -> io::Result<T> {
    let mut on_wait = Some(on_wait);
    loop {
        match read() {
            Err(error) if is_transient(&error) => {
                if let Some(on_wait) = on_wait.take() {
                    on_wait(error);
                }
                disk.await_resources();
            }
            result => return result,
        }
    }
}

/// Returns the offset of the first byte in `buffer` that is aligned for [`DiskFile::write_direct`]. It may lie beyond
/// the end of a short buffer.
pub(crate) fn aligned_start(buffer: &[u8]) -> usize {
    buffer.as_ptr().align_offset(DIRECT_BYTES).min(DIRECT_BYTES)
}

/// Returns the number of bytes from `at` to the next page boundary; 0 if `at` is on one.
pub(crate) fn page_remainder(at: u64) -> usize {
    let missing = at.next_multiple_of(DIRECT_BYTES as u64) - at;
    usize::try_from(missing).unwrap_or(0)
}

/// Replaces a small file atomically, so that a crash leaves either the old or the new content: writes a temporary file,
/// syncs it, renames it, and syncs the folder.
///
/// # Errors
/// On an I/O error.
pub fn replace_file(disk: &dyn Disk, path: &Path, content: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("tmp");
    match disk.remove(&temporary) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let file = disk.open(&temporary)?;
    file.write_at(&mut [IoSlice::new(content)], 0)?;
    if !crate::seeded::has("files-unsynced") {
        file.sync_data()?;
    }
    disk.rename(&temporary, path)?;
    disk.sync_dir(path.parent().unwrap_or(path))
}

/// Creates a folder and its missing parents durably.
///
/// # Errors
/// On an I/O error.
pub fn make_dir(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    let missing: Vec<&Path> = path
        .ancestors()
        .take_while(|p| p.file_name().is_some() && !exists(disk, p))
        .collect();
    disk.create_dir_all(path)?;
    for path in missing.into_iter().rev() {
        disk.sync_dir(parent(path))?;
    }
    Ok(())
}

/// Whether a file or folder exists at `path`.
pub(crate) fn exists(disk: &dyn Disk, path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    disk.list(parent(path))
        .is_ok_and(|names| names.iter().any(|n| *n == name))
}

/// Returns the folder that contains `path`.
fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if parent.as_os_str().is_empty() => Path::new("."),
        Some(parent) => parent,
        None => path,
    }
}

/// Reads a whole file.
///
/// # Errors
/// On an I/O error.
pub fn read_file(disk: &dyn Disk, path: &Path) -> io::Result<Vec<u8>> {
    read_open(disk.open_existing(path)?.as_ref())
}

/// Reads a whole open file.
///
/// # Errors
/// On an I/O error.
pub fn read_open(file: &dyn DiskFile) -> io::Result<Vec<u8>> {
    let len = usize::try_from(file.len()?).map_err(|_| io::Error::from(io::ErrorKind::FileTooLarge))?;
    let mut content = vec![0; len];
    let read = file.read_at(&mut content, 0)?;
    content.truncate(read);
    Ok(content)
}

/// Reads `len` bytes at offset `at`. Returns `None` unless all of them can be read.
pub(crate) fn read_exact(file: &dyn DiskFile, at: u64, len: u64) -> Option<Vec<u8>> {
    let mut content = vec![0; usize::try_from(len).ok()?];
    let read = file.read_at(&mut content, at).ok()?;
    (read == content.len()).then_some(content)
}
