//! A full disk: publishers get an error, reading and deleting go on, and writing resumes by itself once there is space.

#![expect(
    clippy::unwrap_used,
    reason = "a test ends where something is not as it should be"
)]

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use natterjack_store::disk::sim::{Faults, SimDisk};
use natterjack_store::{
    AppendError, Batch, BatchBuilder, EntryBody, GroupId, Health, IgnoreRemoved, Log, MsgStore, NewRecord,
    Purge, Seq, Store, StoreOptions, StreamOptions,
};

use crate::commit::{commit, commit_with};

const CAPACITY: u64 = 400_000;
const MIB: u64 = 1024 * 1024;

struct Stream {
    disk: SimDisk,
    store: Store,
    group: Log,
    log: Box<dyn MsgStore>,
    now_ns: i64,
}

fn one(seq: Seq) -> Batch {
    let mut builder = BatchBuilder::default();
    assert!(builder.push(&NewRecord {
        seq,
        ts_ns: 1,
        subject: b"s",
        payload: &[7; 2000],
        ..NewRecord::default()
    }));
    builder.finish()
}

impl Stream {
    fn new() -> Self {
        let options = StoreOptions {
            journal_file_bytes: 64 * 1024,
            journal_files_max: 2,
            reserve_bytes: 64 * 1024,
            ..StoreOptions::default()
        };
        Self::open(CAPACITY, &options, 32 * 1024)
    }

    fn open(capacity: u64, options: &StoreOptions, segment_bytes: u64) -> Self {
        let disk = SimDisk::default();
        disk.set_faults(Faults {
            capacity: Some(capacity),
            ..Faults::default()
        });
        let store = Store::open(Arc::new(disk.clone()), Path::new("/s"), options).unwrap();
        Self::create(disk, store, segment_bytes)
    }

    fn create(disk: SimDisk, store: Store, segment_bytes: u64) -> Self {
        let stream = StreamOptions {
            segment_bytes,
            ..StreamOptions::default()
        };
        let (group, log) = store.create_stream(GroupId(1), &stream).unwrap();
        Self {
            disk,
            store,
            group,
            log,
            now_ns: 1,
        }
    }

    fn publish(&mut self) -> Result<(), AppendError> {
        let batch = one(self.log.state().last_seq.next());
        let entry = commit_with(&self.group, EntryBody::Messages(batch), || self.store.step())?;
        self.log.append(&entry, &mut IgnoreRemoved);
        Ok(())
    }

    /// Runs the upkeep of an owner.
    fn upkeep(&mut self) {
        self.now_ns += 2_000_000_000;
        if self.log.upkeep(self.now_ns).wants_checkpoint {
            self.log.checkpoint(self.group.last_index(), Vec::new().into());
        }
        self.store.flush();
        self.log.upkeep(self.now_ns);
        self.store.flush();
    }

    fn fill(&mut self) -> u64 {
        for n in 0..10_000 {
            if let Err(error) = self.publish() {
                assert_eq!(error, AppendError::Full);
                return n;
            }
            if n % 8 == 0 {
                self.upkeep();
            }
        }
        panic!("the disk does not fill up");
    }

    /// Publishes until it works again.
    fn resume(&mut self) {
        let deadline = Instant::now() + Duration::from_secs(5);
        while let Err(error) = self.publish() {
            assert_eq!(error, AppendError::Full);
            assert!(
                Instant::now() < deadline,
                "still full, {} bytes in use: {:?}",
                self.disk.used(),
                self.disk.files()
            );
            self.group.resume();
            self.upkeep();
        }
        assert_eq!(self.store.health(), Health::Ok);
    }
}

#[test]
fn publishers_are_refused_at_once_and_reading_continues() {
    let mut stream = Stream::new();
    let count = stream.fill();
    assert!(count > 40, "a quarter of the disk is messages: {count}");
    let start = Instant::now();
    for _ in 0..200 {
        stream.group.resume();
        assert_eq!(stream.publish(), Err(AppendError::Full));
    }
    assert!(start.elapsed() < Duration::from_secs(2));
    assert_eq!(stream.store.health(), Health::Full);
    for seq in 1..=count {
        assert_eq!(stream.log.load(Seq(seq)).unwrap().payload(), [7; 2000]);
    }
    stream.store.shutdown();
}

#[test]
fn a_purge_on_a_full_disk_makes_room() {
    let mut stream = Stream::new();
    for _ in 0..3 {
        let count = stream.fill();
        assert!(count > 20, "{count}");
        let purge = EntryBody::Command(b"purge".as_slice().into());
        assert!(commit(&stream.group, purge).is_ok());
        stream.log.purge(&Purge::default(), &mut IgnoreRemoved);
        stream.resume();
        assert_eq!(stream.log.state().msgs, 1);
    }
    stream.store.shutdown();
}

