//! A replica whose stream fits on its disk must never stay full, whatever its leader sends.

#![expect(clippy::unwrap_used, reason = "a test ends at the first unexpected result")]

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use natterjack_store::disk::sim::{Crash, Faults, SimDisk};
use natterjack_store::{
    Committed, EntryBody, GroupId, IgnoreRemoved, Limits, LogBody, LogId, LogIndex, LogRecord, MemberLog,
    MsgStore, Purge, Seq, Store, StoreOptions, StreamOptions,
};

use crate::commit::batch;

const KIB: u64 = 1024;
/// The stream's limit, in messages of 4 KiB. Entry `n` of the log has message `n`.
const MESSAGES_MAX: u64 = 128;

/// A replica on a store without background threads.
struct Replica {
    disk: SimDisk,
    store: Store,
    log: MemberLog,
    stream: Box<dyn MsgStore>,
    /// The last durable entry.
    durable: Arc<AtomicU64>,
    now_ns: i64,
}

fn payload(seq: u64) -> Vec<u8> {
    seq.to_le_bytes().repeat(512)
}

fn body(seq: u64) -> EntryBody {
    EntryBody::Messages(batch(Seq(seq), &payload(seq)))
}

const fn log_id(index: u64) -> LogId {
    LogId {
        term: 1,
        index: LogIndex(index),
    }
}

impl Replica {
    fn new(capacity: u64) -> Self {
        let replica = Self::open(SimDisk::default());
        replica.set_capacity(capacity);
        replica
    }

    fn open(disk: SimDisk) -> Self {
        let options = StoreOptions {
            journal_file_bytes: 64 * KIB,
            reserve_bytes: 64 * KIB,
            ..StoreOptions::default()
        };
        let store = Store::open_stepped(Arc::new(disk.clone()), Path::new("/s"), &options).unwrap();
        let options = StreamOptions {
            segment_bytes: 30 * KIB,
            ..StreamOptions::default()
        };
        let (log, mut stream) = store.open_member_stream(GroupId(1), &options).unwrap();
        let limits = Limits {
            max_msgs: Some(MESSAGES_MAX),
            ..Limits::default()
        };
        stream.set_limits(limits, &mut IgnoreRemoved);
        Self {
            durable: Arc::new(log.last().unwrap_or_default().index.0.into()),
            disk,
            store,
            log,
            stream,
            now_ns: 0,
        }
    }

    fn set_capacity(&self, bytes: u64) {
        self.disk.set_faults(Faults {
            capacity: Some(bytes),
            ..Faults::default()
        });
    }

    fn durable(&self) -> u64 {
        self.durable.load(Ordering::Relaxed)
    }

    fn applied(&self) -> u64 {
        self.stream.state().last_seq.0
    }

    /// Appends entries until `window` are in flight. Returns whether any became durable.
    fn receive(&self, window: u64) -> bool {
        let before = self.durable();
        for index in self.log.last().unwrap_or_default().index.0 + 1..=before + window {
            let durable = Arc::clone(&self.durable);
            let record = LogRecord {
                at: log_id(index),
                body: LogBody::Entry(body(index)),
            };
            let done = move |outcome: Result<(), _>| {
                outcome.unwrap();
                durable.store(index, Ordering::Relaxed);
            };
            self.log.append(vec![record], Box::new(done));
        }
        // A failed write releases the reserve for the next attempt.
        (0..2).for_each(|_| self.store.step());
        self.durable() > before
    }

    fn apply(&mut self, upto: u64) {
        for seq in self.applied() + 1..=upto {
            let (index, body) = (LogIndex(seq), body(seq));
            self.stream.append(&Committed { index, body }, &mut IgnoreRemoved);
        }
    }

    /// Drains the tail, and retries failed writes.
    fn upkeep(&mut self) {
        for _ in 0..2 {
            self.now_ns += 2_000_000_000;
            self.stream.upkeep(self.now_ns);
            self.store.step();
        }
    }

    /// Makes a checkpoint and purges the log.
    fn checkpoint(&mut self) {
        let at = log_id(self.applied());
        // Each attempt retries only some of the writes that failed before the reserve was released.
        let is_saved = (0..10).any(|_| {
            self.stream.checkpoint(at.index, Bytes::new());
            self.upkeep();
            self.stream.checkpointed() == at.index
        });
        assert!(is_saved, "no checkpoint at {at}: {:?}", self.disk.files());
        self.log.purge(at);
        self.store.step();
    }

    /// A replica with a checkpoint of a stream at its limit.
    fn at_limit(capacity: u64) -> Self {
        let mut replica = Self::new(capacity);
        while replica.applied() < MESSAGES_MAX {
            assert!(replica.receive(8));
            replica.apply(replica.durable());
            replica.checkpoint();
        }
        replica
    }

