//! Large messages that leave are not read again: their segment's index knows what they count for.

#![expect(
    clippy::unwrap_used,
    reason = "a test ends where something is not as it should be"
)]

use std::io::IoSlice;
use std::path::Path;
use std::sync::Arc;

use natterjack_store::disk::sim::SimDisk;
use natterjack_store::{
    BatchBuilder, Committed, Disk as _, EntryBody, GroupId, IgnoreRemoved, Limits, Log, LogIndex, MsgStore,
    NewRecord, Seq, Storage, Store, StoreOptions, StreamOptions, accounted,
};

use crate::commit::commit;

const STREAM: GroupId = GroupId(1);
const MESSAGES: u64 = 40;

fn open(disk: &SimDisk) -> Store {
    Store::open(Arc::new(disk.clone()), Path::new("/s"), &StoreOptions::default()).unwrap()
}

fn options() -> StreamOptions {
    StreamOptions {
        segment_bytes: 1,
        ..StreamOptions::default()
    }
}

fn payload(seq: u64) -> Vec<u8> {
    vec![7; usize::try_from(2000 + seq).unwrap()]
}

fn messages() -> EntryBody {
    let mut builder = BatchBuilder::default();
    for seq in 1..=MESSAGES {
        assert!(builder.push(&NewRecord {
            seq: Seq(seq),
            ts_ns: i64::try_from(seq).unwrap(),
            subject: format!("s.{}", seq % 7).as_bytes(),
            headers: if seq % 3 == 0 { b"NATS/1.0\r\n\r\n" } else { b"" },
            payload: &payload(seq),
            ..NewRecord::default()
        }));
    }
    EntryBody::Messages(builder.finish())
}

fn append(group: &Log, log: &mut dyn MsgStore) {
    let entry = commit(group, messages()).unwrap();
    log.append(&entry, &mut IgnoreRemoved);
}

/// Stores all messages in segments, and closes the store.
fn closed_store() -> SimDisk {
    let disk = SimDisk::default();
    let store = open(&disk);
    let (group, mut log) = store.create_stream(STREAM, &options()).unwrap();
    append(&group, log.as_mut());
    log.checkpoint(group.last_index(), b"".as_slice().into());
    store.flush();
    log.upkeep(1 << 40);
    store.shutdown();
    drop((group, log));
    disk
}

#[test]
fn sizes_of_unreadable_messages_are_known() {
    let disk = closed_store();
    for (path, len) in disk.files() {
        // All behind the header of the file.
        if path.extension().is_some_and(|e| e == "dat") {
            (32..len).for_each(|byte| assert!(disk.flip(&path, byte, 3)));
        }
    }
    let store = open(&disk);
    let (_group, mut log) = store.open_stream(STREAM, &options()).unwrap();
    for seq in 1..=MESSAGES {
        let before = log.state();
        assert_eq!((before.first_seq, before.msgs), (Seq(seq), MESSAGES + 1 - seq));
        if seq > 1 {
            assert_eq!(before.first_ts_ns, i64::try_from(seq).unwrap());
        }
        let headers = if seq % 3 == 0 { 12 } else { 0 };
        let bytes = accounted(Storage::File, 3, headers, payload(seq).len());
        assert!(log.load(Seq(seq)).is_err(), "message {seq} cannot be read");
        assert!(log.remove(Seq(seq), false, &mut IgnoreRemoved));
        assert_eq!(log.state().bytes, before.bytes - bytes, "message {seq}");
    }
    store.shutdown();
}

/// Bytes of the messages before `end`.
fn bytes_before(end: u64) -> u64 {
    let headers = |seq: u64| if seq.is_multiple_of(3) { 12 } else { 0 };
    let all = (1..end).map(|seq| accounted(Storage::File, 3, headers(seq), payload(seq).len()));
    all.sum()
}

#[test]
fn a_replica_counts_right_again_once_damage_is_replaced() {
    for is_removed in [false, true] {
        let disk = SimDisk::default();
        let store = open(&disk);
        let (member, mut log) = store
            .create_member_stream(STREAM, &StreamOptions::default())
            .unwrap();
        let index = LogIndex(1);
        log.append(
            &Committed {
                index,
                body: messages(),
            },
            &mut IgnoreRemoved,
        );
        log.checkpoint(index, b"".as_slice().into());
        store.flush();
        log.upkeep(1 << 40);
        store.shutdown();
        drop((member, log));
        let files = disk.files();
        let (path, _) = files
            .iter()
            .find(|(path, _)| path.extension().is_some_and(|e| e == "dat"))
            .unwrap();
        assert!(disk.flip(path, 50_000, 3));
        let store = open(&disk);
        let (_member, mut log) = store
            .open_member_stream(STREAM, &StreamOptions::default())
            .unwrap();
        let damaged = (1..=MESSAGES).find(|seq| log.load(Seq(*seq)).is_err()).unwrap();
        let mut have = damaged - 1;
        if is_removed {
            let limits = Limits {
                max_bytes: Some(u64::MAX),
                ..Limits::default()
            };
            log.set_limits(limits, &mut IgnoreRemoved);
            // Nobody knows what it counted for: that limit may take too much from now on.
            assert!(log.remove(Seq(damaged), false, &mut IgnoreRemoved));
            assert_eq!(log.lost(1), [Seq(0)]);
            have = 0;
        }
        log.truncate(Seq(have));
        let state = log.state();
        assert_eq!((state.msgs, state.lost_msgs), (have, 0));
        assert_eq!(state.bytes, bytes_before(have + 1));
        assert_eq!(state.num_subjects, have.min(7));
        store.shutdown();
    }
}

#[test]
fn a_truncated_replica_needs_a_checkpoint_at_the_same_index() {
    let disk = SimDisk::default();
    let store = open(&disk);
    let (_member, mut log) = store.create_member_stream(STREAM, &options()).unwrap();
    let (index, body) = (LogIndex(1), messages());
    log.append(&Committed { index, body }, &mut IgnoreRemoved);
    // The first checkpoint begins before the truncation.
    log.checkpoint(index, b"".as_slice().into());
    store.flush();
    log.truncate(Seq(9));
    log.upkeep(1 << 40);
    assert_eq!(log.checkpointed(), LogIndex(0));
    log.checkpoint(index, b"".as_slice().into());
    store.flush();
    log.upkeep(1 << 40);
    assert_eq!(log.checkpointed(), index);
    store.shutdown();
}

#[test]
fn counts_are_right_after_a_short_segment_is_truncated() {
    let disk = closed_store();
    let mut segments = disk.files();
    segments.retain(|(path, _)| path.extension().is_some_and(|e| e == "dat"));
    segments.sort_unstable();
    let (path, len) = &segments[segments.len() / 2];
    let content = disk.content(path).unwrap();
    disk.remove(path).unwrap();
    let half = &mut [IoSlice::new(&content[..len / 2])];
    disk.open(path).unwrap().write_at(half, 0).unwrap();
    let store = open(&disk);
    let (_group, mut log) = store.open_stream(STREAM, &options()).unwrap();
    let have = log.lost(1)[0].previous();
    assert!(have > Seq(0), "an empty stream would show nothing");
    log.truncate(have);
    assert_eq!(log.state().bytes, bytes_before(have.0 + 1));
    let subjects = (0..7).filter_map(|n| log.subject_state(format!("s.{n}").as_bytes()));
    assert_eq!(subjects.map(|subject| subject.count).sum::<u64>(), have.0);
    store.shutdown();
}