#[test]
fn a_refused_delta_blocks_only_later_deltas() {
    let mut stream = Stream::new();
    stream.fill();
    let append_delta = |bytes: usize| {
        let (sender, receiver) = std::sync::mpsc::channel();
        let done = Box::new(move |result| sender.send(result).unwrap());
        stream
            .group
            .append_delta(vec![1; bytes].into(), false, done)
            .unwrap();
        receiver.recv().unwrap()
    };
    assert_eq!(append_delta(10), Ok(()), "after refused messages");
    assert_eq!(append_delta(500_000), Err(AppendError::Full));
    stream.disk.set_faults(Faults::default());
    assert_eq!(append_delta(10), Err(AppendError::Full));
    assert!(commit(&stream.group, EntryBody::Command(b"purge".as_slice().into())).is_ok());
    stream.group.resume();
    assert_eq!(append_delta(10), Ok(()));
    stream.store.shutdown();
}

#[test]
fn the_journal_itself_gives_way_on_a_small_disk() {
    let mut stream = Stream::open(
        24 * MIB,
        &StoreOptions {
            journal_file_bytes: 32 * MIB,
            reserve_bytes: 8 * MIB,
            ..StoreOptions::default()
        },
        0,
    );
    for _ in 0..2 {
        stream.fill();
        let purge = EntryBody::Command(b"purge".as_slice().into());
        assert!(commit(&stream.group, purge).is_ok());
        stream.log.purge(&Purge::default(), &mut IgnoreRemoved);
        stream.resume();
        for _ in 0..500 {
            stream.publish().unwrap();
        }
    }
    stream.store.shutdown();
}

#[test]
fn writing_resumes_when_there_is_more_space() {
    let mut stream = Stream::new();
    let count = stream.fill();
    stream.disk.set_faults(Faults::default());
    stream.resume();
    assert_eq!(stream.log.state().msgs, count + 1);
    stream.store.shutdown();
}

#[test]
fn a_store_is_healthy_again_without_a_message() {
    let mut stream = Stream::new();
    stream.fill();
    assert_eq!(stream.store.health(), Health::Full);
    stream.disk.set_faults(Faults::default());
    let deadline = Instant::now() + Duration::from_secs(10);
    while stream.store.health() != Health::Ok {
        assert!(Instant::now() < deadline, "still full");
        stream.upkeep();
    }
    stream.store.shutdown();
}

#[test]
fn messages_behind_refused_ones_are_refused_until_the_owner_knows() {
    let mut stream = Stream::new();
    stream.fill();
    let last = stream.log.state().last_seq;
    stream.disk.set_faults(Faults::default());
    // There is room again, but what follows a refused message has a sequence behind it.
    let other = stream.store.group(GroupId(9)).unwrap();
    let deadline = Instant::now() + Duration::from_secs(5);
    while stream.store.health() == Health::Full {
        assert!(Instant::now() < deadline);
        assert_eq!(stream.publish(), Err(AppendError::Full));
        stream.upkeep();
        other.resume();
        let _full_for_a_while = commit(&other, EntryBody::Messages(one(Seq(1))));
    }
    assert_eq!(stream.publish(), Err(AppendError::Full));
    stream.group.resume();
    stream.publish().unwrap();
    assert_eq!(stream.log.state().last_seq, last.next());
    assert_eq!(stream.log.state().num_deleted, 0);
    stream.store.shutdown();
}

