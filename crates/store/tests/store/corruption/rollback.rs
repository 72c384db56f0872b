//! Journals that look whole and are not: put back to an earlier state, or without a file that was still needed. The store
//! reports both, and takes no crash for either.

#![expect(
    clippy::unwrap_used,
    reason = "a test ends where something is not as it should be"
)]

use std::io::IoSlice;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use bytes::Bytes;
use natterjack_store::disk::sim::{Crash, SimDisk};
use natterjack_store::{
    Disk, EntryBody, GroupId, Health, LogBody, LogId, LogIndex, LogRecord, MemberLog, Store, StoreOptions,
    fsck,
};

use crate::commit::commit;

const ROOT: &str = "/s";
const JOURNAL: &str = "/s/journal";
const WITNESS: &str = "/s/WITNESS";
const GROUP: GroupId = GroupId(1);
/// Longest wait for the journal's thread, on the busiest machine.
const LIMIT: Duration = Duration::from_secs(60);

fn open(disk: &SimDisk) -> Store {
    let options = StoreOptions {
        journal_file_bytes: 16 * 1024,
        reserve_bytes: 4 * 1024,
        ..StoreOptions::default()
    };
    Store::open_stepped(Arc::new(disk.clone()), Path::new(ROOT), &options).unwrap()
}

/// Appends `count` entries, each with a sync of its own. A few fill a file.
fn append(store: &Store, log: &MemberLog, count: u64) {
    for _ in 0..count {
        let record = LogRecord {
            at: LogId {
                term: 1,
                index: LogIndex(log.last().map_or(0, |last| last.index.0) + 1),
            },
            body: LogBody::Own(Bytes::from(vec![1; 1000])),
        };
        log.append(vec![record], Box::new(|told| told.unwrap()));
        store.step();
    }
}

/// Paths and contents of the journal's files.
fn journal(disk: &SimDisk) -> Vec<(PathBuf, Vec<u8>)> {
    let paths = disk.files().into_iter().map(|(path, _)| path);
    paths
        .filter(|path| path.starts_with(JOURNAL))
        .map(|path| (path.clone(), disk.content(&path).unwrap()))
        .collect()
}

fn put_back(disk: &SimDisk, files: &[(PathBuf, Vec<u8>)]) {
    for (path, content) in files {
        let file = disk.open(path).unwrap();
        file.write_at(&mut [IoSlice::new(content)], 0).unwrap();
    }
}

fn put_folder_back(disk: &SimDisk, files: &[(PathBuf, Vec<u8>)]) {
    for (path, _) in journal(disk) {
        disk.remove(&path).unwrap();
    }
    put_back(disk, files);
}

/// Asserts that fsck and a start report `text`, that the replica doubts, and that the next start finds no new damage.
fn assert_noticed(disk: &SimDisk, text: &str) {
    let checked: Arc<dyn Disk> = Arc::new(disk.clone());
    let found = fsck::check(&checked, Path::new(ROOT), None).unwrap().damage;
    assert!(found.iter().any(|line| line.contains(text)), "{found:?}");
    let store = open(disk);
    let reports = store.damage(0);
    assert!(reports.iter().any(|line| line.contains(text)), "{reports:?}");
    store.shutdown();
    // The replica was not opened, and must still learn of the loss.
    let store = open(disk);
    assert_eq!(store.health(), Health::Ok);
    let log = store.member_group(GROUP).unwrap();
    assert!(log.damage().is_some());
    log.renew(Bytes::from_static(b"in doubt"), false).unwrap();
    store.shutdown();
    let store = open(disk);
    assert_eq!(store.health(), Health::Ok);
    assert_eq!(store.member_group(GROUP).unwrap().damage(), None);
    store.shutdown();
}

#[test]
fn an_old_journal_folder_is_damage() {
    // Within one file, and across several.
    for later in [1, 40] {
        let disk = SimDisk::default();
        let store = open(&disk);
        let log = store.member_group(GROUP).unwrap();
        append(&store, &log, 2);
        let old = journal(&disk);
        append(&store, &log, later);
        store.shutdown();
        put_folder_back(&disk, &old);
        assert_noticed(&disk, "put back to an earlier state");
    }
}

#[test]
fn an_old_newest_file_is_damage() {
    let disk = SimDisk::default();
    let store = open(&disk);
    let log = store.member_group(GROUP).unwrap();
    append(&store, &log, 2);
    let mut old = journal(&disk);
    old.retain(|(path, _)| path.extension().is_some_and(|end| end == "jnl"));
    log.save_vote(Bytes::from_static(b"vote"), Box::new(|told| told.unwrap()));
    store.shutdown();
    put_back(&disk, &old);
    assert_noticed(&disk, "put back to an earlier state");
}

