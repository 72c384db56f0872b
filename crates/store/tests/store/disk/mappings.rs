//! A system that maps no more files: segments are written and read all the same.

#![expect(
    clippy::unwrap_used,
    reason = "a test ends where something is not as it should be"
)]

use std::sync::Arc;
use std::sync::atomic::Ordering;

use natterjack_store::{EntryBody, GroupId, Health, IgnoreRemoved, Seq, Store, StoreOptions, StreamOptions};

use super::probe::ProbeDisk;
use crate::commit::{batch, commit};

fn check(compress: bool) {
    const COUNT: u64 = 400;
    let folder = tempfile::tempdir().unwrap();
    let disk = ProbeDisk::default();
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
        disk.0.refuses_mappings.store(seq > COUNT / 2, Ordering::Relaxed);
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
