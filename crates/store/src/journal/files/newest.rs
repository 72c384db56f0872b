//! The file `NEWEST`, which lets recovery detect lost journal files. It names the current file, whose loss no later
//! file would reveal, and lists the earlier files that are still needed, since a lost file looks like a freed one. It
//! also records the LSN of a loss, so that each affected replica learns that its vote or entries may be gone, even
//! after more restarts.

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::codec::{Decoder, Encoder, unknown_format};
use crate::disk::stored::read_if_found;
use crate::disk::{Disk, DiskFile, ZEROS};

const NAME: &str = "NEWEST";
const MAGIC: [u8; 8] = *b"NJNEWE01";
/// Prefix of the magic in every version; two digits follow.
const MAGIC_PREFIX: &[u8] = b"NJNEWE";
/// Offset of the second copy.
const SECOND_AT: usize = 4096;
const FILE_BYTES: u64 = 2 * SECOND_AT as u64;
/// Bytes that the checksum covers.
const CHECKED_BYTES: usize = 40;
/// Maximum number of needed files that a copy lists, so that it fits in one page.
const NEEDED_MAX: usize = 500;

/// Content of a copy.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Record {
    /// Write counter. The copy with the higher value is current.
    pub(crate) count: u64,
    /// Id of the current journal file; 0 if no file is needed.
    pub(crate) id: u64,
    /// Size of that file when it became current, bytes. Files never shrink.
    pub(crate) bytes: u64,
    /// Highest LSN that may be lost. A replica without a later hard state cannot trust its vote or log.
    pub(crate) lost_lsn: u64,
    /// Journal files that must exist. The list may be incomplete; earlier versions wrote none.
    pub(crate) needed: Vec<u64>,
}

impl Record {
    fn encode(&self) -> Vec<u8> {
        let mut out = MAGIC.to_vec();
        for field in [self.count, self.id, self.bytes, self.lost_lsn] {
            out.extend_from_slice(&field.to_le_bytes());
        }
        let mut list = Encoder::default();
        list.len(self.needed.len().min(NEEDED_MAX));
        for id in self.needed.iter().take(NEEDED_MAX) {
            list.u64(*id);
        }
        let crc = list_checksum(&out, &list.0);
        list.u32(crc);
        out.extend_from_slice(&crc32fast::hash(&out).to_le_bytes());
        out.extend_from_slice(&list.0);
        out
    }

    fn decode(copy: &[u8]) -> Option<Self> {
        let (checked, rest) = copy.split_at_checked(CHECKED_BYTES)?;
        let number = |at: usize| checked[at..at + 8].try_into().ok().map(u64::from_le_bytes);
        let mut rest = Decoder(rest);
        let crc = rest.u32()?;
        if !checked.starts_with(&MAGIC) || crc32fast::hash(checked) != crc {
            return None;
        }
        Some(Self {
            count: number(8)?,
            id: number(16)?,
            bytes: number(24)?,
            lost_lsn: number(32)?,
            needed: decode_needed(checked, rest.0).unwrap_or_default(),
        })
    }
}

/// Checksum of a list of needed files. It covers the `checked` fields too, so that a torn write cannot pair them with the
/// list of another write.
fn list_checksum(checked: &[u8], list: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(checked);
    hasher.update(list);
    hasher.finalize()
}

/// Decodes the list at the start of `bytes`, if it belongs to the `checked` fields.
fn decode_needed(checked: &[u8], bytes: &[u8]) -> Option<Vec<u64>> {
    let mut fields = Decoder(bytes);
    let count = fields.count().filter(|count| *count <= NEEDED_MAX)?;
    let needed = (0..count).map(|_| fields.u64()).collect::<Option<Vec<u64>>>()?;
    let list = bytes.get(..bytes.len() - fields.0.len())?;
    (fields.u32()? == list_checksum(checked, list)).then_some(needed)
}

/// Result of reading both copies.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Copies {
    /// The newer intact copy.
    pub(crate) record: Record,
    /// Whether both copies are intact. If not, the current journal file may be later than the one named.
    pub(crate) both_intact: bool,
}

/// Reads `NEWEST` in the journal's folder. Stores of earlier versions have none.
///
/// # Errors
/// On an I/O error, and when a later version wrote the file.
pub(crate) fn read(disk: &dyn Disk, dir: &Path) -> io::Result<Copies> {
    let path = dir.join(NAME);
    let content = read_if_found(disk, &path)?.unwrap_or_default().bytes;
    let copies = [&content[..], content.get(SECOND_AT..).unwrap_or_default()];
    if let Some(magic) = unknown_magic(copies) {
        return Err(unknown_format(&path, magic));
    }
    let found = copies.map(Record::decode);
    let newer = found.iter().flatten().max_by_key(|record| record.count);
    Ok(Copies {
        record: newer.cloned().unwrap_or_default(),
        both_intact: found.iter().all(Option::is_some),
    })
}

