//! Converts backups from nats-server before 2.15, which are compressed tar files of the stream's directory, to the
//! archive format of 2.15. The restore code then needs to read only that format.

mod files;

use std::cell::Cell;
use std::fs;
use std::io::{self, BufReader, Read, Write as _};
use std::path::{Component, Path};

use natterjack_formats::archive::{CONSUMERS, Packer, STATE, s2};
use natterjack_formats::filestore::StreamMeta;
use natterjack_jetstream::consumer::archived;
use natterjack_jetstream::restore::no_room;
use natterjack_jsapi::json::GoJson as _;
use natterjack_jsapi::stream::{Storage, StreamState};
use natterjack_jsapi::{ApiError, errors};
use natterjack_store::{Disk as _, OsDisk};

use self::files::Files;
use super::admission::backup_bytes_max;
use super::staging::{StagingFile, StagingKey};
use crate::migration::NatsStoreError;
use crate::time;

const TAR_BLOCK_BYTES: usize = 512;
/// Offset of the magic string in a tar header.
const MAGIC_OFFSET: usize = 257;
const MAGIC: &[u8] = b"ustar";
/// Limit for the headers of one file, which the tar reader keeps in memory.
const HEADER_BYTES_MAX: u64 = 64 * 1024;
/// Limit for one file, which is read into memory. A block has 8 MiB, or one message of up to 64 MiB.
const FILE_BYTES_MAX: u64 = 128 * 1024 * 1024;
/// Limit for a configuration or a consumer's state, which take many times their size in memory.
const METADATA_FILE_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// Limit for all those files together.
const METADATA_BYTES_MAX: u64 = 32 * 1024 * 1024;
/// Start of a block that is compressed with S2.
const COMPRESSED_MAGIC: &[u8] = b"cmp\x01";
/// Length of the checksum that ends a block.
const CHECKSUM_BYTES: usize = 8;
/// Limit for a file's name.
const NAME_BYTES_MAX: usize = TAR_BLOCK_BYTES;
/// Disk space that each file counts beyond its content, which bounds their number.
const FILE_OVERHEAD_BYTES: u64 = 8 * 1024;

