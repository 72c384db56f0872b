//! Every later version must open the replicas that this version wrote. `tests/store/replicas` has their files after a kill:
//! `plain`, and `sealed` with a key. A version that changes the format adds another folder:
//! `cargo test -p natterjack-store --test store -- --ignored leave_replicas`.

#![expect(
    clippy::unwrap_used,
    reason = "a test ends where something is not as it should be"
)]

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};

use bytes::Bytes;
use natterjack_store::{
    BatchBuilder, Committed, Encryption, EntryBody, GroupId, Health, IgnoreRemoved, Key, LogBody, LogId,
    LogIndex, LogRecord, NewRecord, OsDisk, Seq, Store, StoreOptions, StreamOptions,
};

const STREAM: GroupId = GroupId(2);
const META: GroupId = GroupId(0);
/// Entries of the stream; every fourth is the replication's own.
const LAST: u64 = 20;
const SAVED: u64 = 10;
const PURGED: u64 = 5;

fn kept() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/store/replicas")
}

fn open(folder: &Path, kind: &str) -> Store {
    let encryption = (kind == "sealed").then(|| Encryption {
        key: Key::new("of the example"),
        previous: None,
        cipher: natterjack_store::Cipher::default(),
    });
    let options = StoreOptions {
        journal_file_bytes: 8 * 1024,
        reserve_bytes: 4 * 1024,
        encryption,
        ..StoreOptions::default()
    };
    Store::open(Arc::new(OsDisk), folder, &options).unwrap()
}

fn record(n: u64) -> LogRecord {
    let at = LogId {
        term: 1 + n / 8,
        index: LogIndex(n),
    };
    if n.is_multiple_of(4) {
        let body = LogBody::Own(Bytes::from(format!("own {n}")));
        return LogRecord { at, body };
    }
    let mut batch = BatchBuilder::default();
    assert!(batch.push(&NewRecord {
        seq: Seq(n - n / 4),
        ts_ns: 1,
        subject: b"s",
        payload: format!("message {n}").as_bytes(),
        ..NewRecord::default()
    }));
    let body = LogBody::Entry(EntryBody::Messages(batch.finish()));
    LogRecord { at, body }
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &to);
        } else {
            fs::copy(entry.path(), to).unwrap();
        }
    }
}

#[test]
#[ignore = "writes the examples that the other test reads"]
fn leave_replicas() {
    for kind in ["plain", "sealed"] {
        let folder = tempfile::tempdir().unwrap();
        let store = open(folder.path(), kind);
        let meta = store.member_group(META).unwrap();
        meta.save(LogIndex(3), b"list");
        let (log, mut messages) = store
            .create_member_stream(STREAM, &StreamOptions::default())
            .unwrap();
        for n in 1..=LAST {
            let (sender, receiver) = mpsc::channel();
            let record = record(n);
            log.append(
                vec![record.clone()],
                Box::new(move |told| sender.send(told).unwrap()),
            );
            receiver.recv().unwrap().unwrap();
            if let LogBody::Entry(body) = record.body
                && n <= SAVED
            {
                let index = record.at.index;
                messages.append(&Committed { index, body }, &mut IgnoreRemoved);
            }
        }
        messages.checkpoint(LogIndex(SAVED), Bytes::from_static(b"state"));
        store.flush();
        log.purge(record(PURGED).at);
        log.save_vote(Bytes::from_static(b"vote"), Box::new(|told| told.unwrap()));
        store.flush();
        copy(folder.path(), &kept().join(kind));
        store.shutdown();
    }
}

#[test]
fn replicas_of_earlier_versions_open_whole() {
    for kind in ["plain", "sealed"] {
        let folder = tempfile::tempdir().unwrap();
        copy(&kept().join(kind), folder.path());
        let store = open(folder.path(), kind);
        let meta = store.member_group(META).unwrap();
        assert_eq!(meta.checkpoint().unwrap().1, b"list".as_slice());
        let alone = store.open_stream(STREAM, &StreamOptions::default());
        assert_eq!(alone.unwrap_err().kind(), std::io::ErrorKind::Unsupported);
        let (log, messages) = store
            .open_member_stream(STREAM, &StreamOptions::default())
            .unwrap();
        assert_eq!(log.vote().unwrap(), b"vote".as_slice());
        assert_eq!(log.purged(), Some(record(PURGED).at));
        assert_eq!(
            log.checkpoint().unwrap(),
            &(LogIndex(SAVED), Bytes::from_static(b"state"))
        );
        let entries = log.read(LogIndex(1)..LogIndex(99), usize::MAX).unwrap();
        let expected: Vec<_> = (PURGED + 1..=LAST).map(record).collect();
        assert_eq!(entries, expected);
        assert_eq!(messages.state().msgs, SAVED - SAVED / 4);
        assert_eq!(store.health(), Health::Ok);
        store.shutdown();
    }
}

#[test]
fn segments_of_a_sole_replica_outlive_its_journal_and_checkpoints() {
    let folder = tempfile::tempdir().unwrap();
    let names = |dir: &Path| Vec::from_iter(fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()));
    let streams = folder.path().join("streams");
    copy(&kept().join("plain/streams"), &streams);
    for name in ["CHECKPOINT", "CHECKPOINT.copy"] {
        fs::remove_file(names(&streams)[0].join(name)).unwrap();
    }
    let store = open(folder.path(), "plain");
    drop(
        store
            .open_sole_member_stream(STREAM, &StreamOptions::default())
            .unwrap(),
    );
    let aside = store
        .quarantine(&store.stray(STREAM).unwrap(), "it starts empty")
        .unwrap();
    let files = names(&aside.unwrap());
    assert!(
        files
            .iter()
            .any(|file| file.to_string_lossy().ends_with(".dat.damaged")),
        "{files:?}"
    );
    store.shutdown();
}
