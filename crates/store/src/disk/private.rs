//! Closes files and folders to other users, if an earlier version or a copy has left them open.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use natterjack_files::private::restrict;

/// Restricts `path` to its owner and, if it was an open folder, everything in it. A folder that is closed protects its
/// content and is not entered, so only the first call takes time. Symbolic links are not followed.
///
/// # Errors
/// `path` itself stays open to all users. Access for its group alone is taken as intended if it cannot be removed, as on
/// a volume with Kubernetes' `fsGroup`.
pub fn close_tree(path: &Path) -> io::Result<()> {
    let found = match path.symlink_metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        found => found?,
    };
    let restricted = if found.is_symlink() {
        Err(io::Error::other("it is a symbolic link"))
    } else {
        restrict(path)
    };
    if is_open_to_all(path) {
        // Some network file systems accept the change and ignore it.
        restricted?;
        return Err(io::Error::other("its file system ignores modes"));
    }
    if found.is_dir() && matches!(restricted, Ok(true)) {
        for entry in fs::read_dir(path).into_iter().flatten().flatten() {
            let _protected_by_its_folder = close_tree(&entry.path());
        }
    }
    Ok(())
}

/// Whether users outside the owner's group have any access to `path`, or to what it links to.
#[must_use]
pub fn is_open_to_all(path: &Path) -> bool {
    path.metadata()
        .is_ok_and(|found| found.permissions().mode() & 0o007 != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(path: &Path) {
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }

    #[test]
    fn an_open_tree_is_closed_once_and_links_are_not_followed() {
        let root = tempfile::tempdir().unwrap();
        let [tree, inner, file, outside] =
            ["tree", "tree/inner", "tree/inner/file", "outside"].map(|name| root.path().join(name));
        fs::create_dir_all(&inner).unwrap();
        fs::create_dir(&outside).unwrap();
        fs::write(&file, "").unwrap();
        std::os::unix::fs::symlink(&outside, inner.join("link")).unwrap();
        let all = [&tree, &inner, &file, &outside];
        all.iter().for_each(|path| open(path));
        close_tree(&tree).unwrap();
        assert_eq!(all.map(|path| is_open_to_all(path)), [false, false, false, true]);
        close_tree(&inner.join("link")).unwrap_err();
        close_tree(&tree.join("missing")).unwrap();

        open(&file);
        close_tree(&tree).unwrap();
        assert!(is_open_to_all(&file), "a closed folder was entered");
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn a_mode_that_cannot_be_changed_is_reported() {
        close_tree(Path::new("/proc/self/status")).unwrap_err();
    }
}