#[test]
fn a_lost_file_with_only_a_newer_vote_is_damage() {
    let disk = SimDisk::default();
    let store = open(&disk);
    let [log, busy] = [GROUP, GroupId(2)].map(|id| store.member_group(id).unwrap());
    // The first file keeps the replica's entries and its earlier vote.
    append(&store, &log, 2);
    append(&store, &busy, 25);
    log.save_vote(Bytes::from_static(b"newer vote"), Box::new(|told| told.unwrap()));
    append(&store, &busy, 25);
    store.shutdown();
    let has_vote = |(_, content): &(PathBuf, Vec<u8>)| content.windows(10).any(|w| w == b"newer vote");
    let (path, _) = journal(&disk).into_iter().find(has_vote).unwrap();
    disk.remove(&path).unwrap();
    assert_noticed(&disk, &path.file_name().unwrap().to_string_lossy());
}

#[test]
fn a_running_store_writes_the_witness_once_and_rests() {
    let disk = SimDisk::default();
    let store = Store::open(Arc::new(disk.clone()), Path::new(ROOT), &StoreOptions::default()).unwrap();
    let group = store.group(GROUP).unwrap();
    commit(&group, EntryBody::Command(b"one".as_slice().into())).unwrap();
    let began = Instant::now();
    while disk
        .content(Path::new(WITNESS))
        .is_none_or(|content| content.is_empty())
    {
        assert!(began.elapsed() < LIMIT, "no witness");
        // Poll: the simulated disk does not announce writes.
        sleep(Duration::from_millis(50));
    }
    let before = disk.operations();
    // Longer than the delay of another write.
    sleep(Duration::from_millis(1500));
    assert_eq!(disk.operations(), before);
    store.shutdown();
}

/// Asserts that no crash after any operation on `disk` looks like damage, at the next start or the one after it.
fn assert_no_alarm(disk: &SimDisk) {
    for operations in 0..=disk.operations() {
        for crash in [Crash::Lose, Crash::Keep, Crash::Seed(operations as u64)] {
            let mut left = disk.crash(operations, crash);
            for start in 1..=2 {
                let store = open(&left);
                let place = format!("start {start} after {crash:?} at {operations}");
                assert_eq!(store.health(), Health::Ok, "{place}");
                left = left.crash(left.operations(), Crash::Lose);
            }
        }
    }
}

/// A journal that has removed its last files uses their frame numbers again.
#[test]
fn freed_files_raise_no_alarm() {
    let mut disk = SimDisk::default();
    // More files than the journal keeps for reuse, then fewer entries than the witness has seen.
    for count in [24, 0, 2] {
        let store = open(&disk);
        let mut group = store.group(GROUP).unwrap();
        group.replay().for_each(drop);
        group.save(group.last_index(), b"state");
        store.step();
        for _ in 0..count {
            let body = EntryBody::Command(vec![1; 5000].into());
            group.append(body, false, Box::new(|told| told.unwrap())).unwrap();
            store.step();
        }
        store.shutdown();
        assert_no_alarm(&disk);
        disk = disk.crash(disk.operations(), Crash::Keep);
    }
}

#[test]
fn files_freed_between_needed_ones_raise_no_alarm() {
    let disk = SimDisk::default();
    let store = open(&disk);
    let [idle, busy] = [GROUP, GroupId(2)].map(|id| store.member_group(id).unwrap());
    append(&store, &idle, 2);
    for _ in 0..3 {
        append(&store, &busy, 25);
        let last = busy.last().unwrap();
        busy.save(last.index, b"state");
        busy.purge(last);
    }
    store.shutdown();
    assert!(store.journal_stats().files < 12);
    assert_no_alarm(&disk);
}

#[test]
fn a_lost_newest_or_witness_raises_no_alarm() {
    for lost in ["/s/journal/NEWEST", WITNESS] {
        let disk = SimDisk::default();
        let store = open(&disk);
        append(&store, &store.member_group(GROUP).unwrap(), 40);
        store.shutdown();
        disk.remove(Path::new(lost)).unwrap();
        for _ in 0..2 {
            let store = open(&disk);
            assert_eq!(store.health(), Health::Ok, "{lost}");
            store.shutdown();
        }
    }
}
