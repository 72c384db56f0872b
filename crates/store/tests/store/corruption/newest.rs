//! A journal file is missing or cut short: the store says so, and replicas do not trust their votes until they
//! have made their logs anew.

#![expect(
    clippy::unwrap_used,
    reason = "a test ends where something is not as it should be"
)]

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};

use bytes::Bytes;
use natterjack_store::{
    GroupId, Health, LogBody, LogId, LogIndex, LogRecord, MemberLog, OsDisk, Store, StoreOptions,
};

const GROUPS: [GroupId; 2] = [GroupId(1), GroupId(2)];

fn open(folder: &Path) -> Store {
    let options = StoreOptions {
        journal_file_bytes: 16 * 1024,
        reserve_bytes: 4 * 1024,
        ..StoreOptions::default()
    };
    Store::open(Arc::new(OsDisk), folder, &options).unwrap()
}

fn append(log: &MemberLog, index: u64) {
    let (sender, receiver) = mpsc::channel();
    let record = LogRecord {
        at: LogId {
            term: 1,
            index: LogIndex(index),
        },
        body: LogBody::Own(Bytes::from(vec![1; 1000])),
    };
    log.append(vec![record], Box::new(move |told| sender.send(told).unwrap()));
    receiver.recv().unwrap().unwrap();
}

/// Replicas with several journal files. The last has only their votes.
fn replicas() -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    let store = open(folder.path());
    let logs = GROUPS.map(|id| store.member_group(id).unwrap());
    let count = journal(folder.path()).len();
    for index in 1.. {
        logs.iter().for_each(|log| append(log, index));
        if journal(folder.path()).len() > count + 2 {
            break;
        }
    }
    for log in &logs {
        log.save_vote(Bytes::from_static(b"vote"), Box::new(|told| told.unwrap()));
    }
    store.shutdown();
    folder
}

/// Journal files with entries, in order. The next one may be there and empty.
fn journal(folder: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(folder.join("journal")) else {
        return Vec::new();
    };
    let is_used = |path: &PathBuf| {
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        let id = name.strip_prefix("J-").and_then(|n| n.strip_suffix(".jnl"));
        let id = id.and_then(|id| u64::from_str_radix(id, 16).ok());
        let content = fs::read(path).unwrap();
        id.is_some_and(|id| content.get(8..16) == Some(&id.to_le_bytes()))
    };
    let mut files: Vec<PathBuf> = entries
        .map(|entry| entry.unwrap().path())
        .filter(is_used)
        .collect();
    files.sort_unstable();
    files
}

fn damage(store: &Store) -> [Option<&'static str>; 2] {
    GROUPS.map(|id| store.member_group(id).unwrap().damage())
}

#[test]
fn a_lost_newest_file_is_damage() {
    type Lose = fn(&Path);
    let ways: [(&str, Lose); 3] = [
        ("missing", |path| fs::remove_file(path).unwrap()),
        ("empty", |path| drop(fs::File::create(path).unwrap())),
        ("cut short", |path| {
            let file = fs::File::options().write(true).open(path).unwrap();
            file.set_len(8192).unwrap();
        }),
    ];
    for (way, lose) in ways {
        let folder = replicas();
        let newest = journal(folder.path()).pop().unwrap();
        lose(&newest);
        let store = open(folder.path());
        let Health::Damaged(reports) = store.health() else {
            panic!("{way}: nobody says so");
        };
        let name = newest.file_name().unwrap().to_string_lossy().into_owned();
        assert!(reports[0].contains(&name), "{way}: {reports:?}");
        assert!(damage(&store).iter().all(Option::is_some), "{way}");
        store.shutdown();
    }
}

/// The oldest file has the only head. Without it the log passed for one that was never replicated: no vote, and empty entries
/// in place of the lost ones.
#[test]
fn a_lost_oldest_file_is_damage() {
    let folder = tempfile::tempdir().unwrap();
    let store = open(folder.path());
    let logs = GROUPS.map(|id| store.member_group(id).unwrap());
    for index in 1..30 {
        logs.iter().for_each(|log| append(log, index));
    }
    store.shutdown();
    drop((logs, store));
    fs::remove_file(&journal(folder.path())[0]).unwrap();
    let store = open(folder.path());
    assert!(damage(&store).iter().all(Option::is_some));
    store.shutdown();
}

#[test]
fn an_unnoticed_loss_is_reported_to_the_replica_at_the_next_start() {
    let folder = replicas();
    fs::remove_file(journal(folder.path()).pop().unwrap()).unwrap();
    let store = open(folder.path());
    let first = store.member_group(GROUPS[0]).unwrap();
    first.renew(Bytes::from_static(b"in doubt"), false).unwrap();
    // Enough for further files, so that the journal would like to free the first ones.
    (1..40).for_each(|index| append(&first, index));
    first.save(LogIndex(39), b"state");
    store.flush();
    first.purge(LogId {
        term: 1,
        index: LogIndex(39),
    });
    store.shutdown();
    drop((first, store));
    let store = open(folder.path());
    assert_eq!(store.health(), Health::Ok);
    let [first, second] = damage(&store);
    assert_eq!(first, None);
    assert!(second.is_some());
    store.shutdown();
}

#[test]
fn stores_of_earlier_versions_get_the_name() {
    let folder = replicas();
    fs::remove_file(folder.path().join("journal/NEWEST")).unwrap();
    let store = open(folder.path());
    assert_eq!((store.health(), damage(&store)), (Health::Ok, [None; 2]));
    store.shutdown();
    drop(store);
    fs::remove_file(journal(folder.path()).pop().unwrap()).unwrap();
    let store = open(folder.path());
    assert!(matches!(store.health(), Health::Damaged(_)));
    store.shutdown();
}

#[test]
fn files_freed_by_an_earlier_version_are_not_missed() {
    let folder = replicas();
    let name = folder.path().join("journal/NEWEST");
    let before = fs::read(&name).unwrap();
    let named = journal(folder.path()).pop().unwrap();
    let store = open(folder.path());
    for id in GROUPS {
        let log = store.member_group(id).unwrap();
        let last = log.last().unwrap().index.0;
        (last + 1..last + 40).for_each(|index| append(&log, index));
        log.save(LogIndex(last + 39), b"state");
        store.flush();
        log.purge(LogId {
            term: 1,
            index: LogIndex(last + 30),
        });
    }
    store.flush();
    store.shutdown();
    fs::remove_file(named).unwrap();
    fs::write(name, before).unwrap();
    let store = open(folder.path());
    assert_eq!((store.health(), damage(&store)), (Health::Ok, [None; 2]));
    store.shutdown();
}
