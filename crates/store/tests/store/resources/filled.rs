//! A stream on real files whose messages are mostly in sealed segments. Damage to those shows who reads them.

#![expect(
    clippy::unwrap_used,
    reason = "a test ends where something is not as it should be"
)]

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use natterjack_store::{
    BatchBuilder, EntryBody, GroupId, IgnoreRemoved, Log, MsgStore, NewRecord, OsDisk, Seq, Store,
    StoreOptions, StreamOptions, SyncMode,
};
use tempfile::TempDir;

use crate::commit::commit;

const STREAM: GroupId = GroupId(1);
pub(super) const MESSAGES: u64 = 20_000;
pub(super) const SEGMENT_BYTES: u64 = 256 * 1024;
const BATCH: u64 = 500;
const SUBJECTS: u64 = 100;
/// Every so many messages one is deleted.
const GONE: u64 = 10;
const PAYLOAD: [u8; 64] = [7; 64];

pub(super) fn subject(seq: u64) -> String {
    format!("orders.{}.{}", seq % 5, seq % SUBJECTS)
}

fn options() -> StreamOptions {
    StreamOptions {
        segment_bytes: SEGMENT_BYTES,
        ..StreamOptions::default()
    }
}

fn open_store(folder: &Path) -> Store {
    let options = StoreOptions {
        sync: SyncMode::Interval(Duration::from_secs(3600)),
        ..StoreOptions::default()
    };
    Store::open(Arc::new(OsDisk), folder, &options).unwrap()
}

fn batch(first: u64) -> EntryBody {
    let mut builder = BatchBuilder::default();
    for seq in first..first + BATCH {
        assert!(builder.push(&NewRecord {
            seq: Seq(seq),
            ts_ns: 1,
            subject: subject(seq).as_bytes(),
            payload: &PAYLOAD,
            ..NewRecord::default()
        }));
    }
    EntryBody::Messages(builder.finish())
}

fn fill(store: &Store, group: &Log, log: &mut dyn MsgStore) {
    for first in (1..=MESSAGES).step_by(usize::try_from(BATCH).unwrap()) {
        let body = batch(first);
        log.append(&commit(group, body).unwrap(), &mut IgnoreRemoved);
        log.upkeep(1);
    }
    for seq in (GONE..=MESSAGES).step_by(usize::try_from(GONE).unwrap()) {
        assert!(log.remove(Seq(seq), false, &mut IgnoreRemoved));
    }
    // Idle long enough for all of it to go to segments, and a full one to be sealed.
    for now in [2, 3, 4] {
        log.upkeep(now * 2_000_000_000);
        store.flush();
    }
    log.checkpoint(group.last_index(), Vec::new().into());
    store.flush();
    log.upkeep(9_000_000_000);
}

/// The sequences that were not deleted.
pub(super) fn live() -> impl Iterator<Item = u64> {
    (1..=MESSAGES).filter(|seq| !seq.is_multiple_of(GONE))
}

/// Returns the folder of a closed store.
pub(super) fn create() -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    let store = open_store(folder.path());
    let (group, mut log) = store.create_stream(STREAM, &options()).unwrap();
    fill(&store, &group, log.as_mut());
    store.shutdown();
    folder
}

pub(super) fn open(folder: &Path) -> (Store, Log, Box<dyn MsgStore>) {
    let store = open_store(folder);
    let (group, log) = store.open_stream(STREAM, &options()).unwrap();
    (store, group, log)
}

/// The files of the sealed segments that end in `extension`, in their order.
pub(super) fn sealed(folder: &Path, extension: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(folder.join("streams/00000001")).unwrap();
    let mut paths: Vec<_> = entries
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|end| end == "idx"))
        .map(|path| path.with_extension(extension))
        .collect();
    paths.sort();
    assert!(paths.len() > 5, "{paths:?}");
    paths
}

/// Changes a byte of every message in sealed segments.
pub(super) fn damage_sealed(folder: &Path) {
    let mut damaged = 0;
    for path in sealed(folder, "dat") {
        let mut content = std::fs::read(&path).unwrap();
        let mut at = 0;
        while let Some(found) = content[at..].windows(PAYLOAD.len()).position(|w| w == PAYLOAD) {
            at += found;
            content[at] ^= 1;
            at += PAYLOAD.len();
            damaged += 1;
        }
        std::fs::write(&path, content).unwrap();
    }
    assert!(
        damaged > MESSAGES / 2,
        "{damaged} messages are in sealed segments"
    );
}
