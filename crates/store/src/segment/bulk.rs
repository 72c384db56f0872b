//! Writes large or unread messages to a segment with direct I/O. Consumers that keep up have read them from memory by
//! then, so caching them would only evict other data from the page cache.

use std::io::{self, IoSlice};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::disk::direct::DirectWriter;
use crate::disk::{DiskFile, write_behind};

/// Minimum size of a direct write, bytes.
const BULK_BYTES_MIN: u64 = 256 * 1024;
/// Largest size of one write, bytes.
const WRITE_BYTES: usize = 1024 * 1024;
/// The size while the worker keeps up. A sync of the journal waits for the write before it in the disk's queue.
const SHORT_WRITE_BYTES: usize = 128 * 1024;
/// Size of a job from which the worker counts as behind, bytes.
const BEHIND_BYTES: u64 = 1536 * 1024;

/// Buffer for direct writes.
#[derive(Debug)]
pub(super) struct BulkWriter(Mutex<DirectWriter>);

impl Default for BulkWriter {
    fn default() -> Self {
        Self(Mutex::new(DirectWriter::new(WRITE_BYTES)))
    }
}

impl BulkWriter {
    /// Writes `parts`, of `total` bytes, at `at`; `may_bypass` allows direct I/O.
    pub(super) fn write(
        &self,
        file: &dyn DiskFile,
        parts: &[Bytes],
        total: u64,
        may_bypass: bool,
        at: u64,
    ) -> io::Result<()> {
        if total < BULK_BYTES_MIN || !may_bypass {
            return write_plain(file, parts, at);
        }
        let write_bytes = if total < BEHIND_BYTES {
            SHORT_WRITE_BYTES
        } else {
            WRITE_BYTES
        };
        self.0
            .lock()
            .write(file, at, parts.iter().map(Bytes::as_ref), write_bytes)
    }
}

fn write_plain(file: &dyn DiskFile, records: &[Bytes], at: u64) -> io::Result<()> {
    let mut slices: Vec<IoSlice<'_>> = records.iter().map(|r| IoSlice::new(r)).collect();
    write_behind(file, &mut slices, at)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{Disk as _, OsDisk};

    #[test]
    fn writes_at_any_offset_read_back() {
        let folder = tempfile::tempdir().unwrap();
        let file = OsDisk.open(&folder.path().join("segment")).unwrap();
        let bulk = BulkWriter::default();
        let (mut at, mut expected) = (32, vec![0; 32]);
        file.write_at(&mut [IoSlice::new(&expected)], 0).unwrap();
        for (n, size) in [
            (100u8, 8 * 1024),
            (3, 2_000_000),
            (1, 512),
            (130, 4096 + 40),
            (9, 100_000),
        ] {
            let records: Vec<Bytes> = (0..n).map(|i| Bytes::from(vec![i ^ n; size])).collect();
            let total = records.iter().map(|r| r.len() as u64).sum();
            file.reserve(at + total).unwrap();
            // Map the file first: the mapping must show the write afterwards.
            let before = file.map(usize::try_from(at + total).unwrap()).unwrap();
            assert!(before[usize::try_from(at).unwrap()..].iter().all(|b| *b == 0));
            let large = crate::segment::index::collector::are_large(records.len(), total);
            bulk.write(file.as_ref(), &records, total, large, at).unwrap();
            records.iter().for_each(|r| expected.extend_from_slice(r));
            at += total;
            assert_eq!(before, expected);
            file.sync_data().unwrap();
            assert_eq!(crate::disk::read_open(file.as_ref()).unwrap(), expected);
        }
    }
}
