//! A replica's log on a full disk: entries wait for space in order, and a purge frees space for them.

use super::*;
use crate::disk::sim::Faults;

/// The last entry of the checkpoint in [`Filled`].
const SAVED: u64 = 30;

fn leave_free(disk: &SimDisk, bytes: u64) {
    disk.set_faults(Faults {
        capacity: Some(disk.used() + bytes),
        ..Faults::default()
    });
}

fn messages(index: u64, bytes: usize) -> LogRecord {
    let mut batch = BatchBuilder::default();
    assert!(batch.push(&NewRecord {
        seq: Seq(index),
        subject: b"s",
        payload: &vec![7; bytes],
        ..NewRecord::default()
    }));
    LogRecord {
        at: at(1, index),
        body: LogBody::Entry(EntryBody::Messages(batch.finish())),
    }
}

/// A log that has filled its disk since a checkpoint, so that its last entry waits for space.
struct Filled {
    disk: SimDisk,
    store: Store,
    log: MemberLog,
    /// Number of appends and votes that are not durable yet.
    waiting: Arc<AtomicUsize>,
}

impl Filled {
    fn new(free_bytes: u64) -> Self {
        let disk = SimDisk::default();
        let options = StoreOptions {
            journal_file_bytes: 32 * 1024,
            reserve_bytes: 16 * 1024,
            ..options()
        };
        let store = Store::open_stepped(Arc::new(disk.clone()), Path::new(ROOT), &options).unwrap();
        let filled = Self {
            log: store.member_group(GroupId(1)).unwrap(),
            disk,
            store,
            waiting: Arc::default(),
        };
        filled.vote(b"old");
        (0..SAVED).for_each(|_| filled.append(5000));
        filled.log.save(LogIndex(SAVED), b"state");
        filled.store.flush();
        leave_free(&filled.disk, free_bytes);
        while filled.waiting() == 0 {
            filled.append(50);
            // A failed write releases the reserve for the next attempt.
            filled.store.step();
        }
        assert!(filled.log.is_full());
        filled
    }

    fn done(&self) -> Completion {
        let waiting = Arc::clone(&self.waiting);
        waiting.fetch_add(1, Ordering::Relaxed);
        Box::new(move |outcome| {
            outcome.unwrap();
            waiting.fetch_sub(1, Ordering::Relaxed);
        })
    }

    fn waiting(&self) -> usize {
        self.waiting.load(Ordering::Relaxed)
    }

    fn last(&self) -> u64 {
        self.log.last().unwrap_or_default().index.0
    }

    fn append(&self, bytes: usize) {
        self.log
            .append(vec![messages(self.last() + 1, bytes)], self.done());
        self.store.step();
    }

    fn vote(&self, vote: &'static [u8]) {
        self.log.save_vote(vote.into(), self.done());
        self.store.step();
    }

    /// Purges the log, and lets the journal free its files and retry.
    fn purge(&self, upto: u64) {
        self.log.purge(at(1, upto));
        self.store.step();
        self.store.step();
    }

    fn after_power_cut(&self, cut: usize, crash: Crash) -> Image {
        let disk = self.disk.crash(cut, crash);
        disk.set_faults(Faults::default());
        let store = open(&disk);
        let log = store.member_group(GroupId(1)).unwrap();
        assert_eq!(
            (store.health(), log.log.damage()),
            (crate::Health::Ok, None),
            "{cut} {crash:?}"
        );
        Image::of(&log)
    }

    fn assert_durable(&self) {
        assert_eq!(self.waiting(), 0, "{:?}", self.disk.files());
        assert!(self.after_power_cut(self.disk.operations(), Crash::Lose) == Image::of(&self.log));
    }
}

#[test]
fn entries_wait_until_there_is_space() {
    let filled = Filled::new(20_000);
    for _ in 0..60 {
        let entry = record(at(1, filled.last() + 1), 900);
        filled.log.append(vec![entry], filled.done());
        filled.store.step();
    }
    assert_eq!(filled.waiting(), 61);
    filled.disk.set_faults(Faults::default());
    filled.store.step();
    filled.assert_durable();
}

#[test]
fn a_small_entry_does_not_overtake_a_round_that_waits() {
    let filled = Filled::new(20_000);
    filled.append(16 << 20);
    leave_free(&filled.disk, 1 << 20);
    filled.append(1);
    assert_eq!(filled.waiting(), 2);
    filled.disk.set_faults(Faults::default());
    filled.store.step();
    filled.assert_durable();
}

#[test]
fn a_purge_frees_space_for_waiting_entries_wherever_the_disk_ends() {
    for free_bytes in (0..70_000).step_by(1700) {
        let filled = Filled::new(free_bytes);
        // Segments take whatever the journal has left.
        leave_free(&filled.disk, 0);
        filled.purge(SAVED);
        filled.assert_durable();
    }
}

#[test]
fn a_purge_that_includes_waiting_entries_frees_space_too() {
    let filled = Filled::new(20_000);
    leave_free(&filled.disk, 2000);
    filled.log.save(LogIndex(filled.last()), b"state");
    filled.store.flush();
    assert_eq!((filled.log.saved().0, filled.waiting()), (filled.last(), 1));
    filled.purge(filled.last());
    filled.assert_durable();
}

#[test]
fn a_purge_overtakes_a_waiting_vote_safely_at_any_power_cut() {
    let filled = Filled::new(20_000);
    let waiting_entry = filled.last();
    filled.vote(b"new");
    // Separates the vote from the purge by several sectors.
    filled.append(9000);
    let before = filled.disk.operations();
    filled.purge(SAVED);
    filled.assert_durable();
    for cut in before..=filled.disk.operations() {
        for crash in (0..16).map(Crash::Seed).chain([Crash::Keep, Crash::Lose]) {
            let found = filled.after_power_cut(cut, crash);
            let required = waiting_entry - u64::from(found.vote == b"old");
            assert!(found.last().index.0 >= required, "{cut} {crash:?}");
        }
    }
}

#[test]
fn waiting_entries_do_not_block_the_commands_of_other_groups() {
    let filled = Filled::new(20_000);
    let group = filled.store.group(GroupId(2)).unwrap();
    let command = EntryBody::Command(b"purge".as_slice().into());
    group.append(command, false, filled.done()).unwrap();
    let replica = filled.store.member_group(GroupId(3)).unwrap();
    replica.append(vec![record(at(1, 1), 1)], filled.done());
    filled.store.step();
    assert_eq!(filled.waiting(), 1);
}

#[test]
fn the_waiting_frames_of_a_deleted_group_fail_and_pin_no_file() {
    let filled = Filled::new(20_000);
    let (sender, outcomes) = std::sync::mpsc::channel();
    let done = || -> Completion {
        let sender = sender.clone();
        Box::new(move |outcome| sender.send(outcome.is_ok()).unwrap())
    };
    let deleted = filled.store.member_group(GroupId(2)).unwrap();
    deleted.append(vec![messages(1, 5000)], done());
    deleted.save_vote(b"vote".as_slice().into(), done());
    filled.store.step();
    assert!(outcomes.try_recv().is_err());
    deleted.release();
    filled.store.step();
    assert_eq!(outcomes.try_iter().collect::<Vec<_>>(), [false, false]);
    filled.disk.set_faults(Faults::default());
    (0..SAVED).for_each(|_| filled.append(5000));
    assert!(filled.log.is_pinning() && !deleted.is_pinning());
}
