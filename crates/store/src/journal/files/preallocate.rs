//! Preallocates the journal's next file on a separate thread: reserves its space, usually fills it with zeros, and
//! makes its name durable. Rolling over to it then costs only the header, which is not written here.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

use super::CreateError;
use super::contents::FileContents;
use crate::disk::{Disk, DiskFile, fill_paced};

/// Tells the preallocation thread to stop zero-filling.
#[derive(Debug)]
struct Cancel;

/// The file to preallocate.
#[derive(Debug)]
pub(crate) struct FileSpec {
    pub(super) id: u64,
    pub(super) path: PathBuf,
    pub(super) bytes: u64,
    /// Whether recent rounds were large. Zero-filling the file would then cost more than it saves in syncs.
    pub(super) large: bool,
    /// Pause after each write of zeros.
    pub(super) pause: Duration,
}

impl FileSpec {
    /// Extends `file` to its full size. Zero-filling is throttled until the sender of `control` is dropped.
    fn allocate(&self, file: &dyn DiskFile, control: &Receiver<Cancel>) -> io::Result<()> {
        if self.large {
            return file.reserve(self.bytes);
        }
        fill_paced(file, self.bytes, || match control.recv_timeout(self.pause) {
            Ok(Cancel) => Err(io::ErrorKind::Interrupted.into()),
            Err(_) => Ok(()),
        })
    }
}

/// A freed file to recycle.
#[derive(Debug)]
pub(crate) struct Spare {
    pub(super) path: PathBuf,
    pub(super) id: u64,
    /// Summary of its old entries.
    pub(super) contents: FileContents,
}

/// Origin of a preallocated file.
#[derive(Debug)]
pub(crate) enum Source {
    /// A recycled file.
    Spare(Spare),
    /// A new file.
    Fresh,
}

/// A preallocated file under its final name.
#[derive(Debug)]
pub(crate) struct Ready {
    pub(super) id: u64,
    pub(super) file: Arc<dyn DiskFile>,
    /// Entries left over from before it was recycled.
    pub(super) contents: FileContents,
    /// Whether the file is new and has its full size, so that it can be linkable.
    pub(super) is_fresh: bool,
}

/// Result of a preallocation.
#[derive(Debug)]
pub(crate) enum Prepared {
    Ready(Ready),
    /// The error, and the recycled file if it is still usable.
    Failed(CreateError, Option<(u64, FileContents)>),
}

/// Runs the preallocation of the next file.
#[derive(Debug, Default)]
pub(crate) struct Preallocator {
    /// The preallocation thread, and a sender that is dropped to stop throttling its writes.
    thread: Option<(JoinHandle<Prepared>, SyncSender<Cancel>)>,
    /// The result of a thread that has been joined.
    result: Option<Prepared>,
    /// Id of the last file attempted. Each file gets one attempt, or a full disk would cause one per entry.
    tried: Option<u64>,
}

impl Preallocator {
    /// Whether the preallocation of file `id` was already started.
    pub(super) fn was_requested(&self, id: u64) -> bool {
        self.tried == Some(id)
    }

    /// Starts preallocating a file.
    pub(super) fn begin(&mut self, disk: &Arc<dyn Disk>, dir: &Path, spec: FileSpec, source: Source) {
        self.tried = Some(spec.id);
        let (disk, dir) = (Arc::clone(disk), dir.to_owned());
        let (sender, control) = sync_channel(1);
        let make = move || match source {
            Source::Spare(spare) => recycle(disk.as_ref(), &dir, &spec, &control, spare),
            Source::Fresh => match create_fresh(disk.as_ref(), &dir, &spec, &control) {
                Ok(ready) => Prepared::Ready(ready),
                Err(error) => Prepared::Failed(error, None),
            },
        };
        // If the thread cannot start, the file is created when needed.
        let thread = std::thread::Builder::new().name("journal-next".into());
        self.thread = thread.spawn(make).ok().map(|thread| (thread, sender));
    }

    /// Whether [`Self::finish`] would return a file at once.
    pub(super) fn is_ready(&mut self) -> bool {
        if self
            .thread
            .as_ref()
            .is_some_and(|(thread, _)| thread.is_finished())
        {
            self.result = self.finish();
        }
        matches!(self.result, Some(Prepared::Ready(_)))
    }

    /// Ends zero-filling early. [`Self::finish`] may still return a file.
    pub(super) fn cancel(&self) {
        if let Some((_, sender)) = &self.thread {
            let _already_ended = sender.try_send(Cancel);
        }
    }

    /// Waits for the file.
    pub(super) fn finish(&mut self) -> Option<Prepared> {
        let Some((thread, sender)) = self.thread.take() else {
            return self.result.take();
        };
        drop(sender);
        let prepared = thread.join();
        // After a panic, which is logged, the file is created when needed.
        prepared.ok()
    }
}

impl Drop for Preallocator {
    fn drop(&mut self) {
        // No thread may touch the disk after the journal has ended.
        let _unused = self.finish();
    }
}