    /// Receives the messages of a snapshot that starts at `first`, as a raft member does.
    fn receive_snapshot(&mut self, first: u64) {
        let damaged = self.stream.lost(1).first().map(|seq| seq.previous());
        self.stream
            .truncate(damaged.unwrap_or_else(|| Seq(self.applied())));
        let front = Purge {
            up_to: Some(Seq(first)),
            ..Purge::default()
        };
        self.stream.purge(&front, &mut IgnoreRemoved);
        for seq in self.applied() + 1..first + MESSAGES_MAX {
            self.apply(seq);
            self.upkeep();
        }
    }

    /// Asserts that the stream is intact and at its limit after a power cut.
    fn assert_stored(&self, first: u64) {
        let reopened = Self::open(self.disk.crash(self.disk.operations(), Crash::Lose));
        let state = reopened.stream.state();
        assert_eq!((state.first_seq.0, state.msgs), (first, MESSAGES_MAX));
        assert_eq!(state.lost_msgs, 0);
        reopened.assert_readable();
    }

    fn assert_readable(&self) {
        let state = self.stream.state();
        assert_eq!(state.first_seq.0 + state.msgs, self.applied() + 1);
        for seq in state.first_seq.0..=self.applied() {
            assert_eq!(self.stream.load(Seq(seq)).unwrap().payload(), payload(seq));
        }
    }
}

#[test]
fn entries_leave_space_for_the_checkpoint_that_frees_them() {
    for kib in (900..1300).step_by(70) {
        for (window, unapplied) in [(1, 0), (1, 40), (20, 0), (400, 0)] {
            let mut replica = Replica::at_limit(kib * KIB);
            for _ in 0..3 {
                let before = replica.applied();
                while replica.receive(window) {
                    replica.apply(replica.durable() - unapplied);
                    replica.upkeep();
                }
                replica.apply(replica.durable());
                assert!(replica.applied() > before, "{kib} KiB, {window} in flight");
                replica.checkpoint();
            }
            replica.assert_stored(replica.applied() + 1 - MESSAGES_MAX);
        }
    }
}

#[test]
fn new_entries_leave_space_for_the_replay() {
    let replica = Replica::at_limit(1200 * KIB);
    assert!(replica.receive(50));
    let mut replica = Replica::open(replica.disk.duplicate());
    while replica.receive(1) {}
    replica.apply(replica.durable());
    replica.checkpoint();
}

#[test]
fn a_snapshot_gets_the_space_of_the_messages_that_it_replaces() {
    for first in [110, 5000] {
        let mut replica = Replica::at_limit(1000 * KIB);
        replica.receive_snapshot(first);
        assert!(!replica.log.is_full());
        replica.checkpoint();
        replica.assert_stored(first);
    }
}

#[test]
fn an_interrupted_snapshot_changes_nothing_on_a_large_disk() {
    let mut replica = Replica::at_limit(4096 * KIB);
    replica.receive_snapshot(5000);
    replica.assert_stored(1);
}

#[test]
fn an_interrupted_snapshot_on_a_small_disk_is_repeated() {
    let mut replica = Replica::at_limit(1000 * KIB);
    let before = replica.disk.operations();
    replica.receive_snapshot(110);
    let mut incomplete = 0;
    for cut in (before..before + 60).chain([replica.disk.operations()]) {
        for crash in [Crash::Keep, Crash::Lose, Crash::Seed(cut as u64)] {
            let mut restarted = Replica::open(replica.disk.crash(cut, crash));
            restarted.set_capacity(1000 * KIB);
            restarted.assert_readable();
            let state = restarted.stream.state();
            assert!(state.first_seq.0 <= 110, "{cut} {crash:?}");
            assert_eq!(state.lost_msgs, u64::from(state.msgs < MESSAGES_MAX));
            incomplete += state.lost_msgs;
            if cut % 10 == 0 {
                restarted.receive_snapshot(110);
                restarted.checkpoint();
                restarted.assert_stored(110);
            }
        }
    }
    assert!(incomplete > 0);
}

#[test]
fn failed_writes_are_retried_together() {
    let mut replica = Replica::new(4096 * KIB);
    replica.set_capacity(0);
    replica.apply(MESSAGES_MAX);
    replica.upkeep();
    replica.set_capacity(4096 * KIB);
    (0..MESSAGES_MAX).for_each(|_| _ = replica.stream.upkeep(replica.now_ns + 1_000_000_000));
    assert!(!replica.stream.upkeep(replica.now_ns + 1_000_000_000).busy);
}

#[test]
fn a_stream_waits_for_its_checkpoint_only_while_space_is_low() {
    for (kib, is_low) in [(1000, true), (50_000, false)] {
        let mut replica = Replica::at_limit(kib * KIB);
        replica.stream.checkpoint(LogIndex(MESSAGES_MAX), Bytes::new());
        replica.apply(1500);
        assert_eq!(replica.stream.is_behind(), is_low);
        assert_eq!(replica.stream.upkeep(0).wants_checkpoint, is_low);
        assert!(!replica.stream.is_behind());
    }
}
