//! The storage directory and its lock, and the memory limits that derive from the machine.

pub mod capacity;
pub(crate) mod catalog;
pub(crate) mod default_folder;
mod error;
pub mod inline_commit;
mod lock;
pub(crate) mod maintenance;
pub mod misplaced;
pub mod names;
pub(crate) mod privacy;
mod standalone;
pub(crate) mod strays;

use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;

use natterjack_config::options::{Cipher as ConfigCipher, Options, Secret};
use natterjack_files::private;
use natterjack_net::platform::{Platform, platform};
use natterjack_store::{Cipher, Encryption, Key};

pub(crate) use capacity::{is_short_of_space, journal_files_max, reserve_bytes};
pub use error::{DirectoryError, StorageError};
pub use lock::StoreLock;

/// Creates the folder if needed, locks it for this process, and runs `open`. Returns the lock and the result of `open`
/// once the folder is durable. Its syncs run beside those of `open`, so that a start does not wait for each in turn.
pub(crate) fn lock_and_open<T>(
    folder: &Path,
    open: impl FnOnce() -> T,
) -> Result<(StoreLock, T), DirectoryError> {
    let created = folder.ancestors().take_while(|path| is_missing(path));
    let parents: Vec<&Path> = created.filter_map(Path::parent).collect();
    let lock = lock(folder)?;
    privacy::close_store(folder);
    let mut syncs: Vec<FolderSync<'_>> = vec![(sync_folder, folder)];
    for parent in parents {
        syncs.push((sync_parent, parent));
    }
    std::thread::scope(|scope| {
        let spawn = |&(sync, path): &FolderSync<'_>| {
            let path = path.to_owned();
            std::thread::Builder::new().spawn_scoped(scope, move || sync(&path))
        };
        let threads: Vec<_> = syncs.iter().map(spawn).collect();
        let opened = open();
        for (thread, (sync, path)) in threads.into_iter().zip(&syncs) {
            // If the thread could not run, sync here.
            let synced = thread.ok().and_then(|thread| thread.join().ok());
            synced.unwrap_or_else(|| sync(path))?;
        }
        Ok((lock, opened))
    })
}

/// A function that syncs a folder, and that folder.
type FolderSync<'a> = (fn(&Path) -> Result<(), DirectoryError>, &'a Path);

/// Whether `path` is yet to be created. The empty path is the working directory.
fn is_missing(path: &Path) -> bool {
    !path.as_os_str().is_empty() && !path.exists()
}

/// Syncs a folder above the storage directory, unless this process may not read it.
fn sync_parent(parent: &Path) -> Result<(), DirectoryError> {
    match sync_folder(&Path::new(".").join(parent)) {
        Err(DirectoryError::Io { error, .. }) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
        synced => synced,
    }
}

/// Creates the folder if needed, and locks it for this process.
fn lock(folder: &Path) -> Result<StoreLock, DirectoryError> {
    match folder.metadata() {
        Ok(found) if found.is_dir() => {}
        Err(error) if error.kind() == ErrorKind::NotFound => create_folder(folder)?,
        _ => return Err(DirectoryError::NotADirectory),
    }
    StoreLock::create(folder)
}

/// Syncs the directory itself. The store depends on that, but some file systems do not support it.
fn sync_folder(folder: &Path) -> Result<(), DirectoryError> {
    let path = folder.to_owned();
    let synced = File::open(folder).and_then(|folder| folder.sync_all());
    synced.map_err(|error| match error.kind() {
        ErrorKind::InvalidInput | ErrorKind::Unsupported => DirectoryError::CannotSync { path, error },
        _ => DirectoryError::Io { path, error },
    })
}

fn create_folder(folder: &Path) -> Result<(), DirectoryError> {
    private::create_dir_all(folder).map_err(|error| {
        if error.kind() == ErrorKind::NotADirectory {
            return DirectoryError::NotADirectory;
        }
        // Report the outermost missing folder, which is the one that could not be created.
        let missing = folder.ancestors().take_while(|path| !path.exists()).last();
        DirectoryError::CannotCreate {
            path: missing.unwrap_or(folder).to_owned(),
            error,
        }
    })
}