/// Recognises the magic of a later version. Both copies must have it.
fn unknown_magic([first, second]: [&[u8]; 2]) -> Option<[u8; 8]> {
    let magic = *first.first_chunk::<8>()?;
    let digits = magic.strip_prefix(MAGIC_PREFIX)?;
    let is_later = magic != MAGIC && digits.iter().all(u8::is_ascii_digit);
    (is_later && second.starts_with(&magic)).then_some(magic)
}

/// Writer of `NEWEST`.
#[derive(Debug)]
pub(crate) struct Newest {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    file: Option<Arc<dyn DiskFile>>,
    record: Record,
    /// Whether a failed write may have left a newer copy than `record` in the file.
    has_failed_write: bool,
}

impl Newest {
    pub(crate) fn new(disk: Arc<dyn Disk>, dir: &Path, record: Record) -> Self {
        Self {
            disk,
            dir: dir.to_owned(),
            file: None,
            record,
            has_failed_write: false,
        }
    }

    pub(crate) const fn record(&self) -> &Record {
        &self.record
    }

    /// Durably records file `id`, of size `bytes`, as current, with the list of `needed` files.
    ///
    /// # Errors
    /// On an I/O error. `NEWEST` may then name either file, until a retry or [`Self::roll_back`] succeeds.
    pub(super) fn set_current(&mut self, id: u64, bytes: u64, needed: Vec<u64>) -> io::Result<()> {
        self.write(Record {
            id,
            bytes,
            needed,
            ..self.record
        })
    }

    /// Durably replaces what a failed write may have left with the last successful record.
    pub(super) fn roll_back(&mut self) -> io::Result<()> {
        if self.has_failed_write {
            self.write(self.record.clone())?;
        }
        Ok(())
    }

    /// Overwrites the older copy with `record`. A new file is allocated first, and gets both copies.
    pub(crate) fn write(&mut self, record: Record) -> io::Result<()> {
        let count = self.record.count + 1;
        let record = Record { count, ..record };
        let file = match &self.file {
            Some(file) => Arc::clone(file),
            None => self.disk.open(&self.dir.join(NAME))?,
        };
        let is_new = file.len()? < FILE_BYTES;
        if is_new {
            // Allocate first: on a full disk the journal file is removed again, so no copy may name it.
            file.write_at(&mut [IoSlice::new(&ZEROS), IoSlice::new(&ZEROS)], 0)?;
        }
        self.has_failed_write = true;
        let copy = record.encode();
        for (n, at) in [(0, 0), (1, SECOND_AT as u64)] {
            if is_new || count % 2 == n {
                let rest = &ZEROS[copy.len()..];
                file.write_at(&mut [IoSlice::new(&copy), IoSlice::new(rest)], at)?;
            }
        }
        file.sync_data()?;
        if is_new {
            self.disk.sync_dir(&self.dir)?;
        }
        self.file = Some(file);
        self.record = record;
        self.has_failed_write = false;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::sim::{Crash, SimDisk};

    fn written(ids: std::ops::RangeInclusive<u64>) -> SimDisk {
        let disk = SimDisk::default();
        disk.create_dir_all(Path::new("/j")).unwrap();
        disk.sync_dir(Path::new("/")).unwrap();
        let mut newest = Newest::new(Arc::new(disk.clone()), Path::new("/j"), Record::default());
        ids.for_each(|id| newest.set_current(id, 100 * id, (0..10 * id).collect()).unwrap());
        disk
    }

    #[test]
    fn latest_write_wins() {
        let Copies { record, both_intact } = read(&written(3..=7), Path::new("/j")).unwrap();
        assert_eq!(
            (record.id, record.bytes, record.lost_lsn, both_intact),
            (7, 700, 0, true)
        );
    }

    #[test]
    fn a_long_list_of_needed_files_is_cut() {
        let Copies { record, both_intact } = read(&written(59..=60), Path::new("/j")).unwrap();
        assert_eq!(
            (record.id, record.needed.len(), both_intact),
            (60, NEEDED_MAX, true)
        );
    }

    #[test]
    fn an_interrupted_write_leaves_the_one_before() {
        let before = written(3..=6).operations();
        let disk = written(3..=7);
        for cut in before..=disk.operations() {
            for seed in 0..20 {
                let after = disk.crash(cut, Crash::Seed(seed));
                let record = read(&after, Path::new("/j")).unwrap().record;
                assert!([6, 7].contains(&record.id), "{record:?}");
                let is_own = record.needed.iter().copied().eq(0..10 * record.id);
                assert!(is_own || record.needed.is_empty(), "{record:?}");
                assert!(cut < disk.operations() || record.id == 7, "{record:?}");
            }
        }
    }

    #[test]
    fn damage_in_a_copy_is_noticed() {
        let disk = written(3..=7);
        assert!(disk.flip(&Path::new("/j").join(NAME), SECOND_AT + 17, 1));
        let Copies { record, both_intact } = read(&disk, Path::new("/j")).unwrap();
        assert_eq!((record.id, both_intact), (6, false));
    }
}