/// Why a backup cannot be converted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConvertError {
    #[error("error processing backup: {0}")]
    Extract(#[from] ExtractError),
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

/// Why the files of a backup cannot be extracted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ExtractError {
    #[error("it exceeds the storage limit")]
    NoRoom,
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl ConvertError {
    /// The API error for a stream in `storage`.
    pub(super) fn for_client(self, storage: Storage) -> ApiError {
        match self {
            Self::Extract(ExtractError::NoRoom) => no_room(storage),
            other => errors::stream_restore(other),
        }
    }
}

/// Bytes that the files of a backup may still take.
#[derive(Clone, Copy)]
struct Budget {
    /// Their content when unpacked, by the account's and the server's limits.
    content: u64,
    disk: u64,
    metadata: u64,
}

impl Budget {
    fn take_content(&mut self, bytes: u64) -> Result<(), ExtractError> {
        self.content = self.content.checked_sub(bytes).ok_or(ExtractError::NoRoom)?;
        Ok(())
    }

    fn take_file(&mut self, size: u64, is_metadata: bool) -> Result<(), ExtractError> {
        self.take_content(size + TAR_BLOCK_BYTES as u64)?;
        let left = self.disk.checked_sub(size + FILE_OVERHEAD_BYTES);
        self.disk = left.ok_or_else(|| io::Error::other("it needs more than half of the free disk space"))?;
        if is_metadata {
            let left = self.metadata.checked_sub(size + TAR_BLOCK_BYTES as u64);
            let left = left.filter(|_| size <= METADATA_FILE_BYTES_MAX);
            self.metadata = left.ok_or_else(|| io::Error::other("the consumers are too large"))?;
        }
        Ok(())
    }

    /// Counts what the block in `file` grows by when it is read, if it is compressed.
    fn take_unpacked(&mut self, file: &[u8]) -> Result<(), ExtractError> {
        let Some(rest) = file.strip_prefix(COMPRESSED_MAGIC) else {
            return Ok(());
        };
        // A uvarint with the size comes first, which nothing verifies.
        let start = rest.iter().position(|byte| *byte < 0x80).map_or(0, |at| at + 1);
        let packed = rest.get(start..rest.len().saturating_sub(CHECKSUM_BYTES));
        let (packed, size) = (packed.unwrap_or_default(), file.len() as u64);
        let mut records = s2::Reader::new(packed).take(self.content.saturating_add(size + 1));
        let unpacked = io::copy(&mut records, &mut io::sink())?;
        self.take_content(unpacked.saturating_sub(size))
    }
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

fn decompressed(path: &Path, key: &StagingKey) -> io::Result<impl Read + use<>> {
    Ok(s2::Reader::new(BufReader::new(key.open(path)?)))
}

fn is_tar(path: &Path, key: &StagingKey) -> bool {
    let mut header = [0; TAR_BLOCK_BYTES];
    let read = decompressed(path, key).and_then(|mut file| file.read_exact(&mut header));
    read.is_ok() && !header.starts_with(b"NATSARC") && header[MAGIC_OFFSET..].starts_with(MAGIC)
}

/// Replaces the backup in `path` with an archive if it is a tar file. Temporary files have `path` as their name prefix.
/// The stream has `room` bytes of storage.
pub(super) fn convert(path: &Path, key: &StagingKey, room: u64) -> Result<(), ConvertError> {
    if !is_tar(path, key) {
        return Ok(());
    }
    let scratch = ["files", "archive"].map(|extension| path.with_extension(extension));
    // The extracted files, the archive and the restored stream each need about the same space.
    let free = path.parent().and_then(|store| OsDisk.free_bytes(store));
    let budget = Budget {
        content: backup_bytes_max(room),
        disk: free.map_or(u64::MAX, |free| free / 2),
        metadata: METADATA_BYTES_MAX,
    };
    let convert = || -> Result<(), ConvertError> {
        let mut files = Files::new(key.create(&scratch[0])?);
        extract(decompressed(path, key)?, &mut files, budget)?;
        pack(&mut files, key.create(&scratch[1])?)?;
        Ok(fs::rename(&scratch[1], path)?)
    };
    let converted = convert();
    for file in &scratch {
        // The next start removes any leftovers.
        let _ignored = fs::remove_file(file);
    }
    converted
}

/// Adds the regular files of `tar` to `files`.
fn extract(tar: impl Read, files: &mut Files, mut budget: Budget) -> Result<(), ExtractError> {
    let allowance = Cell::new(HEADER_BYTES_MAX);
    let mut tar = tar::Archive::new(LimitedReader(tar, &allowance));
    for entry in tar.entries()? {
        let mut entry = entry?;
        let (name, size) = (entry.path()?.into_owned(), entry.size());
        // The deepest file is `obs/<consumer>/o.dat`.
        let mut parts = name.components().enumerate();
        let is_inside = parts.all(|(depth, part)| depth < 3 && matches!(part, Component::Normal(_)));
        let is_valid = is_inside && name.as_os_str().len() <= NAME_BYTES_MAX;
        if !is_valid || !entry.header().entry_type().is_file() || size > FILE_BYTES_MAX {
            return Err(io::Error::other(format!("unexpected content {name:?}")).into());
        }
        budget.take_file(size, !name.starts_with("msgs"))?;
        allowance.set(size + HEADER_BYTES_MAX);
        let mut content = Vec::new();
        if (entry.read_to_end(&mut content)? as u64) < size {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        budget.take_unpacked(&content)?;
        files.add(name, &content)?;
    }
    // Two empty blocks end a tar file. The reader stops at the first, but also stops silently if the file is truncated
    // between two entries, so check for the second.
    Ok(tar.into_inner().read_exact(&mut [0; TAR_BLOCK_BYTES])?)
}

/// Writes the stream in `files` to `out` as an archive.
fn pack(files: &mut Files, mut out: StagingFile) -> Result<(), ConvertError> {
    let meta = StreamMeta::read(&files.read(Path::new(""), "meta.inf")?);
    let stream = meta.map_err(NatsStoreError::InvalidMeta)?.config.name;
    let (mut packer, now) = (Packer::default(), time::now());
    let last_seq = files.messages(&stream, |message| {
        packer.add(
            message.subject,
            message.ts_ns,
            message.seq,
            message.headers,
            message.payload,
        );
        out.write_all(&packer.take())
    })?;
    let state = StreamState {
        last_seq,
        ..StreamState::default()
    };
    let mut json = Vec::new();
    state.encode(&mut json);
    packer.add(STATE.as_bytes(), now.wall_ns, 0, &[], &json);
    for name in files.consumer_names() {
        let consumer = files.consumer(&stream, &name);
        let (meta, state) = consumer.map_err(|why| ConvertError::DamagedConsumer { name, why })?;
        let name = format!("{CONSUMERS}{}", meta.name);
        packer.add(
            name.as_bytes(),
            now.wall_ns,
            0,
            &[],
            &archived(&meta, &state, now),
        );
    }
    Ok(out.write_all(&packer.finish())?)
}

#[cfg(test)]
mod tests {
    use tar::{EntryType, Header};

    use super::*;

    const AMPLE: Budget = Budget {
        content: 1 << 20,
        disk: u64::MAX,
        metadata: METADATA_BYTES_MAX,
    };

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

    fn extracted(tar: &[u8], budget: Budget) -> Result<Files, ExtractError> {
        let dir = tempfile::tempdir().unwrap();
        let mut files = Files::new(StagingKey::random().create(&dir.path().join("files"))?);
        extract(tar, &mut files, budget).map(|()| files)
    }

    #[test]
    fn only_complete_regular_files_within_the_folder_and_the_budget_are_extracted() {
        let good = tar("obs/c/o.dat", EntryType::Regular);
        let mut files = extracted(&good, AMPLE).unwrap();
        assert_eq!(files.read(Path::new("obs/c"), "o.dat").unwrap(), [7; 10]);
        assert!(extracted(&good, Budget { disk: 9, ..AMPLE }).is_err());
        for cut in [100, TAR_BLOCK_BYTES + 5, 2 * TAR_BLOCK_BYTES] {
            assert!(extracted(&good[..cut], AMPLE).is_err(), "{cut}");
        }
        for (name, kind) in [
            ("../out", EntryType::Regular),
            ("/out", EntryType::Regular),
            ("link", EntryType::Symlink),
        ] {
            let error = extracted(&tar(name, kind), AMPLE).map(drop).unwrap_err();
            assert!(error.to_string().contains("unexpected content"), "{error}");
        }
    }

    #[test]
    fn files_count_against_the_storage_limit_as_they_are_when_unpacked() {
        let extracted = |block: &[u8]| {
            let (mut header, mut builder) = (Header::new_ustar(), tar::Builder::new(Vec::new()));
            header.set_size(block.len() as u64);
            builder.append_data(&mut header, "msgs/1.blk", block).unwrap();
            extracted(&builder.into_inner().unwrap(), AMPLE).map(drop)
        };
        let compressed = |bytes: usize| {
            let mut writer = minlz::Writer::new([COMPRESSED_MAGIC, &[1]].concat());
            writer.write_all(&vec![0; bytes]).unwrap();
            writer.flush().unwrap();
            [&writer.get_mut()[..], &[0; CHECKSUM_BYTES]].concat()
        };
        extracted(&compressed(1 << 19)).unwrap();
        assert!(matches!(
            extracted(&compressed(1 << 21)),
            Err(ExtractError::NoRoom)
        ));
        assert!(matches!(extracted(&vec![0; 1 << 21]), Err(ExtractError::NoRoom)));
    }
}
