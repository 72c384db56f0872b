//! A system that maps no more files: segments are written and read all the same.

#![expect(
    clippy::unwrap_used,
    reason = "a test ends where something is not as it should be"
)]

use std::io::{self, IoSlice};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use natterjack_store::{
    Disk, DiskFile, EntryBody, GroupId, Health, IgnoreRemoved, OsDisk, Seq, Store, StoreOptions,
    StreamOptions,
};

use crate::commit::{batch, commit};

/// A disk whose mappings can be switched off.
#[derive(Debug, Clone, Default)]
struct Unmapped(Arc<AtomicBool>);

#[derive(Debug)]
struct File(Arc<dyn DiskFile>, Arc<AtomicBool>);

impl Disk for Unmapped {
    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        OsDisk.create_dir_all(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        OsDisk.list(path)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(File(OsDisk.open(path)?, Arc::clone(&self.0))))
    }

    fn open_existing(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(File(OsDisk.open_existing(path)?, Arc::clone(&self.0))))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        OsDisk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        OsDisk.remove(path)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        OsDisk.remove_dir_all(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        OsDisk.sync_dir(path)
    }
}

impl DiskFile for File {
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.0.read_at(buffer, offset)
    }

    fn write_at(&self, slices: &mut [IoSlice<'_>], offset: u64) -> io::Result<()> {
        self.0.write_at(slices, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn reserve(&self, len: u64) -> io::Result<()> {
        self.0.reserve(len)
    }

    fn map(&self, len: usize) -> io::Result<Bytes> {
        if self.1.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        self.0.map(len)
    }
}

fn check(compress: bool) {
    const COUNT: u64 = 400;
    let folder = tempfile::tempdir().unwrap();
    let disk = Unmapped::default();
    let options = StreamOptions {
        segment_bytes: 32 * 1024,
        ..StreamOptions::default()
    };
    let open = || Store::open(Arc::new(disk.clone()), folder.path(), &StoreOptions::default()).unwrap();
    let store = open();
    let (group, mut log) = store.create_stream(GroupId(1), &options).unwrap();
    log.set_compression(compress);
    for seq in 1..=COUNT {
        // Half way there are no mappings left.
        disk.0.store(seq > COUNT / 2, Ordering::Relaxed);
        let entry = commit(
            &group,
            EntryBody::Messages(batch(Seq(seq), &seq.to_le_bytes().repeat(200))),
        )
        .unwrap();
        log.append(&entry, &mut IgnoreRemoved);
        if seq % 50 == 0 {
            log.checkpoint(group.last_index(), Vec::new().into());
            store.flush();
            log.upkeep(i64::try_from(seq).unwrap() << 32);
            store.flush();
            log.upkeep(i64::try_from(seq).unwrap() << 32);
        }
    }
    assert_eq!(
        store.take_warnings(),
        Vec::<String>::new(),
        "every segment is written"
    );
    let all_there = |log: &dyn natterjack_store::MsgStore| {
        for seq in (1..=COUNT).rev().chain(1..=COUNT) {
            assert_eq!(
                log.load(Seq(seq)).unwrap().payload(),
                seq.to_le_bytes().repeat(200)
            );
        }
    };
    all_there(log.as_ref());
    store.shutdown();
    drop((group, log, store));
    let store = open();
    let (mut group, mut log) = store.open_stream(GroupId(1), &options).unwrap();
    for entry in group.replay() {
        log.append(&entry, &mut IgnoreRemoved);
    }
    all_there(log.as_ref());
    assert_eq!((log.state().msgs, store.health()), (COUNT, Health::Ok));
    store.shutdown();
}

#[test]
fn segments_are_written_and_read_without_mappings() {
    check(false);
    check(true);
}
