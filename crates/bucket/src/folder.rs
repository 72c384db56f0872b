//! A folder as a bucket.
//!
//! An object is written and synced in `~tmp`, and then renamed. The check of its condition and the rename happen under
//! the lock of the file `~lock`, which all processes share. Writers also lock their temporary files, so an unlocked one is
//! left from a crash. No key has a `~`.
//!
//! A root that is missing or empty is taken for a disk that is not mounted.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom, Write as _};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use natterjack_files::private;
use natterjack_store::disk::{close_tree, is_open_to_all};
use natterjack_tier::{BucketError, Condition, Listing, Version};

use crate::http::OBJECT_BYTES_MAX;
use crate::worker::Pool;

const LOCK: &str = "~lock";
const TEMPORARY: &str = "~tmp";
const THREADS: usize = 4;
/// Timeout of a file operation, long enough for a disk to spin up. Each megabyte adds a second.
const TIMEOUT: Duration = Duration::from_secs(15);
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct Folder {
    root: Arc<Path>,
    pool: Pool,
}

impl Folder {
    pub(crate) fn new(root: &Path) -> Self {
        Self {
            root: root.into(),
            pool: Pool::new(THREADS),
        }
    }

    async fn run<T: Send + 'static>(
        &self,
        bytes: u64,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, BucketError> {
        let (root, timeout) = (Arc::clone(&self.root), TIMEOUT + Duration::from_secs(bytes >> 20));
        let result = match tokio::time::timeout(timeout, self.pool.run(move || work(&root))).await {
            Ok(result) => result?,
            Err(_) => Err(io::Error::other("the disk does not answer")),
        };
        result.map_err(|error| {
            let text = format!("{}: {error}", self.root.display());
            match error.kind() {
                ErrorKind::PermissionDenied
                | ErrorKind::ReadOnlyFilesystem
                | ErrorKind::NotADirectory
                | ErrorKind::AlreadyExists
                | ErrorKind::Unsupported => BucketError::Refused(text),
                _ => BucketError::Unavailable(text),
            }
        })
    }

    /// Creates the root, or checks that it exists.
    pub(crate) async fn open(&self, creates: bool) -> Result<(), BucketError> {
        let open = move |root: &Path| {
            if creates {
                let missing = root.ancestors().take_while(|folder| !folder.exists()).count();
                private::create_dir_all(root)?;
                open_lock(root)?;
                root.ancestors().take(missing + 1).try_for_each(sync_folder)?;
            }
            is_mounted(root)
        };
        if self.run(0, open).await? {
            return Ok(());
        }
        let root = self.root.display();
        Err(BucketError::Refused(format!(
            "the folder {root} is missing or empty, as if its disk were not mounted. To use it as it is, put any file into it"
        )))
    }

    /// Removes other users' access to the objects, which an earlier version may have granted.
    pub(crate) async fn close_to_others(&self) {
        // An unreachable folder is reported by its next request.
        let _unreachable = self.run(0, close_to_others).await;
    }

    pub(crate) async fn get(
        &self,
        key: &str,
        range: Option<Range<u64>>,
    ) -> Result<(Bytes, Version), BucketError> {
        let (path, bytes) = (self.root.join(key), range.as_ref().map_or(16 << 20, len));
        let get = move |root: &Path| {
            let Some(content) = if_exists(read(&path, range.clone()))? else {
                return check_mounted(root).map(|()| None);
            };
            let version = range.map_or_else(|| crate::digest(&content), |_| String::new());
            Ok(Some((content.into(), Version(version))))
        };
        self.run(bytes, get).await?.ok_or(BucketError::NotFound)
    }

    pub(crate) async fn put(
        &self,
        key: &str,
        content: Bytes,
        condition: Condition,
    ) -> Result<Version, BucketError> {
        let (path, bytes) = (self.root.join(key), content.len() as u64);
        let put = move |root: &Path| {
            let (mut file, temporary) = create_temporary(root)?;
            let written = file.write_all(&content).and_then(|()| file.sync_all());
            let is_renamed = written.and_then(|()| rename_if(root, &temporary, &path, &condition));
            if !matches!(is_renamed, Ok(true)) {
                drop(fs::remove_file(&temporary));
            }
            Ok(is_renamed?.then(|| Version(crate::digest(&content))))
        };
        self.run(bytes, put).await?.ok_or(BucketError::Conflict)
    }

    pub(crate) async fn delete(&self, key: &str) -> Result<(), BucketError> {
        let path = self.root.join(key);
        let delete = move |root: &Path| {
            let _lock = lock(root)?;
            if_exists(fs::remove_file(&path))?;
            // As in S3, a folder exists only while it has objects.
            let mut folders = path.ancestors().skip(1);
            let kept = folders.find(|folder| *folder == root || if_exists(fs::remove_dir(folder)).is_err());
            sync_folder(kept.unwrap_or(root))
        };
        self.run(0, delete).await
    }

    pub(crate) async fn list(&self, folder: &str) -> Result<Listing, BucketError> {
        let path = self.root.join(folder);
        let list = move |root: &Path| {
            let mut listing = Listing::default();
            for entry in if_exists(fs::read_dir(&path))?.into_iter().flatten() {
                let entry = entry?;
                let names = if entry.path().is_dir() {
                    &mut listing.folders
                } else {
                    &mut listing.objects
                };
                names.extend(entry.file_name().into_string());
            }
            check_mounted(root).map(|()| listing)
        };
        self.run(0, list).await
    }
}

