//! Keeps an existing store from other users of the machine.

use std::path::Path;

use natterjack_files::private::restrict;
use natterjack_store::SAFE_FOLDER;
use natterjack_store::disk::{close_tree, is_open_to_all};

use super::lock::LOCK_FILE;
use crate::migration::nats_store;

/// The store's own files and folders. nats-server's accounts or an operator's files may lie beside them. The journal
/// and its keys come last, so that the catalog stays readable while the others are moved.
pub(crate) const OWN_ENTRIES: [&str; 10] = [
    "streams",
    "groups",
    "tiers",
    "tier-cache",
    "WITNESS",
    "journal",
    "KEYS",
    "KEYS.copy",
    SAFE_FOLDER,
    LOCK_FILE,
];

/// Closes the store in `folder`. A volume that forbids this still works, since its operator may have no other.
pub(crate) fn close_store(folder: &Path) {
    close_own_folder(folder, folder);
    let failures = OWN_ENTRIES.map(|name| {
        let path = folder.join(name);
        close_tree(&path).err().map(|error| (path, error))
    });
    let mut failures = failures.into_iter().flatten();
    if let Some((path, error)) = failures.find(|(path, _)| is_open_to_all(folder) || path.is_symlink()) {
        tracing::warn!(
            "{} is open to other users and cannot be closed ({error}): restrict it, or the volume that holds it",
            path.display()
        );
    }
}

/// Restricts `folder` itself, unless it is an operator's link, or nats-server shares the `store` in it.
pub(super) fn close_own_folder(folder: &Path, store: &Path) {
    if !folder.is_symlink() && !nats_store::has_accounts(store) {
        // A mount point may belong to another user. The entries in it are closed one by one.
        let _best_effort = restrict(folder);
    }
}