#[test]
fn a_stream_without_anything_to_free_leaves_the_reserve_to_one_that_was_purged() {
    let disk = SimDisk::default();
    disk.set_faults(Faults {
        capacity: Some(24 * MIB),
        ..Faults::default()
    });
    let options = StoreOptions {
        journal_file_bytes: MIB,
        journal_files_max: 8,
        reserve_bytes: 2 * MIB,
        ..StoreOptions::default()
    };
    let store = Store::open(Arc::new(disk.clone()), Path::new("/s"), &options).unwrap();
    let stream = StreamOptions {
        segment_bytes: MIB,
        ..StreamOptions::default()
    };
    let mut streams: Vec<_> = (1..=4)
        .map(|n| store.create_stream(GroupId(n), &stream).unwrap())
        .collect();
    let publish = |(group, log): &mut (Log, Box<dyn MsgStore>)| -> Result<(), AppendError> {
        let entry = commit(group, EntryBody::Messages(one(log.state().last_seq.next())))?;
        log.append(&entry, &mut IgnoreRemoved);
        Ok(())
    };
    let mut now_ns = 1;
    let mut upkeep = |streams: &mut Vec<(Log, Box<dyn MsgStore>)>| {
        now_ns += 2_000_000_000;
        for (group, log) in streams {
            if log.upkeep(now_ns).wants_checkpoint {
                log.checkpoint(group.last_index(), Vec::new().into());
            }
        }
        store.flush();
    };
    while streams.iter_mut().all(|s| publish(s).is_ok()) {}
    for _ in 0..5 {
        upkeep(&mut streams);
    }
    let (group, log) = &mut streams[0];
    let half = Seq(log.state().last_seq.0 / 2);
    group.resume();
    let purge = EntryBody::Command(b"purge".as_slice().into());
    assert!(commit(group, purge).is_ok(), "a purge is taken on a full disk");
    log.purge(
        &Purge {
            up_to: Some(half),
            ..Purge::default()
        },
        &mut IgnoreRemoved,
    );
    let deadline = Instant::now() + Duration::from_secs(5);
    while publish(&mut streams[0]).is_err() {
        assert!(
            Instant::now() < deadline,
            "still full, {} bytes in use",
            disk.used()
        );
        streams[0].0.resume();
        upkeep(&mut streams);
    }
    store.shutdown();
}

/// Returns a stream whose first segment is sparse, on a disk without room for its copy. The store has no threads, since
/// the journal's preallocation would take and release space meanwhile.
fn sparse_stream_without_room() -> Stream {
    let disk = SimDisk::default();
    let store = Store::open_stepped(Arc::new(disk.clone()), Path::new("/s"), &StoreOptions::default());
    let mut stream = Stream::create(disk, store.unwrap(), 4 * MIB);
    (0..2500).for_each(|_| stream.publish().unwrap());
    (0..2).for_each(|_| stream.upkeep());
    let most = Purge {
        up_to: Some(Seq(1200)),
        ..Purge::default()
    };
    stream.log.purge(&most, &mut IgnoreRemoved);
    stream.disk.set_faults(Faults {
        capacity: Some(stream.disk.used() + MIB),
        ..Faults::default()
    });
    stream
}

fn segment_files(disk: &SimDisk) -> usize {
    let files = disk.files().into_iter();
    files
        .filter(|(path, _)| path.extension().is_some_and(|e| e == "dat"))
        .count()
}

fn failed_rewrites(store: &Store) -> usize {
    let warnings = store.take_warnings();
    warnings.iter().filter(|text| text.contains("rewriting")).count()
}

#[test]
fn a_failed_rewrite_leaves_no_partial_file() {
    let mut stream = sparse_stream_without_room();
    let before = segment_files(&stream.disk);
    stream.disk.set_faults(Faults {
        fail_sync_from: Some(0),
        ..Faults::default()
    });
    stream.upkeep();
    assert_eq!(failed_rewrites(&stream.store), 1);
    assert_eq!(segment_files(&stream.disk), before);
}

#[test]
fn a_failed_rewrite_is_retried_after_a_delay() {
    let mut stream = sparse_stream_without_room();
    let before = segment_files(&stream.disk);
    for _ in 0..10 {
        stream.log.upkeep(stream.now_ns);
    }
    assert_eq!(failed_rewrites(&stream.store), 1);

    stream.disk.set_faults(Faults::default());
    let due_ns = stream.log.next_upkeep_ns().unwrap();
    assert_eq!(due_ns, stream.now_ns + 1_000_000_000);
    stream.log.upkeep(due_ns);
    assert_eq!(segment_files(&stream.disk), before + 1);
    assert!(stream.log.next_upkeep_ns().unwrap() > due_ns);
}

/// No segment becomes empty, so only a rewrite can free space.
#[test]
fn a_rewrite_gets_the_reserve_of_a_full_disk() {
    let disk = SimDisk::default();
    disk.set_faults(Faults {
        capacity: Some(6 * MIB),
        ..Faults::default()
    });
    let options = StoreOptions {
        journal_file_bytes: 64 * 1024,
        journal_files_max: 2,
        reserve_bytes: 2 * MIB,
        ..StoreOptions::default()
    };
    let store = Store::open_stepped(Arc::new(disk.clone()), Path::new("/s"), &options).unwrap();
    let mut stream = Stream::create(disk, store, 4 * MIB);
    let keep = stream.fill() * 2 / 5;
    let purge = Purge {
        keep,
        ..Purge::default()
    };
    stream.log.purge(&purge, &mut IgnoreRemoved);
    stream.resume();
    assert_eq!(stream.log.state().msgs, keep + 1);
}