fn recycle(
    disk: &dyn Disk,
    dir: &Path,
    spec: &FileSpec,
    control: &Receiver<Cancel>,
    spare: Spare,
) -> Prepared {
    let Spare { path, id, contents } = spare;
    if let Err(error) = disk.rename(&path, &spec.path) {
        return Prepared::Failed(CreateError::Write(error), Some((id, contents)));
    }
    let id = spec.id;
    // The new header must not appear under the old name.
    if let Err(error) = disk.sync_dir(dir) {
        return Prepared::Failed(CreateError::Sync(error), Some((id, contents)));
    }
    let file = match disk.open_existing(&spec.path) {
        Ok(file) => file,
        Err(error) => return Prepared::Failed(CreateError::Write(error), Some((id, contents))),
    };
    if file.len().is_ok_and(|len| len < spec.bytes) {
        // A shorter file is used as it is if the disk is full.
        let _best_effort = spec.allocate(file.as_ref(), control);
        if let Err(error) = file.sync_data() {
            // As in `create_fresh`. A file that stays must remain known, since secure erases have to find it.
            let kept = disk.remove(&spec.path).is_err().then_some((id, contents));
            return Prepared::Failed(CreateError::Sync(error), kept);
        }
    }
    Prepared::Ready(Ready {
        id,
        file,
        contents,
        is_fresh: false,
    })
}

fn create_fresh(
    disk: &dyn Disk,
    dir: &Path,
    spec: &FileSpec,
    control: &Receiver<Cancel>,
) -> Result<Ready, CreateError> {
    let file = disk.open(&spec.path).map_err(CreateError::Write)?;
    let allocated = spec.allocate(file.as_ref(), control).map_err(CreateError::Write);
    if let Err(error) = allocated.and_then(|()| file.sync_data().map_err(CreateError::Sync)) {
        // A full disk needs the space. After a failed sync the file may be shorter on disk than it seems, which recovery
        // would report as a loss. If removal fails, recovery removes an unused file.
        let _ignored = disk.remove(&spec.path);
        return Err(error);
    }
    disk.sync_dir(dir).map_err(CreateError::Sync)?;
    Ok(Ready {
        id: spec.id,
        file,
        contents: FileContents::default(),
        is_fresh: true,
    })
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;
    use crate::disk::sim::{Faults, SimDisk};
    use crate::disk::{FILL_BYTES, OsDisk};

    #[test]
    fn a_recycled_file_is_removed_if_its_new_length_cannot_be_synced() {
        let (disk, dir) = (SimDisk::default(), Path::new("/s"));
        let spare = Spare {
            path: dir.join("old"),
            id: 1,
            contents: FileContents::default(),
        };
        let spec = FileSpec {
            id: 2,
            path: dir.join("next"),
            bytes: 8192,
            large: true,
            pause: Duration::ZERO,
        };
        disk.create_dir_all(dir).unwrap();
        disk.open(&spare.path).unwrap();
        // Skip the rename, which is two operations, and the folder's sync.
        disk.set_faults(Faults {
            fail_sync_from: Some(disk.operations() + 3),
            ..Faults::default()
        });
        let prepared = recycle(&disk, dir, &spec, &sync_channel(0).1, spare);
        assert!(matches!(prepared, Prepared::Failed(CreateError::Sync(_), None)));
        assert_eq!(disk.files(), []);
    }

    fn begin_slowly(disk: impl Disk + 'static, dir: &Path) -> Preallocator {
        let mut preallocator = Preallocator::default();
        let spec = FileSpec {
            id: 2,
            path: dir.join("next"),
            bytes: 3 * FILL_BYTES as u64 + 100,
            large: false,
            pause: Duration::from_secs(150),
        };
        disk.create_dir_all(dir).unwrap();
        preallocator.begin(&(Arc::new(disk) as _), dir, spec, Source::Fresh);
        preallocator
    }

    #[test]
    fn a_cancelled_file_is_removed_and_never_ready() {
        let (disk, since) = (SimDisk::default(), Instant::now());
        let mut preallocator = begin_slowly(disk.clone(), Path::new("/s"));
        preallocator.cancel();
        while preallocator.thread.is_some() {
            assert!(!preallocator.is_ready() && since.elapsed() < Duration::from_secs(60));
            std::thread::yield_now();
        }
        assert!(matches!(preallocator.finish(), Some(Prepared::Failed(..))));
        assert_eq!(disk.files(), []);
    }

    #[test]
    fn waiting_for_the_file_ends_the_pauses() {
        let folder = tempfile::tempdir().unwrap();
        let (began, mut preallocator) = (Instant::now(), begin_slowly(OsDisk, folder.path()));
        let Some(Prepared::Ready(ready)) = preallocator.finish() else {
            panic!("the file was not preallocated");
        };
        assert_eq!(ready.file.len().unwrap(), 3 * FILL_BYTES as u64 + 100);
        assert!(began.elapsed() < Duration::from_secs(150), "it paused");
    }
}
