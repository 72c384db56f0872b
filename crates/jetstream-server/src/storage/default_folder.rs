//! Chooses the storage directory of a server without a `store_dir`.
//!
//! That is `nats/jetstream` in the temporary directory, as for nats-server. If another server has it locked, this one
//! takes `nats-<id>/jetstream`, where the id comes from its name or else its port. The lock file of the shared directory
//! holds the id of its last user, so that servers find their own streams again in whichever order they restart.
//! Anybody can create these names first, so a directory of another user is refused.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use natterjack_config::Options;
use natterjack_subject::names::name_hash;

use super::lock::LOCK_FILE;
use super::{DirectoryError, StoreLock, privacy};

/// Maximum number of directories for servers with the same id, such as those that choose a free port.
const SAME_ID_MAX: u32 = 1024;

/// Calls `open` for the possible directories in `temp` until one is not in use. Returns it, with the result of `open`.
pub(crate) fn open<T>(
    temp: &Path,
    options: &Options,
    open: impl Fn(&Path) -> Result<(StoreLock, T), DirectoryError>,
) -> Result<(PathBuf, StoreLock, T), DirectoryError> {
    let id = server_id(options);
    let folder = |name: &str| temp.join(name).join("jetstream");
    let (shared, own) = (folder("nats"), folder(&format!("nats-{id}")));
    let was_ours = check_owner(&shared).is_ok()
        && std::fs::read(shared.join(LOCK_FILE)).is_ok_and(|last| last == id.as_bytes());
    let first = (was_ours || !own.exists()).then(|| shared.clone());
    let numbered = (2..=SAME_ID_MAX).map(|number| folder(&format!("nats-{id}-{number}")));
    for candidate in first.into_iter().chain([own]).chain(numbered) {
        check_owner(&candidate)?;
        let (lock, opened) = match open(&candidate) {
            Err(DirectoryError::InUse(_)) => continue,
            result => result?,
        };
        // It may have been missing at the first check.
        check_owner(&candidate)?;
        privacy::close_own_folder(candidate.parent().unwrap_or(&candidate), &candidate);
        if candidate == shared {
            // Without the id, the order of the next starts decides.
            let _best_effort = lock.write(&id);
        } else {
            tracing::warn!(
                "The default storage directory {} belongs to another server, so this one uses {}: set store_dir to choose one",
                shared.display(),
                candidate.display()
            );
        }
        return Ok((candidate, lock, opened));
    }
    Err(DirectoryError::InUse(shared))
}

/// Fails if `folder` or its parent is another user's, or a link that is or leads to another user's.
fn check_owner(folder: &Path) -> Result<(), DirectoryError> {
    let me = rustix::process::geteuid().as_raw();
    for path in folder.parent().into_iter().chain([folder]) {
        let found = [path.symlink_metadata(), path.metadata()].into_iter().flatten();
        if let Some(owner) = found.map(|found| found.uid()).find(|owner| *owner != me) {
            let path = path.to_owned();
            return Err(DirectoryError::ForeignOwner { path, owner });
        }
    }
    Ok(())
}

/// What tells this server from others on the machine and stays the same over restarts, as part of a file name.
fn server_id(options: &Options) -> String {
    match (options.server_name.as_str(), options.port) {
        ("", ..0) => "any-port".to_owned(),
        ("", port) => port.to_string(),
        (name, _) => name_hash(name, 8),
    }
}
