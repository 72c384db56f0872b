//! Files and folders that hold messages or secrets. They get their mode as they are created, so no other user can
//! open them in between, whatever the umask.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write as _};
#[cfg(unix)]
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

/// Returns options that create a file with mode 600. A file that exists keeps its mode.
#[must_use]
pub fn options() -> OpenOptions {
    let mut options = OpenOptions::new();
    #[cfg(unix)]
    options.mode(0o600);
    options
}

fn folders() -> DirBuilder {
    let mut builder = DirBuilder::new();
    #[cfg(unix)]
    builder.mode(0o700);
    builder
}

/// Creates a folder with mode 700.
///
/// # Errors
/// As [`fs::create_dir`].
pub fn create_dir(path: impl AsRef<Path>) -> io::Result<()> {
    folders().create(path)
}

/// Creates a folder and its missing parents with mode 700. Folders that exist keep their mode.
///
/// # Errors
/// As [`fs::create_dir_all`].
pub fn create_dir_all(path: impl AsRef<Path>) -> io::Result<()> {
    folders().recursive(true).create(path)
}

/// Creates a file that does not exist yet.
///
/// # Errors
/// As [`File::create_new`].
pub fn create_new(path: impl AsRef<Path>) -> io::Result<File> {
    options().read(true).write(true).create_new(true).open(path)
}

/// Creates or empties a file. One that exists is restricted to its owner first; a terminal or a pipe is left as it is.
///
/// # Errors
/// As [`File::create`], or the file belongs to another user and is open to others.
pub fn create(path: impl AsRef<Path>) -> io::Result<File> {
    let file = options().write(true).create(true).truncate(false).open(&path)?;
    if file.metadata()?.is_file() {
        restrict(path)?;
        file.set_len(0)?;
    }
    Ok(file)
}

/// Writes a whole file with [`create`].
///
/// # Errors
/// As [`create`], or the write fails.
pub fn write(path: impl AsRef<Path>, content: impl AsRef<[u8]>) -> io::Result<()> {
    create(path)?.write_all(content.as_ref())
}

/// Takes all access to a file or folder away from its group and from others. Returns whether they had any.
///
/// # Errors
/// The path is missing, or its mode cannot be changed.
pub fn restrict(path: impl AsRef<Path>) -> io::Result<bool> {
    #[cfg(unix)]
    {
        const GROUP_AND_OTHERS: u32 = 0o077;
        let mode = fs::metadata(&path)?.permissions().mode();
        if mode & GROUP_AND_OTHERS != 0 {
            fs::set_permissions(path, fs::Permissions::from_mode(mode & !GROUP_AND_OTHERS))?;
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(path: impl AsRef<Path>) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn new_files_and_folders_are_for_their_owner() {
        let root = tempfile::tempdir().unwrap();
        let inner = root.path().join("outer/inner");
        create_dir_all(&inner).unwrap();
        create_dir(inner.join("one")).unwrap();
        create_new(inner.join("new")).unwrap();
        write(inner.join("written"), "secret").unwrap();
        let modes = ["..", ".", "one", "new", "written"].map(|name| mode(inner.join(name)));
        assert_eq!(modes, [0o700, 0o700, 0o700, 0o600, 0o600]);
    }

    #[test]
    fn an_open_file_is_restricted_before_it_is_overwritten() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("file");
        fs::write(&path, "a longer text").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o664)).unwrap();
        write(&path, "secret").unwrap();
        assert_eq!((mode(&path), fs::read(&path).unwrap()), (0o600, b"secret".into()));
        assert!(!restrict(&path).unwrap());
    }

    #[test]
    fn a_device_keeps_its_mode() {
        let before = mode("/dev/null");
        write("/dev/null", "output").unwrap();
        assert_eq!(mode("/dev/null"), before);
    }
}
