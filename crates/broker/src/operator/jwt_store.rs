//! The JWT directory of a full or cache resolver, with one file `<key>.jwt` per account. Does not verify JWTs.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use natterjack_auth::nkey::is_account;
use natterjack_files::{private, read_text};

const SUFFIX: &str = ".jwt";
/// Longest JWT file, bytes.
const TOKEN_BYTES_MAX: u64 = 8 * 1024 * 1024;

/// Why the JWT directory cannot be read or changed.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("{}: {error}", .path.display())]
    Io { path: PathBuf, error: std::io::Error },
    #[error("jwt store is full")]
    Full,
}

fn path(folder: &Path, key: &str) -> PathBuf {
    folder.join(format!("{key}{SUFFIX}"))
}

fn path_error(path: &Path, error: std::io::Error) -> StoreError {
    StoreError::Io {
        path: path.to_owned(),
        error,
    }
}

/// Reads the JWTs of all accounts, by key. A missing directory counts as empty.
///
/// # Errors
/// The directory or a file cannot be read.
pub(super) fn tokens(folder: &Path) -> Result<BTreeMap<String, String>, StoreError> {
    let entries = match std::fs::read_dir(folder) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(BTreeMap::new()),
        Err(error) => return Err(path_error(folder, error)),
    };
    let mut tokens = BTreeMap::new();
    for entry in entries {
        let entry = entry.map_err(|error| path_error(folder, error))?;
        let name = entry.file_name();
        let key = name.to_str().and_then(|name| name.strip_suffix(SUFFIX));
        let Some(key) = key.filter(|key| is_account(key)) else {
            continue;
        };
        let is_token = entry.metadata().is_ok_and(|file| file.len() <= TOKEN_BYTES_MAX);
        if !is_token {
            continue;
        }
        let path = entry.path();
        let token = read_text(&path).map_err(|error| path_error(&path, error))?;
        tokens.insert(key.to_owned(), token.trim().to_owned());
    }
    Ok(tokens)
}

/// JWT of the account `key`.
pub(super) fn token(folder: &Path, key: &str) -> Option<String> {
    let token = read_text(path(folder, key)).ok()?;
    Some(token.trim().to_owned())
}

/// Writes the JWT of the account `key` atomically, readable only by the server's user.
///
/// # Errors
/// The directory already holds `max` other accounts, or the write fails.
pub(super) fn save(folder: &Path, key: &str, token: &str, max: Option<usize>) -> Result<(), StoreError> {
    let path = path(folder, key);
    if let Some(max) = max
        && !path.exists()
        && tokens(folder)?.len() >= max
    {
        return Err(StoreError::Full);
    }
    let write = || {
        private::create_dir_all(folder)?;
        let temp_path = path.with_extension("new");
        let mut file = private::create(&temp_path)?;
        file.write_all(token.as_bytes())?;
        file.sync_all()?;
        std::fs::rename(&temp_path, &path)?;
        std::fs::File::open(folder)?.sync_all()
    };
    write().map_err(|error| path_error(&path, error))
}

/// Removes the JWTs written longest ago until there is room for the account `key`.
pub(super) fn evict_oldest(folder: &Path, key: &str, max: Option<usize>) {
    let Some(max) = max.filter(|_| !path(folder, key).exists()) else {
        return;
    };
    let mut keys: Vec<_> = tokens(folder).unwrap_or_default().into_keys().collect();
    let modified = |key: &String| {
        std::fs::metadata(path(folder, key))
            .and_then(|file| file.modified())
            .ok()
    };
    keys.sort_by_cached_key(modified);
    let excess = (keys.len() + 1).saturating_sub(max);
    for key in keys.iter().take(excess) {
        let _ignored = std::fs::remove_file(path(folder, key));
    }
}

/// Removes JWTs that were written longer ago than `ttl`.
pub(super) fn expire(folder: &Path, ttl: Duration) {
    for key in tokens(folder).unwrap_or_default().into_keys() {
        let path = path(folder, &key);
        let modified = std::fs::metadata(&path).and_then(|file| file.modified());
        let age = modified.ok().and_then(|modified| modified.elapsed().ok());
        if age.is_some_and(|age| age > ttl) {
            let _ignored = std::fs::remove_file(path);
        }
    }
}

/// Deletes the JWT of the account `key`; without `hard_delete`, renames it instead. A missing file is not an error.
///
/// # Errors
/// The file cannot be deleted or renamed.
pub(super) fn remove(folder: &Path, key: &str, hard_delete: bool) -> Result<(), StoreError> {
    let path = path(folder, key);
    let result = if hard_delete {
        std::fs::remove_file(&path)
    } else {
        std::fs::rename(&path, folder.join(format!("{key}{SUFFIX}.deleted")))
    };
    match result {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(path_error(&path, error)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "ADLGEVANYDKDQ6WYXPNBEGVUURXZY4LLLK5BJPOUDN6NGNXLNH4ATPWR";

    #[test]
    fn a_token_may_have_a_byte_order_mark() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(path(dir.path(), KEY), b"\xff\xfea\0\n\0").unwrap();
        assert_eq!(tokens(dir.path()).unwrap()[KEY], "a");
        assert_eq!(token(dir.path(), KEY).unwrap(), "a");
    }

    #[test]
    fn tokens_are_kept_until_they_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("jwt");
        assert_eq!(tokens(&folder).unwrap(), BTreeMap::new());
        save(&folder, KEY, "one", Some(1)).unwrap();
        save(&folder, KEY, "two", Some(1)).unwrap();
        assert_eq!(
            save(&folder, "other", "x", Some(1)).unwrap_err().to_string(),
            "jwt store is full"
        );
        std::fs::write(folder.join("other.jwt"), "not an account").unwrap();
        assert_eq!(
            tokens(&folder).unwrap(),
            [(KEY.to_owned(), "two".to_owned())].into()
        );
        evict_oldest(&folder, KEY, Some(1));
        assert_eq!(token(&folder, KEY).as_deref(), Some("two"));
        remove(&folder, KEY, false).unwrap();
        remove(&folder, KEY, false).unwrap();
        assert_eq!((token(&folder, KEY), tokens(&folder).unwrap().len()), (None, 0));
        assert!(folder.join(format!("{KEY}.jwt.deleted")).exists());
        save(&folder, KEY, "three", Some(1)).unwrap();
        evict_oldest(&folder, "another", Some(1));
        assert_eq!(token(&folder, KEY), None, "a cache evicts its oldest JWT");
        save(&folder, KEY, "four", Some(1)).unwrap();
        expire(&folder, Duration::from_secs(1000));
        assert!(token(&folder, KEY).is_some());
        expire(&folder, Duration::ZERO);
        assert_eq!(token(&folder, KEY), None);
    }
}
