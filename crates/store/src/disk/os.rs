//! [`Disk`] on the operating system's file system.

use std::fs::{self, File};
use std::io::{self, IoSlice};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use natterjack_files::private;
use parking_lot::Mutex;

use super::stored::named;
use super::{Disk, DiskFile, platform};
use crate::segment::map;

/// Size of each write of zeros where the file system cannot preallocate.
const ZERO_BYTES: usize = 64 * 1024;
/// Maximum number of slices per `pwritev`.
const IOV_MAX: usize = 512;

/// The real disk.
#[derive(Debug, Clone, Copy, Default)]
pub struct OsDisk;

/// Adds `path` to an error that its permissions or its type cause. Other errors keep their numbers, which callers test.
fn name_if_misplaced(path: &Path, error: io::Error) -> io::Error {
    use io::ErrorKind::{AlreadyExists, IsADirectory, NotADirectory, PermissionDenied};
    match error.kind() {
        PermissionDenied | NotADirectory | IsADirectory | AlreadyExists => named(path, &error),
        _ => error,
    }
}

impl Disk for OsDisk {
    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        private::create_dir_all(path).map_err(|error| name_if_misplaced(path, error))
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        match fs::read_dir(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) => Err(name_if_misplaced(path, error)),
            Ok(entries) => entries
                .map(|e| Ok(e?.file_name().to_string_lossy().into_owned()))
                .collect(),
        }
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let file = private::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(path)?;
        Ok(Arc::new(OsFile::new(file)))
    }

    fn open_existing(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(OsFile::new(
            private::options().read(true).write(true).open(path)?,
        )))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::hard_link(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path).map_err(|error| name_if_misplaced(path, error))
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir_all(path)
    }

    fn free_bytes(&self, folder: &Path) -> Option<u64> {
        let stats = rustix::fs::statvfs(folder).ok()?;
        // ramfs and some FUSE file systems report no size.
        (stats.f_blocks > 0).then(|| stats.f_bavail.saturating_mul(stats.f_frsize))
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        platform().sync_folder(&File::open(path)?)
    }
}

/// Number of live mappings of all stores in this process.
static MAPPED: AtomicUsize = AtomicUsize::new(0);

/// Whether so many files are mapped that no more should be mapped permanently. The rest of the system's limit is left
/// for the allocator, threads and short-lived mappings.
pub(crate) fn is_near_map_limit() -> bool {
    static LIMIT: OnceLock<usize> = OnceLock::new();
    let limit = LIMIT.get_or_init(|| platform().mappings_max() / 4 * 3);
    MAPPED.load(Ordering::Relaxed) >= *limit
}

/// A mapping that counts towards [`MAPPED`] until it is dropped.
struct CountedMapping(Bytes);

impl CountedMapping {
    fn new(mapping: Bytes) -> Self {
        MAPPED.fetch_add(1, Ordering::Relaxed);
        Self(mapping)
    }
}

impl AsRef<[u8]> for CountedMapping {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for CountedMapping {
    fn drop(&mut self) {
        MAPPED.fetch_sub(1, Ordering::Relaxed);
    }
}

#[derive(Debug)]
struct OsFile {
    file: File,
    /// Held while the file is in direct mode, which applies to all threads.
    direct: Mutex<()>,
}

impl OsFile {
    const fn new(file: File) -> Self {
        Self {
            file,
            direct: Mutex::new(()),
        }
    }

    /// Runs an unaligned read or write. Direct mode rejects it, so it is retried once another thread's direct write is
    /// done.
    fn unaligned<T>(&self, mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        match call() {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                let _plain = self.direct.lock();
                call()
            }
            done => done,
        }
    }

    fn write_once(&self, slices: &[IoSlice<'_>], offset: u64) -> io::Result<usize> {
        loop {
            match rustix::io::pwritev(&self.file, &slices[..slices.len().min(IOV_MAX)], offset) {
                Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error.into()),
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(n) => return Ok(n),
            }
        }
    }
}

