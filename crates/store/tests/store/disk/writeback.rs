//! Segments reach the device in small steps, so that the journal's syncs never wait behind a whole file.

#![expect(
    clippy::unwrap_used,
    reason = "a test ends where something is not as it should be"
)]

use std::sync::Arc;

use natterjack_store::{
    EntryBody, GroupId, IgnoreRemoved, MsgStore, Seq, Store, StoreOptions, StreamOptions,
};

use super::probe::{Event, ProbeDisk};
use crate::commit::{batch_of, commit};

const MIB: u64 = 1 << 20;
const BATCH: u64 = 200;
/// Enough for one sealed segment.
const COUNT: u64 = 170 * BATCH;

/// Bytes that do not compress.
fn payload(seq: u64) -> Vec<u8> {
    let word = |n: u64| crc32fast::hash(&(seq << 8 | n).to_le_bytes()).wrapping_pow(3);
    (0..128).flat_map(|n| word(n).to_le_bytes()).collect()
}

fn settle(store: &Store, stream: &mut dyn MsgStore, now_ns: i64) {
    for _ in 0..3 {
        stream.upkeep(now_ns);
        store.flush();
    }
}

/// Returns the size of the largest flush among `events`, and the bytes flushed in all.
///
/// A sync always counts as a flush. Starting writeback only counts if the writes are `paced` by arriving messages: a
/// rewrite would start all of it at once, and so fill the device's queue.
fn flushed(events: &[Event], paced: bool) -> (u64, u64) {
    let (mut written, mut flushed, mut largest) = (0, 0, 0);
    for event in events {
        let until = match event {
            Event::Write(range) => {
                written = range.end;
                continue;
            }
            Event::Writeback(range) if paced && range.start <= flushed => range.end,
            Event::Writeback(_) | Event::DirectWrite => continue,
            Event::Sync => written,
        };
        largest = largest.max(until.saturating_sub(flushed));
        flushed = flushed.max(until);
    }
    (largest, flushed)
}

fn check(compress: bool) {
    let (folder, disk) = (tempfile::tempdir().unwrap(), ProbeDisk::default());
    let store = Store::open(Arc::new(disk.clone()), folder.path(), &StoreOptions::default()).unwrap();
    let (log, mut stream) = store
        .create_stream(GroupId(1), &StreamOptions::default())
        .unwrap();
    stream.set_compression(compress);
    for first in (1..=COUNT).step_by(BATCH.try_into().unwrap()) {
        let body = EntryBody::Messages(batch_of(first..first + BATCH, payload));
        stream.append(&commit(&log, body).unwrap(), &mut IgnoreRemoved);
        settle(&store, stream.as_mut(), 1);
    }
    let is_kept = |seq: &u64| seq % 4 == 1;
    for seq in (1..=COUNT).filter(|seq| !is_kept(seq)) {
        assert!(stream.remove(Seq(seq), false, &mut IgnoreRemoved));
    }
    for minutes in 1..4 {
        settle(&store, stream.as_mut(), minutes * 60_000_000_000);
    }
    for seq in (1..=COUNT).filter(is_kept) {
        assert_eq!(stream.load(Seq(seq)).unwrap().payload(), payload(seq));
    }
    store.shutdown();

    let events = disk.0.events.lock();
    let mut first_segment = events.iter().filter(|(path, _)| {
        let name = path.file_name().unwrap().to_str().unwrap();
        name.starts_with("seg-0000000000000001-") && path.extension().unwrap() == "dat"
    });
    for (paced, total_min) in [(true, 15 * MIB), (false, 3 * MIB)] {
        let (path, events) = first_segment.next().unwrap();
        let (largest, total) = flushed(events, paced);
        assert!(
            largest < 2 * MIB && total > total_min,
            "{}: {largest} of {total}",
            path.display()
        );
    }
}

#[test]
fn appends_and_rewrites_are_flushed_in_steps() {
    check(false);
    check(true);
}
