//! Causes that pass: no descriptor, no space, no lock. Writing waits and goes on; nothing that was acknowledged is lost, though
//! what a sync could not force out is gone from its file.

#![expect(
    clippy::unwrap_used,
    reason = "a test ends where something is not as it should be"
)]

use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use natterjack_store::disk::sim::{Crash, Faults, SimDisk};
use natterjack_store::{
    Committed, EntryBody, GroupId, Health, IgnoreRemoved, Log, MsgStore, Seq, Store, StoreOptions,
    StreamOptions,
};
use rustix::io::Errno;

use crate::commit::{batch, commit};

const PASSING: [Errno; 6] = [
    Errno::MFILE,
    Errno::NFILE,
    Errno::NOSPC,
    Errno::DQUOT,
    Errno::NOLCK,
    Errno::INTR,
];
const LIMIT: Duration = Duration::from_secs(20);

struct Stream {
    disk: SimDisk,
    store: Store,
    group: Log,
    log: Box<dyn MsgStore>,
}

fn options() -> StoreOptions {
    StoreOptions {
        journal_file_bytes: 64 * 1024,
        reserve_bytes: 4096,
        ..StoreOptions::default()
    }
}

fn open(disk: &SimDisk) -> Store {
    Store::open(Arc::new(disk.clone()), Path::new("/s"), &options()).unwrap()
}

impl Stream {
    fn new() -> Self {
        let disk = SimDisk::default();
        let store = open(&disk);
        let (group, log) = store
            .create_stream(GroupId(1), &StreamOptions::default())
            .unwrap();
        Self {
            disk,
            store,
            group,
            log,
        }
    }

    fn publish(&mut self) {
        let body = EntryBody::Messages(batch(self.log.state().last_seq.next(), &[7; 2000]));
        let entry = commit(&self.group, body).unwrap();
        self.log.append(&entry, &mut IgnoreRemoved);
    }

    /// The same for a message that need not be forced to disk by itself.
    fn publish_relaxed(&mut self) {
        let body = EntryBody::Messages(batch(self.log.state().last_seq.next(), &[9; 2000]));
        let (sender, receiver) = mpsc::channel();
        let done = Box::new(move |outcome| sender.send(outcome).unwrap());
        let index = self.group.append(body.clone(), true, done).unwrap();
        receiver.recv_timeout(LIMIT).unwrap().unwrap();
        self.log.append(&Committed { index, body }, &mut IgnoreRemoved);
    }
}

/// Messages that are there when the disk is opened again.
fn survivors(disk: &SimDisk) -> u64 {
    let store = open(disk);
    let (mut group, mut log) = store.open_stream(GroupId(1), &StreamOptions::default()).unwrap();
    for entry in group.replay() {
        log.append(&entry, &mut IgnoreRemoved);
    }
    let state = log.state();
    assert_eq!(state.msgs, state.last_seq.0, "no gap");
    for seq in 1..=state.last_seq.0 {
        assert_eq!(log.load(Seq(seq)).unwrap().payload().len(), 2000);
    }
    assert_eq!(store.health(), Health::Ok);
    store.shutdown();
    state.msgs
}

#[test]
fn a_failed_sync_with_a_passing_cause_loses_nothing() {
    for errno in PASSING {
        let mut stream = Stream::new();
        (0..5).for_each(|_| stream.publish());
        stream.publish_relaxed();
        stream.disk.fail_with(errno.raw_os_error());
        stream.disk.set_faults(Faults {
            fail_sync_from: Some(stream.disk.operations()),
            ..Faults::default()
        });
        stream.publish();
        let acked = stream.disk.operations();
        assert_eq!(stream.store.health(), Health::Ok, "{errno}");
        assert_eq!(survivors(&stream.disk.crash(acked, Crash::Lose)), 7, "{errno}");
        for seed in 0..20 {
            assert_eq!(
                survivors(&stream.disk.crash(acked, Crash::Seed(seed))),
                7,
                "{errno}"
            );
        }
        // The journal goes on through further files.
        (0..60).for_each(|_| stream.publish());
        let end = stream.disk.operations();
        assert_eq!(survivors(&stream.disk.crash(end, Crash::Lose)), 67, "{errno}");
        stream.store.shutdown();
    }
}

#[test]
fn a_crash_during_the_rewrite_keeps_synced_entries() {
    let mut stream = Stream::new();
    (0..5).for_each(|_| stream.publish());
    let before = stream.disk.operations();
    stream.disk.fail_with(Errno::NOSPC.raw_os_error());
    stream.disk.set_faults(Faults {
        fail_sync_from: Some(before),
        ..Faults::default()
    });
    stream.publish();
    let after = stream.disk.operations();
    for operations in before..=after {
        for crash in [Crash::Lose, Crash::Keep, Crash::Seed(operations as u64)] {
            let kept = survivors(&stream.disk.crash(operations, crash));
            assert!((5..=6).contains(&kept), "{kept} after {operations} {crash:?}");
        }
    }
    stream.store.shutdown();
}

