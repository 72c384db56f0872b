//! The files `tiers/<store id>-<creation time>`: a magic number, a [`Record`], and the CRC-32C of both.
//!
//! The suffix `.deleted` says that the stream is deleted. It is set by renaming, which works on a full disk.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use natterjack_store::disk::{make_dir, read_file, replace_file};
use natterjack_store::{Disk as _, OsDisk};
use natterjack_tier::Remains;
use prost::Message as _;

pub(super) const FOLDER: &str = "tiers";
const MAGIC: &[u8; 8] = b"NJTREC01";
const DELETED: &str = ".deleted";

/// A stream's store id and creation time.
pub(super) type Key = (u32, i64);

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct Record {
    #[prost(message, required, tag = "1")]
    pub(super) remains: Remains,
    /// The stream's store id.
    #[prost(uint32, tag = "2")]
    pub(super) local: u32,
    #[prost(int64, tag = "3")]
    pub(super) created_ns: i64,
    /// The stream's raft group; 0 if it is standalone.
    #[prost(uint64, tag = "4")]
    pub(super) group: u64,
    /// When the head was found marked as deleted; 0 before that.
    #[prost(int64, tag = "5")]
    pub(super) marked_ns: i64,
}

fn path(folder: &Path, (local, created_ns): Key, is_deleted: bool) -> PathBuf {
    let suffix = if is_deleted { DELETED } else { "" };
    folder.join(format!("{local:08x}-{created_ns:016x}{suffix}"))
}

fn remove_file(path: &Path) -> io::Result<()> {
    match OsDisk.remove(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

impl Record {
    pub(super) const fn key(&self) -> Key {
        (self.local, self.created_ns)
    }

    pub(super) fn write(&self, folder: &Path, is_deleted: bool) -> io::Result<()> {
        let mut file = [&MAGIC[..], &self.encode_to_vec()].concat();
        file.extend(crc32c::crc32c(&file).to_le_bytes());
        make_dir(&OsDisk, folder)?;
        replace_file(&OsDisk, &path(folder, self.key(), is_deleted), &file)?;
        // A failed rename has left the other name.
        remove_file(&path(folder, self.key(), !is_deleted))
    }

    fn read(path: &Path) -> io::Result<Self> {
        let file = read_file(&OsDisk, path)?;
        let checked = file
            .split_last_chunk()
            .filter(|(content, sum)| crc32c::crc32c(content).to_le_bytes() == **sum);
        let record = checked.and_then(|(content, _)| Self::decode(content.strip_prefix(MAGIC)?).ok());
        record.ok_or_else(|| io::Error::other("it is damaged, or of a later version"))
    }
}

pub(super) fn rename(folder: &Path, key: Key, is_deleted: bool) -> io::Result<()> {
    OsDisk.rename(&path(folder, key, !is_deleted), &path(folder, key, is_deleted))?;
    OsDisk.sync_dir(folder)
}

pub(super) fn remove(folder: &Path, key: Key) -> io::Result<()> {
    remove_file(&path(folder, key, false))?;
    remove_file(&path(folder, key, true))?;
    OsDisk.sync_dir(folder)
}

/// Returns the intact records, and for each whether its stream is deleted. A live stream rewrites a damaged one.
pub(super) fn read_all(folder: &Path) -> Vec<(Record, bool)> {
    let ignore = |path: &Path, error: &io::Error| {
        let path = path.display();
        tracing::warn!(
            "{path} is ignored, so the objects of a deleted stream may stay in their tier: {error}"
        );
    };
    let mut names = OsDisk.list(folder).unwrap_or_else(|error| {
        ignore(folder, &error);
        Vec::new()
    });
    // Skips the temporary files of interrupted writes.
    names.retain(|name| !name.trim_end_matches(DELETED).contains('.'));
    names.sort_unstable();
    let read = |name: String| {
        let path = folder.join(&name);
        let record = Record::read(&path).inspect_err(|error| ignore(&path, error));
        Some((record.ok()?, name.ends_with(DELETED)))
    };
    names.into_iter().filter_map(read).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_read_back_unless_it_is_damaged() {
        let root = tempfile::tempdir().unwrap();
        let folder = root.path().join(FOLDER);
        assert_eq!(read_all(&folder), []);
        let record = Record {
            local: 7,
            created_ns: -1,
            ..Record::default()
        };
        record.write(&folder, false).unwrap();
        assert_eq!(read_all(&folder), [(record.clone(), false)]);
        rename(&folder, record.key(), true).unwrap();
        assert_eq!(read_all(&folder), [(record.clone(), true)]);
        let path = path(&folder, record.key(), true);
        let mut file = std::fs::read(&path).unwrap();
        file[MAGIC.len() + 3] ^= 1;
        std::fs::write(&path, file).unwrap();
        assert_eq!(read_all(&folder), []);
    }
}
