//! Folders are synced late, but before anything depends on their creation or removal.

#![expect(
    clippy::unwrap_used,
    reason = "a test ends where something is not as it should be"
)]

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use natterjack_store::disk::sim::{Crash, SimDisk};
use natterjack_store::{EntryBody, GroupId, Health, Log, Store, StoreOptions, StreamOptions};

use crate::commit::commit;

const CATALOG: GroupId = GroupId(1);
const STREAM: GroupId = GroupId(2);

fn open(disk: &SimDisk) -> (Store, Log) {
    let store = Store::open(
        Arc::new(disk.clone()),
        Path::new("/a/s"),
        &StoreOptions::default(),
    )
    .unwrap();
    let catalog = store.group(CATALOG).unwrap();
    (store, catalog)
}

/// Calls `check` with the number of operations and the reopened store, for power cuts from operation `first` on.
fn each_crash(disk: &SimDisk, first: usize, check: impl Fn(usize, &Store, &mut Log)) {
    for at in first..=disk.operations() {
        for crash in (0..8).map(Crash::Seed).chain([Crash::Lose]) {
            let (store, mut catalog) = open(&disk.crash(at, crash));
            assert_eq!(store.health(), Health::Ok, "{at} {crash:?}");
            check(at, &store, &mut catalog);
            store.shutdown();
        }
    }
}

#[test]
fn the_first_entry_and_checkpoint_of_a_new_store_survive_a_power_cut() {
    let disk = SimDisk::default();
    let (store, catalog) = open(&disk);
    let entry = commit(&catalog, EntryBody::Command(b"create".as_slice().into())).unwrap();
    let acknowledged_at = disk.operations();
    catalog.save(entry.index, b"state");
    store.shutdown();
    each_crash(&disk, 0, |at, _, catalog| {
        assert!(
            at < acknowledged_at || catalog.last_index() == entry.index,
            "{at}"
        );
        assert!(at < disk.operations() || catalog.checkpoint().is_some());
    });
}

fn labelled() -> StreamOptions {
    StreamOptions {
        label: b"S".as_slice().into(),
        ..StreamOptions::default()
    }
}

#[test]
fn a_stream_without_files_stays_deleted_without_being_disowned() {
    let disk = SimDisk::default();
    let (store, catalog) = open(&disk);
    let (_, stream) = store.create_stream(STREAM, &labelled()).unwrap();
    let created = commit(&catalog, EntryBody::Command(b"create".as_slice().into())).unwrap();
    catalog.save(created.index, b"created");
    store.flush();
    let deleted = commit(&catalog, EntryBody::Command(b"delete".as_slice().into())).unwrap();
    assert!(!stream.has_files());
    let acknowledged_at = disk.operations();
    stream.destroy();
    catalog.save(deleted.index, b"deleted");
    store.shutdown();
    each_crash(&disk, acknowledged_at, |at, store, catalog| {
        let deletions: BTreeSet<GroupId> = catalog.replay().map(|_| STREAM).collect();
        store.finish_deletions(&deletions).unwrap();
        assert_eq!(store.streams().unwrap(), [], "{at}");
    });
}

#[test]
fn a_folder_with_files_is_not_removed_for_a_logged_deletion() {
    let disk = SimDisk::default();
    let (store, _) = open(&disk);
    let (log, mut stream) = store.create_stream(STREAM, &labelled()).unwrap();
    let entry = commit(&log, EntryBody::Command(b"change".as_slice().into())).unwrap();
    stream.checkpoint(entry.index, b"state".as_slice().into());
    assert!(stream.has_files());
    store.shutdown();
    let (store, _) = open(&disk);
    store.finish_deletions(&BTreeSet::from([STREAM])).unwrap();
    assert!(store.open_stream(STREAM, &labelled()).unwrap().1.has_files());
    store.shutdown();
}
