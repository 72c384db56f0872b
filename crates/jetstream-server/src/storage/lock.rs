//! Keeps a second process out of a store.

use std::fs::{File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use natterjack_files::private;

use super::DirectoryError;

pub(super) const LOCK_FILE: &str = "LOCK";

/// Holds the locks on a storage directory and on its file `LOCK`. nats-server deletes that file when it is started there,
/// but NFS cannot lock a directory, and earlier versions look only at the file.
#[derive(Debug)]
pub struct StoreLock {
    file: Option<File>,
    _folder: Option<File>,
}

fn is_taken(file: Option<&File>) -> bool {
    file.is_some_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)))
}

impl StoreLock {
    /// Locks the store in `folder` without writing to it. Returns `None` if another process has it.
    #[must_use]
    pub fn existing(folder: &Path) -> Option<Self> {
        Self::with_folder(File::open(folder.join(LOCK_FILE)).ok(), folder)
    }

    /// Locks the store in `folder` for a server.
    pub(super) fn create(folder: &Path) -> Result<Self, DirectoryError> {
        let path = folder.join(LOCK_FILE);
        let file = private::options()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&path)
            .map_err(|error| match error.kind() {
                ErrorKind::PermissionDenied if path.exists() => DirectoryError::Io { path, error },
                ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => DirectoryError::NotWritable,
                _ => DirectoryError::Io { path, error },
            })?;
        if let Err(TryLockError::Error(error)) = file.try_lock() {
            let name = folder.display();
            tracing::warn!(
                "Storage directory {name} is on a file system without locks ({error}): make sure that no other server uses it"
            );
        }
        Self::with_folder(Some(file), folder).ok_or_else(|| DirectoryError::InUse(folder.to_owned()))
    }

    fn with_folder(file: Option<File>, folder: &Path) -> Option<Self> {
        let folder = File::open(folder).ok();
        let is_free = !is_taken(file.as_ref()) && !is_taken(folder.as_ref());
        is_free.then_some(Self {
            file,
            _folder: folder,
        })
    }

    /// Replaces the content of the file.
    pub(super) fn write(&self, text: &str) -> io::Result<()> {
        let file = self.file.as_ref().ok_or(ErrorKind::NotFound)?;
        file.set_len(0)?;
        file.write_all_at(text.as_bytes(), 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lock_outlasts_its_file() {
        let store = tempfile::tempdir().unwrap();
        let folder = store.path();
        let _server = StoreLock::create(folder).unwrap();
        std::fs::remove_file(folder.join(LOCK_FILE)).unwrap();
        assert!(StoreLock::existing(folder).is_none());
        assert!(matches!(StoreLock::create(folder), Err(DirectoryError::InUse(_))));
    }

    #[test]
    fn an_earlier_version_keeps_the_store() {
        let store = tempfile::tempdir().unwrap();
        let earlier = private::create_new(store.path().join(LOCK_FILE)).unwrap();
        earlier.lock().unwrap();
        assert!(StoreLock::existing(store.path()).is_none());
        assert!(StoreLock::create(store.path()).is_err());
    }
}