/// The configured encryption at rest.
pub fn encryption(options: &Options) -> Option<Encryption> {
    let js = &options.jetstream;
    let key = |secret: &Secret| Key::new(secret.expose());
    js.key.as_ref().map(|current| Encryption {
        key: key(current),
        previous: js.previous_key.as_ref().map(key),
        cipher: match js.cipher {
            ConfigCipher::ChaCha => Cipher::ChaCha20Poly1305,
            ConfigCipher::Aes => Cipher::Aes256Gcm,
        },
    })
}

/// The memory and file storage limits. The first defaults to 75% of the available memory.
pub(crate) fn resource_limits(options: &Options, folder: &Path) -> (u64, u64) {
    let configured = &options.jetstream;
    let memory = configured
        .max_memory_bytes
        .unwrap_or_else(|| available_memory() / 4 * 3);
    let disk = configured
        .max_store_bytes
        .unwrap_or_else(|| capacity::default_limit(folder));
    (memory, disk)
}

fn available_memory() -> u64 {
    memory_within(platform(), std::env::var("GOMEMLIMIT").ok().as_deref())
}

/// The least of the machine's memory, the control group's limit and `go_limit`, the value of `GOMEMLIMIT`. Operators of
/// nats-server set that variable in containers.
fn memory_within(platform: &dyn Platform, go_limit: Option<&str>) -> u64 {
    let limits = [platform.memory_limit_bytes(), go_limit.and_then(parse_go_bytes)];
    limits
        .into_iter()
        .flatten()
        .fold(platform.machine_memory_bytes(), u64::min)
}

/// Parses a size as the Go runtime parses `GOMEMLIMIT`: an integer with an optional suffix `B`, `KiB`, `MiB`, `GiB` or
/// `TiB`. Returns `None` for `off` and for invalid text.
fn parse_go_bytes(text: &str) -> Option<u64> {
    let digits = text.trim_end_matches(|c: char| !c.is_ascii_digit());
    let shift = match &text[digits.len()..] {
        "" | "B" => 0,
        "KiB" => 10,
        "MiB" => 20,
        "GiB" => 30,
        "TiB" => 40,
        _ => return None,
    };
    digits.parse::<u64>().ok()?.checked_mul(1 << shift)
}

/// The default memory budget is the available memory divided by this.
const BUDGET_DIVISOR: u64 = 16;

/// Memory budget for the indexes of all file streams, bytes.
pub(crate) fn memory_budget(options: &Options) -> usize {
    let configured = options.jetstream.memory_budget_bytes;
    let budget = configured.unwrap_or_else(|| available_memory() / BUDGET_DIVISOR);
    usize::try_from(budget).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_os = "linux")]
    #[test]
    fn a_file_system_without_folder_sync_is_reported() {
        let error = sync_folder(Path::new("/proc/self")).unwrap_err();
        assert!(error.to_string().contains("cannot sync folders"), "{error}");
        sync_folder(&std::env::temp_dir()).unwrap();
    }

    #[test]
    fn the_lowest_memory_limit_applies() {
        struct Container(Option<u64>);
        impl Platform for Container {
            fn machine_memory_bytes(&self) -> u64 {
                1000
            }
            fn memory_limit_bytes(&self) -> Option<u64> {
                self.0
            }
        }
        for (group, go_limit, bytes) in [
            (None, None, 1000),
            (Some(400), None, 400),
            (Some(400), Some("300"), 300),
            (Some(400), Some("500"), 400),
            (Some(u64::MAX), Some("off"), 1000),
        ] {
            assert_eq!(memory_within(&Container(group), go_limit), bytes);
        }
    }

    #[test]
    fn a_memory_limit_is_read_as_go_reads_it() {
        for (text, bytes) in [
            ("1000", Some(1000)),
            ("10B", Some(10)),
            ("512MiB", Some(512 << 20)),
            ("3TiB", Some(3 << 40)),
            ("off", None),
            ("1GB", None),
            ("", None),
            ("99999999999TiB", None),
        ] {
            assert_eq!(parse_go_bytes(text), bytes, "{text}");
        }
    }
}
