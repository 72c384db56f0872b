//! Folders are synced late, but before anything depends on their creation or removal.

#![expect(
    clippy::unwrap_used,
    reason = "a test ends where something is not as it should be"
)]

use std::path::Path;
use std::sync::Arc;

use natterjack_store::disk::sim::{Crash, SimDisk};
use natterjack_store::{EntryBody, GroupId, Health, Log, Store, StoreOptions};

use crate::commit::commit;

const CATALOG: GroupId = GroupId(1);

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
