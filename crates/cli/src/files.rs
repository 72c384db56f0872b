//! Reads users' text files and writes private files, with errors that name the file.

use std::io::{Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::Context as _;
use natterjack_files::private;
use tempfile::{NamedTempFile, TempDir};

/// Reads a text file, with or without a byte-order mark.
pub(crate) fn read_text(path: impl AsRef<Path>) -> anyhow::Result<String> {
    let path = path.as_ref();
    natterjack_files::read_text(path).with_context(|| {
        if is_secret(&path.to_string_lossy()) {
            "cannot read a file whose name looks like a key or credentials".to_owned()
        } else {
            path.display().to_string()
        }
    })
}

/// Reads standard input as a text file.
pub(crate) fn read_stdin() -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    std::io::stdin().read_to_end(&mut bytes)?;
    natterjack_text::decode(&bytes).context("standard input")
}

/// Whether `value`, given in the place of a path, is itself a seed, a JWT or credentials.
pub(crate) fn is_secret(value: &str) -> bool {
    const LENGTH_MIN: usize = 40;
    let value = value.trim();
    let is_token = value.len() >= LENGTH_MIN && value.starts_with(['S', 'e']) && !value.contains('/');
    is_token || value.starts_with("data:") || value.contains("-----BEGIN") || value.contains('\n')
}

/// Returns `given` if it is an nkey, a JWT or credentials, and otherwise the text of the file that it names.
pub(crate) fn key_or_file(given: &str) -> anyhow::Result<String> {
    let text = given.trim();
    let is_nkey = text.len() >= 56 && text.bytes().all(|b| b.is_ascii_uppercase() || b.is_ascii_digit());
    let is_jwt = text.starts_with("ey") && !Path::new(given).exists() && text.split('.').count() == 3;
    if is_nkey || is_jwt || text.contains("-----BEGIN") {
        Ok(text.to_owned())
    } else {
        read_text(given)
    }
}

/// Writes a file that only its owner can read.
pub(crate) fn write(path: impl AsRef<Path>, content: impl AsRef<[u8]>) -> anyhow::Result<()> {
    private::write(&path, content).with_context(|| path.as_ref().display().to_string())
}

/// Creates a private folder and its missing parents.
pub(crate) fn create_dir_all(path: impl AsRef<Path>) -> anyhow::Result<()> {
    private::create_dir_all(&path).with_context(|| path.as_ref().display().to_string())
}

/// Creates a private temporary file that can be renamed to `path`.
pub(crate) fn temporary_beside(path: &Path) -> anyhow::Result<NamedTempFile> {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    let dir = dir.unwrap_or_else(|| Path::new("."));
    let file = tempfile::Builder::new().make_in(dir, |path| private::create_new(path));
    file.with_context(|| dir.display().to_string())
}

/// Creates a private temporary folder in `parent`.
pub(crate) fn temporary_dir(parent: &Path) -> anyhow::Result<TempDir> {
    let dir = tempfile::Builder::new()
        .prefix(".natterjack-")
        .permissions(std::fs::Permissions::from_mode(0o700))
        .tempdir_in(parent);
    dir.with_context(|| parent.display().to_string())
}

/// Atomically replaces a file with a private one, and creates its parent folders.
pub(crate) fn replace(path: &Path, content: &[u8]) -> anyhow::Result<()> {
    create_dir_all(path.parent().context("the path has no parent directory")?)?;
    let mut file = temporary_beside(path)?;
    file.write_all(content)?;
    // After a crash, an empty file must not have taken the place of a key or of the selected context.
    file.as_file().sync_all()?;
    file.persist(path).with_context(|| path.display().to_string())?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_file_is_not_taken_for_a_key() {
        let seed = nkeys::KeyPair::new_user().seed().unwrap();
        assert_eq!(key_or_file(&seed).unwrap(), seed);
        let error = |given: &str| format!("{:#}", key_or_file(given).unwrap_err());
        assert!(error("missing.seed").starts_with("missing.seed: No such file"));
        assert!(!error(&seed[..50]).contains(&seed[..50]));
    }
}