const fn len(range: &Range<u64>) -> u64 {
    range.end.saturating_sub(range.start)
}

fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

fn is_mounted(root: &Path) -> io::Result<bool> {
    let mut entries = if_exists(fs::read_dir(root))?.into_iter().flatten();
    Ok(entries.next().transpose()?.is_some())
}

fn check_mounted(root: &Path) -> io::Result<()> {
    if is_mounted(root)? {
        return Ok(());
    }
    Err(io::Error::other(
        "the folder is missing or empty; is its disk mounted?",
    ))
}

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}

/// Whether an entry of the root belongs to the tier: its lock, its temporary folder, or an account's folder, which contains
/// `<stream>/<id>`.
fn is_own(path: &Path) -> bool {
    let is_id = |folder: PathBuf| {
        let name = folder.file_name().unwrap_or_default().as_encoded_bytes();
        name.len() == 16 && name.iter().all(u8::is_ascii_hexdigit) && folder.is_dir()
    };
    path.ends_with(LOCK)
        || path.ends_with(TEMPORARY)
        || entries(path).any(|stream| entries(&stream).any(is_id))
}

/// Restricts the tier's entries to their owner. The root keeps its mode if it is a symbolic link or contains other entries.
fn close_to_others(root: &Path) -> io::Result<()> {
    let (own, others): (Vec<_>, Vec<_>) = entries(root).partition(|path| is_own(path));
    if !own.is_empty() && others.is_empty() && !root.is_symlink() {
        let _best_effort = private::restrict(root);
    }
    let failures: Vec<_> = own.iter().filter_map(|path| close_tree(path).err()).collect();
    if let Some(error) = failures.first().filter(|_| is_open_to_all(root)) {
        tracing::warn!(
            "The tier in {} is open to other users and cannot be closed ({error}): restrict it, or the volume that holds it",
            root.display()
        );
    }
    Ok(())
}

fn sync_folder(folder: &Path) -> io::Result<()> {
    File::open(folder)?.sync_all()
}

/// Reads a file, or the part of `range` that it has.
pub(crate) fn read(path: &Path, range: Option<Range<u64>>) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    let (size, range) = (file.metadata()?.len(), range.unwrap_or(0..u64::MAX));
    let bytes = len(&(range.start..range.end.min(size)));
    let capacity = usize::try_from(bytes)
        .ok()
        .filter(|bytes| *bytes <= OBJECT_BYTES_MAX);
    let mut content = Vec::with_capacity(capacity.ok_or(ErrorKind::FileTooLarge)?);
    file.seek(SeekFrom::Start(range.start))?;
    file.take(bytes).read_to_end(&mut content)?;
    Ok(content)
}

fn open_lock(root: &Path) -> io::Result<File> {
    private::options().append(true).create(true).open(root.join(LOCK))
}

/// Takes the root's lock, until the file is dropped.
fn lock(root: &Path) -> io::Result<File> {
    check_mounted(root)?;
    let (file, deadline) = (open_lock(root)?, Instant::now() + LOCK_TIMEOUT);
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::Error(error)) => return Err(error),
            Err(TryLockError::WouldBlock) if Instant::now() < deadline => {
                std::thread::sleep(Duration::from_millis(1));
            }
            Err(TryLockError::WouldBlock) => return Err(io::Error::other("another writer keeps its lock")),
        }
    }
}

/// Creates the missing folders from `root` down to `folder`, but never the root.
fn create_folders(root: &Path, folder: &Path) -> io::Result<()> {
    let Some(parent) = folder.parent().filter(|_| folder != root && !folder.is_dir()) else {
        return Ok(());
    };
    create_folders(root, parent)?;
    private::create_dir(folder)
}

/// Removes the leftovers of crashed writers, and creates a locked temporary file.
fn create_temporary(root: &Path) -> io::Result<(File, PathBuf)> {
    let (_lock, folder) = (lock(root)?, root.join(TEMPORARY));
    create_folders(root, &folder)?;
    for path in fs::read_dir(&folder)?.flatten().map(|entry| entry.path()) {
        let file = private::options().write(true).open(&path);
        if file.is_ok_and(|file| file.try_lock().is_ok()) {
            drop(fs::remove_file(&path));
        }
    }
    let path = folder.join(crate::random_name());
    let file = private::create_new(&path)?;
    file.try_lock()?;
    Ok((file, path))
}

/// Renames `temporary` to `path` under the root's lock, if `condition` holds. Returns whether it did.
fn rename_if(root: &Path, temporary: &Path, path: &Path, condition: &Condition) -> io::Result<bool> {
    let _lock = lock(root)?;
    let holds = match condition {
        Condition::Always => true,
        Condition::Absent => !path.try_exists()?,
        Condition::Matches(version) => {
            if_exists(read(path, None))?.is_some_and(|content| crate::digest(&content) == version.0)
        }
    };
    if holds {
        create_folders(root, path.parent().unwrap_or(root))?;
        fs::rename(temporary, path)?;
        // Sync every parent folder, since the writer that created one may have crashed before its sync.
        let mut folders = path
            .ancestors()
            .skip(1)
            .take_while(|folder| folder.starts_with(root));
        folders.try_for_each(sync_folder)?;
    }
    Ok(holds)
}