#[test]
fn writing_waits_for_a_free_descriptor() {
    for errno in [Errno::MFILE, Errno::NFILE] {
        let mut stream = Stream::new();
        stream.publish();
        stream.disk.refuse_opening(Some(errno.raw_os_error()));
        let disk = stream.disk.clone();
        let (sender, receiver) = mpsc::channel::<()>();
        let freed = std::thread::spawn(move || {
            // Nobody says anything: this is how long there is none.
            let _silence = receiver.recv_timeout(Duration::from_millis(200));
            disk.refuse_opening(None);
        });
        // More than a file of the journal holds.
        (0..100).for_each(|_| stream.publish());
        freed.join().unwrap();
        drop(sender);
        assert_eq!(stream.store.health(), Health::Ok);
        assert!(!stream.store.take_warnings().is_empty(), "who watches is told");
        let end = stream.disk.operations();
        assert_eq!(survivors(&stream.disk.crash(end, Crash::Lose)), 101);
        stream.store.shutdown();
    }
}

#[test]
fn a_segment_that_could_not_be_forced_out_is_written_again() {
    let mut stream = Stream::new();
    (0..20).for_each(|_| stream.publish());
    stream.disk.fail_with(Errno::DQUOT.raw_os_error());
    let (mut now_ns, applied) = (i64::from(u32::MAX), stream.group.last_index());
    stream.log.upkeep(now_ns);
    stream.store.flush();
    // One sync fails at a time, and it may be that of a file made ahead.
    until("a checkpoint fails", || {
        stream.disk.set_faults(Faults {
            fail_sync_from: Some(stream.disk.operations()),
            ..Faults::default()
        });
        stream.log.checkpoint(applied, Vec::new().into());
        now_ns += 2_000_000_000;
        stream.log.upkeep(now_ns);
        !stream.store.take_warnings().is_empty()
    });
    let end = stream.disk.operations();
    for seed in 0..20 {
        assert_eq!(survivors(&stream.disk.crash(end, Crash::Seed(seed))), 20);
    }
    // Messages are refused until there is room.
    until("the store says so", || stream.store.health() == Health::Full);
    until("messages are taken", || {
        let body = EntryBody::Messages(batch(stream.log.state().last_seq.next(), &[7; 2000]));
        let taken = commit(&stream.group, body).map(|entry| stream.log.append(&entry, &mut IgnoreRemoved));
        taken.is_ok()
    });
    assert_eq!(stream.store.health(), Health::Ok);
    stream.store.shutdown();
}

/// Waits until `is_so`, for as long as the journal's thread may take.
fn until(wanted: &str, mut is_so: impl FnMut() -> bool) {
    let deadline = Instant::now() + LIMIT;
    while !is_so() {
        assert!(Instant::now() < deadline, "{wanted}");
        std::thread::yield_now();
    }
}

/// Network and thinly provisioned disks report missing space at the sync. A small entry then still fits the old file.
#[test]
fn a_rollover_that_runs_out_of_space_leaves_no_damage() {
    let open = |disk: &SimDisk| {
        let store = Store::open_stepped(Arc::new(disk.clone()), Path::new("/s"), &options()).unwrap();
        let log = store.group(GroupId(1)).unwrap();
        (store, log)
    };
    for skipped in 0..12 {
        let disk = SimDisk::default();
        let (store, log) = open(&disk);
        let is_acknowledged = |bytes| {
            let (sender, receiver) = mpsc::channel();
            let done = Box::new(move |outcome| sender.send(outcome).unwrap());
            log.resume();
            log.append(EntryBody::Command(vec![1; bytes].into()), false, done)
                .unwrap();
            store.step();
            receiver.recv_timeout(LIMIT).unwrap().is_ok()
        };
        assert!(is_acknowledged(40_000));
        disk.fail_with(Errno::NOSPC.raw_os_error());
        disk.set_faults(Faults {
            fail_sync_from: Some(disk.operations() + skipped),
            ..Faults::default()
        });
        let mut acknowledged = 1;
        for bytes in [40_000, 8, 40_000] {
            let (start, earlier) = (disk.operations(), acknowledged);
            acknowledged += usize::from(is_acknowledged(bytes));
            for cut in start..=disk.operations() {
                let expected = if cut == disk.operations() {
                    acknowledged
                } else {
                    earlier
                };
                for crash in [Crash::Lose, Crash::Keep, Crash::Seed(cut as u64)] {
                    let (store, mut log) = open(&disk.crash(cut, crash));
                    let case = format!("{skipped} skipped, {bytes} bytes, {crash:?} at {cut}");
                    assert!(log.replay().count() >= expected, "{case}: {:?}", store.health());
                    assert_eq!(store.health(), Health::Ok, "{case}");
                }
            }
        }
        assert!(
            acknowledged >= 3,
            "{skipped}: one failed sync refused several entries"
        );
    }
}