/// Calls `write` until all of `slices` are written at `offset`.
fn write_all(
    mut slices: &mut [IoSlice<'_>],
    mut offset: u64,
    write: impl Fn(&[IoSlice<'_>], u64) -> io::Result<usize>,
) -> io::Result<()> {
    IoSlice::advance_slices(&mut slices, 0);
    while !slices.is_empty() {
        let n = write(slices, offset)?;
        offset += n as u64;
        IoSlice::advance_slices(&mut slices, n);
    }
    Ok(())
}

impl DiskFile for OsFile {
    fn modified_ns(&self) -> Option<i64> {
        let modified = self.file.metadata().ok()?.modified().ok()?;
        modified
            .duration_since(UNIX_EPOCH)
            .ok()?
            .as_nanos()
            .try_into()
            .ok()
    }

    fn set_modified_ns(&self, at_ns: i64) {
        let _best_effort = self
            .file
            .set_modified(UNIX_EPOCH + Duration::from_nanos(at_ns.try_into().unwrap_or(0)));
    }

    fn prefers_zero_copy(&self) -> bool {
        super::direct::is_zero_copy_faster()
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut read = 0;
        while read < buffer.len() {
            match self.unaligned(|| self.file.read_at(&mut buffer[read..], offset + read as u64)) {
                Ok(0) => break,
                Ok(n) => read += n,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(read)
    }

    fn write_at(&self, slices: &mut [IoSlice<'_>], offset: u64) -> io::Result<()> {
        write_all(slices, offset, |rest, at| {
            self.unaligned(|| self.write_once(rest, at))
        })
    }

    fn write_direct(&self, slices: &mut [IoSlice<'_>], offset: u64) -> io::Result<bool> {
        let _direct = self.direct.lock();
        if !platform().set_direct(&self.file, true) {
            return Ok(false);
        }
        let written = write_all(slices, offset, |rest, at| self.write_once(rest, at));
        platform().set_direct(&self.file, false);
        match written {
            // Some file systems accept the flag and then reject the write with this error.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(false),
            other => other.map(|()| true),
        }
    }

    fn start_writeback(&self, range: Range<u64>) {
        platform().start_writeback(&self.file, range);
    }

    fn sync_data(&self) -> io::Result<()> {
        platform().sync_data(&self.file)
    }

    fn reserve(&self, len: u64) -> io::Result<()> {
        let now = self.len()?;
        if now >= len || platform().allocate(&self.file, now..len)? {
            return Ok(());
        }
        let zeros = vec![0; ZERO_BYTES];
        let mut at = now;
        while at < len {
            let n = usize::try_from(len - at).map_or(ZERO_BYTES, |n| n.min(ZERO_BYTES));
            self.write_at(&mut [IoSlice::new(&zeros[..n])], at)?;
            at += n as u64;
        }
        Ok(())
    }

    fn shrink(&self, len: u64) -> io::Result<()> {
        if self.len()? > len {
            self.file.set_len(len)?;
        }
        Ok(())
    }

    fn map(&self, len: usize) -> io::Result<Bytes> {
        Ok(Bytes::from_owner(CountedMapping::new(map::map(&self.file, len)?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{DIRECT_BYTES, read_open};

    #[test]
    #[cfg(target_os = "linux")]
    fn a_file_system_without_a_size_is_not_full() {
        assert_eq!(OsDisk.free_bytes(Path::new("/proc")), None);
        assert!(OsDisk.free_bytes(&std::env::temp_dir()).is_some());
    }

    #[test]
    fn reads_beside_direct_writes_succeed() {
        let folder = tempfile::tempdir().unwrap();
        let file = OsDisk.open(&folder.path().join("file")).unwrap();
        file.write_at(&mut [IoSlice::new(b"before")], 0).unwrap();
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| file.fill(16 << 20).unwrap());
            while !writer.is_finished() {
                let mut read = [0; 5];
                assert_eq!(file.read_at(&mut read, 1).unwrap(), 5);
                assert_eq!(&read, b"efore");
            }
        });
    }

    #[test]
    fn fill_appends_zeros() {
        let folder = tempfile::tempdir().unwrap();
        let file = OsDisk.open(&folder.path().join("file")).unwrap();
        let mut expected = b"before".to_vec();
        file.write_at(&mut [IoSlice::new(&expected)], 0).unwrap();
        // Within a page, to a page boundary, over many pages, and to less than the current length.
        for len in [100, DIRECT_BYTES, 1_000_000, 1024 * 1024, 3] {
            file.fill(len as u64).unwrap();
            expected.resize(len.max(expected.len()), 0);
            assert_eq!(read_open(file.as_ref()).unwrap(), expected);
        }
    }
}
