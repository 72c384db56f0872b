//! A slow disk without a write cache, such as a cloud volume: a direct write takes all the time, and its sync none.

#![expect(clippy::unwrap_used, reason = "a failed set-up fails the test")]

use std::sync::{Arc, mpsc};
use std::time::Duration;

use natterjack_store::{EntryBody, GroupId, Log, Store, StoreOptions};

use super::probe::{Event, ProbeDisk};
use crate::commit::commit;

const LATENCY: Duration = Duration::from_millis(200);

/// An entry that is large enough for direct I/O.
fn entry() -> EntryBody {
    EntryBody::Command(vec![1; 20_000].into())
}

fn after_one_commit(check: impl FnOnce(&ProbeDisk, &Store, &Log)) {
    let (folder, disk) = (tempfile::tempdir().unwrap(), ProbeDisk::default());
    disk.0.direct_latency.set(LATENCY).unwrap();
    let store = Store::open(Arc::new(disk.clone()), folder.path(), &StoreOptions::default()).unwrap();
    let log = store.group(GroupId(1)).unwrap();
    commit(&log, entry()).unwrap();
    check(&disk, &store, &log);
    store.shutdown();
}

fn direct_writes(disk: &ProbeDisk) -> usize {
    let events = disk.0.events.lock();
    events
        .values()
        .flatten()
        .filter(|event| matches!(event, Event::DirectWrite))
        .count()
}

#[test]
fn the_sync_time_includes_the_direct_write() {
    after_one_commit(|_, store, _| assert!(store.journal_stats().sync_time >= LATENCY));
}

#[test]
fn a_commit_after_an_unsynced_entry_avoids_direct_io() {
    after_one_commit(|disk, store, log| {
        assert_eq!(direct_writes(disk), 1);
        let (sender, written) = mpsc::channel();
        let done = Box::new(move |outcome| sender.send(outcome).unwrap());
        log.append(entry(), true, done).unwrap();
        written.recv().unwrap().unwrap();
        commit(log, entry()).unwrap();
        assert_eq!(direct_writes(disk), 1, "{:?}", store.journal_stats());
    });
}
