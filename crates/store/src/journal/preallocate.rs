//! Preallocates the journal's next file on a separate thread: reserves its space, usually fills it with zeros, and
//! makes its name durable. Rolling over to it then costs only the header, which is not written here.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;

use super::files::CreateError;
use super::held::Contents;
use crate::disk::{Disk, DiskFile};

/// The file to preallocate.
#[derive(Debug)]
pub(super) struct Wanted {
    pub(super) id: u64,
    pub(super) path: PathBuf,
    pub(super) bytes: u64,
    /// Whether recent rounds were large. Zero-filling the file would then cost more than it saves in syncs.
    pub(super) large: bool,
}

impl Wanted {
    fn set_aside(&self, file: &dyn DiskFile) -> io::Result<()> {
        if self.large {
            file.reserve(self.bytes)
        } else {
            file.fill(self.bytes)
        }
    }
}

/// A freed file to recycle.
#[derive(Debug)]
pub(super) struct Spare {
    pub(super) path: PathBuf,
    pub(super) id: u64,
    /// Summary of its old entries.
    pub(super) contents: Contents,
}

/// Origin of a preallocated file.
#[derive(Debug)]
pub(super) enum Source {
    /// A recycled file.
    Spare(Spare),
    /// A new file.
    Fresh,
}

/// A preallocated file under its final name.
#[derive(Debug)]
pub(super) struct Ready {
    pub(super) id: u64,
    pub(super) file: Arc<dyn DiskFile>,
    /// Entries left over from before it was recycled.
    pub(super) contents: Contents,
}

/// Result of a preallocation.
#[derive(Debug)]
pub(super) enum Made {
    Ready(Ready),
    /// The error, and the recycled file if it is still usable.
    Failed(CreateError, Option<(u64, Contents)>),
}

/// Runs the preallocation of the next file.
#[derive(Debug, Default)]
pub(super) struct Ahead {
    thread: Option<JoinHandle<Made>>,
    /// Id of the last file attempted. Each file gets one attempt, or a full disk would cause one per entry.
    tried: Option<u64>,
}

impl Ahead {
    /// Whether the preallocation of file `id` was already started.
    pub(super) fn has(&self, id: u64) -> bool {
        self.tried == Some(id)
    }

    /// Starts preallocating a file.
    pub(super) fn begin(&mut self, disk: &Arc<dyn Disk>, dir: &Path, wanted: Wanted, source: Source) {
        self.tried = Some(wanted.id);
        let (disk, dir) = (Arc::clone(disk), dir.to_owned());
        let make = move || match source {
            Source::Spare(spare) => rename(disk.as_ref(), &dir, &wanted, spare),
            Source::Fresh => match fresh(disk.as_ref(), &dir, &wanted) {
                Ok(ready) => Made::Ready(ready),
                Err(error) => Made::Failed(error, None),
            },
        };
        // If the thread cannot start, the file is created when needed.
        let thread = std::thread::Builder::new().name("journal-next".into());
        self.thread = thread.spawn(make).ok();
    }

    /// Waits for the file.
    pub(super) fn finish(&mut self) -> Option<Made> {
        let made = self.thread.take()?.join();
        // After a panic, which is logged, the file is created when needed.
        made.ok()
    }
}

impl Drop for Ahead {
    fn drop(&mut self) {
        // No thread may touch the disk after the journal has ended.
        let _unused = self.finish();
    }
}

fn rename(disk: &dyn Disk, dir: &Path, wanted: &Wanted, spare: Spare) -> Made {
    let Spare { path, id, contents } = spare;
    if let Err(error) = disk.rename(&path, &wanted.path) {
        return Made::Failed(CreateError::Write(error), Some((id, contents)));
    }
    let id = wanted.id;
    // The new header must not appear under the old name.
    if let Err(error) = disk.sync_dir(dir) {
        return Made::Failed(CreateError::Sync(error), Some((id, contents)));
    }
    let file = match disk.open_existing(&wanted.path) {
        Ok(file) => file,
        Err(error) => return Made::Failed(CreateError::Write(error), Some((id, contents))),
    };
    // A shorter file is used as it is if the disk is full.
    if file.len().is_ok_and(|len| len < wanted.bytes)
        && wanted.set_aside(file.as_ref()).is_ok()
        && let Err(error) = file.sync_data()
    {
        return Made::Failed(CreateError::Sync(error), Some((id, contents)));
    }
    Made::Ready(Ready { id, file, contents })
}

fn fresh(disk: &dyn Disk, dir: &Path, wanted: &Wanted) -> Result<Ready, CreateError> {
    let file = disk.open(&wanted.path).map_err(CreateError::Write)?;
    if let Err(error) = wanted.set_aside(file.as_ref()) {
        // The space is needed elsewhere. If removal fails, recovery removes the unused file.
        let _left = disk.remove(&wanted.path);
        return Err(CreateError::Write(error));
    }
    file.sync_data().map_err(CreateError::Sync)?;
    disk.sync_dir(dir).map_err(CreateError::Sync)?;
    Ok(Ready {
        id: wanted.id,
        file,
        contents: Contents::default(),
    })
}
