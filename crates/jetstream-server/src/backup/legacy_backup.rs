//! Converts backups from nats-server before 2.15, which are compressed tar files of the stream's directory, to the
//! archive format of 2.15. The restore code then needs to read only that format.

use std::cell::Cell;
use std::fs::{self, File};
use std::io::{self, BufReader, Read, Write as _};
use std::path::{Component, Path};

use natterjack_jetstream::archive::{CONSUMERS, Entry, Packer, STATE};
use natterjack_jetstream::filestore::{Keys, StreamMeta};
use natterjack_jsapi::json::GoJson as _;
use natterjack_jsapi::stream::StreamState;
use natterjack_store::{Disk as _, OsDisk};

use crate::migration::{NatsStoreError, messages, nats_store};
use crate::time;

const TAR_BLOCK_BYTES: usize = 512;
/// Offset of the magic string in a tar header.
const MAGIC_OFFSET: usize = 257;
const MAGIC: &[u8] = b"ustar";
/// Limit for the headers of one file, which the tar reader keeps in memory.
const HEADER_BYTES_MAX: u64 = 64 * 1024;
/// Limit for one file, which is read into memory. A block has 8 MiB, or one message of up to 64 MiB.
const FILE_BYTES_MAX: u64 = 128 * 1024 * 1024;
/// Disk space that a file and its folder may take beyond the content.
const FILE_OVERHEAD_BYTES: u64 = 8 * 1024;

/// Why a backup cannot be converted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConvertError {
    #[error("error processing backup: {0}")]
    Extract(io::Error),
    /// Describes the first damage that was found.
    #[error("the backup is damaged: {0}")]
    DamagedMessages(String),
    #[error("the backup is damaged: consumer {name}: {why}")]
    DamagedConsumer { name: String, why: NatsStoreError },
    #[error(transparent)]
    Unreadable(#[from] NatsStoreError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// A reader that reports end of file once its allowance of bytes is used up.
struct LimitedReader<'a, R>(R, &'a Cell<u64>);

impl<R: Read> Read for LimitedReader<'_, R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let count = self.0.by_ref().take(self.1.get()).read(out)?;
        self.1.set(self.1.get() - count as u64);
        Ok(count)
    }
}

fn decompressed(path: &Path) -> io::Result<impl Read + use<>> {
    Ok(minlz::Reader::new(BufReader::new(File::open(path)?)))
}

fn is_tar(path: &Path) -> bool {
    let mut header = [0; TAR_BLOCK_BYTES];
    let read = decompressed(path).and_then(|mut file| file.read_exact(&mut header));
    read.is_ok() && !header.starts_with(b"NATSARC") && header[MAGIC_OFFSET..].starts_with(MAGIC)
}

/// Replaces the backup in `path` with an archive if it is a tar file. Temporary files have `path` as their name prefix.
pub(super) fn convert(path: &Path) -> Result<(), ConvertError> {
    if !is_tar(path) {
        return Ok(());
    }
    let scratch = path.with_extension("files");
    let (files, archive) = (scratch.join("stream"), scratch.join("archive"));
    // The extracted files, the archive and the restored stream each need about the same space.
    let budget = path.parent().and_then(|store| OsDisk.free_bytes(store));
    let converted = decompressed(path)
        .and_then(|tar| extract(tar, &files, budget.map_or(u64::MAX, |free| free / 2)))
        .map_err(ConvertError::Extract)
        .and_then(|()| pack(&files, &archive))
        .and_then(|()| Ok(fs::rename(&archive, path)?));
    // The next start removes any leftovers.
    let _ignored = fs::remove_dir_all(&scratch);
    converted
}

/// Extracts the regular files of `tar` into `folder`, up to `budget` bytes.
fn extract(tar: impl Read, folder: &Path, mut budget: u64) -> io::Result<()> {
    fs::create_dir_all(folder.join("msgs"))?;
    let allowance = Cell::new(HEADER_BYTES_MAX);
    let mut tar = tar::Archive::new(LimitedReader(tar, &allowance));
    for entry in tar.entries()? {
        let mut entry = entry?;
        let (name, size) = (entry.path()?.into_owned(), entry.size());
        // The deepest file is `obs/<consumer>/o.dat`.
        let mut parts = name.components().enumerate();
        let is_inside = parts.all(|(depth, part)| depth < 3 && matches!(part, Component::Normal(_)));
        if !is_inside || !entry.header().entry_type().is_file() || size > FILE_BYTES_MAX {
            return Err(io::Error::other(format!("unexpected content {name:?}")));
        }
        let remaining = budget.checked_sub(size + FILE_OVERHEAD_BYTES);
        budget =
            remaining.ok_or_else(|| io::Error::other("it needs more than half of the free disk space"))?;
        allowance.set(size + HEADER_BYTES_MAX);
        let path = folder.join(name);
        fs::create_dir_all(path.parent().unwrap_or(folder))?;
        if io::copy(&mut entry, &mut File::create(&path)?)? < size {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    // Two empty blocks end a tar file. The reader stops at the first, but also stops silently if the file is truncated
    // between two entries, so check for the second.
    tar.into_inner().read_exact(&mut [0; TAR_BLOCK_BYTES])
}

/// Writes the stream in `files` as an archive. Fails on any damage, since a restore cannot report what it skipped.
fn pack(files: &Path, archive: &Path) -> Result<(), ConvertError> {
    let meta = fs::read(files.join("meta.inf")).map_err(|error| NatsStoreError::File {
        name: "meta.inf",
        error,
    })?;
    let stream = StreamMeta::read(&meta)
        .map_err(NatsStoreError::InvalidMeta)?
        .config
        .name;
    // Backups are never encrypted.
    let (keys, now) = (Keys::new("", &[]), time::now());
    let mut out = File::create(archive)?;
    let mut packer = Packer::default();
    let mut add = |entries: Vec<Entry>| {
        for entry in entries {
            packer.add(
                &entry.name,
                (entry.ts_ns, entry.seq),
                &entry.headers,
                &entry.payload,
            );
        }
        out.write_all(&packer.take())
    };
    let read = messages::read(files, &stream, &keys, &mut add)?;
    let (consumers, mut damaged) = nats_store::consumers(files, &stream, &keys);
    if let Some(damage) = read.damage.first() {
        return Err(ConvertError::DamagedMessages(damage.clone()));
    }
    if let Some((name, why)) = damaged.pop_first() {
        return Err(ConvertError::DamagedConsumer { name, why });
    }
    let state = StreamState {
        last_seq: read.last_seq,
        ..StreamState::default()
    };
    let mut json = Vec::new();
    state.encode(&mut json);
    packer.add(STATE.as_bytes(), (now.wall_ns, 0), &[], &json);
    for (meta, state) in consumers {
        let name = format!("{CONSUMERS}{}", meta.name);
        packer.add(
            name.as_bytes(),
            (now.wall_ns, 0),
            &[],
            &meta.archived(&state, now),
        );
    }
    Ok(out.write_all(&packer.finish())?)
}

#[cfg(test)]
mod tests {
    use tar::{EntryType, Header};

    use super::*;

    /// A tar file with one entry of ten bytes. The name is set directly, since the library refuses to write invalid
    /// names.
    fn tar(name: &str, kind: EntryType) -> Vec<u8> {
        let mut header = Header::new_ustar();
        header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
        header.set_entry_type(kind);
        header.set_size(10);
        header.set_cksum();
        let mut builder = tar::Builder::new(Vec::new());
        builder.append(&header, &[7; 10][..]).unwrap();
        builder.into_inner().unwrap()
    }

    #[test]
    fn only_complete_regular_files_within_the_folder_and_the_budget_are_extracted() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("in");
        let good = tar("obs/c/o.dat", EntryType::Regular);
        extract(&good[..], &folder, u64::MAX).unwrap();
        assert_eq!(fs::read(folder.join("obs/c/o.dat")).unwrap(), [7; 10]);
        assert!(extract(&good[..], &folder, 9).is_err());
        for cut in [100, TAR_BLOCK_BYTES + 5, 2 * TAR_BLOCK_BYTES] {
            assert!(extract(&good[..cut], &folder, u64::MAX).is_err(), "{cut}");
        }
        let outside = dir.path().join("out");
        for (name, kind) in [
            ("../out", EntryType::Regular),
            (outside.to_str().unwrap(), EntryType::Regular),
            ("link", EntryType::Symlink),
        ] {
            let error = extract(&tar(name, kind)[..], &folder, u64::MAX).unwrap_err();
            assert!(error.to_string().contains("unexpected content"), "{error}");
        }
        assert!(!outside.exists());
    }
}
