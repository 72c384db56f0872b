//! Tests of a replica's log against a simple model, on a simulated disk with power cuts.

mod full_disk;
mod repair;

use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

use proptest::prelude::*;

use super::*;
use crate::disk::sim::{Crash, SimDisk};
use crate::{BatchBuilder, NewRecord, Seq, Store, StoreOptions, StreamOptions};

const ROOT: &str = "/store";

fn options() -> StoreOptions {
    StoreOptions {
        journal_file_bytes: 8 * 1024,
        journal_files_max: 2,
        reserve_bytes: 4 * 1024,
        ..StoreOptions::default()
    }
}

fn open(disk: &SimDisk) -> Store {
    Store::open_stepped(Arc::new(disk.clone()), Path::new(ROOT), &options()).unwrap()
}

fn at(term: u64, index: u64) -> LogId {
    LogId {
        term,
        index: LogIndex(index),
    }
}

/// Returns a unique entry: messages, a command, or an entry of raft itself.
fn record(at: LogId, size: usize) -> LogRecord {
    let text = format!("{at} {}", "x".repeat(size));
    let body = match at.index.0 % 3 {
        0 => LogBody::Own(text.into()),
        1 => LogBody::Entry(EntryBody::Command(text.into())),
        _ => {
            let mut batch = BatchBuilder::default();
            assert!(batch.push(&NewRecord {
                seq: Seq(at.index.0),
                subject: b"s",
                payload: text.as_bytes(),
                ..NewRecord::default()
            }));
            LogBody::Entry(EntryBody::Messages(batch.finish()))
        }
    };
    LogRecord { at, body }
}

/// A change to the log, which takes one frame.
#[derive(Debug, Clone)]
enum Write {
    Entry(LogRecord),
    Vote(Vec<u8>),
    Purge(LogId),
    Restart(LogId),
    /// In memory only.
    Cut(LogIndex),
}

#[derive(Debug, Clone, Default, PartialEq)]
struct Image {
    vote: Vec<u8>,
    purged: LogId,
    entries: Vec<LogRecord>,
}

impl Image {
    fn last(&self) -> LogId {
        self.entries.last().map_or(self.purged, |record| record.at)
    }

    fn take(&mut self, write: &Write) {
        match write {
            Write::Entry(record) => {
                self.entries.retain(|e| e.at.index < record.at.index);
                self.entries.push(record.clone());
            }
            Write::Vote(vote) => self.vote.clone_from(vote),
            Write::Purge(upto) => {
                self.purged = *upto;
                self.entries.retain(|e| e.at.index > upto.index);
            }
            Write::Restart(at) => {
                self.purged = *at;
                self.entries.clear();
            }
            Write::Cut(from) => self.entries.retain(|e| e.at.index < *from),
        }
    }

    fn of(log: &MemberLog) -> Self {
        let all = LogIndex(0)..LogIndex(u64::MAX);
        Self {
            vote: log.vote().unwrap_or_default().to_vec(),
            purged: log.purged().unwrap_or_default(),
            entries: log.read(all, usize::MAX).unwrap(),
        }
    }
}

/// One replica's log and its model.
struct Member {
    id: GroupId,
    log: MemberLog,
    image: Image,
    /// Content of the journal when it was opened, and later writes.
    base: Image,
    writes: Vec<Write>,
    /// Number of durable writes.
    durable: Arc<AtomicUsize>,
    term: u64,
    saved: u64,
}

impl Member {
    fn open(store: &Store, id: u32) -> Self {
        let log = store.member_group(GroupId(id)).unwrap();
        let image = Image::of(&log);
        Self {
            id: GroupId(id),
            term: image.last().term.max(1),
            saved: log.saved().0,
            base: image.clone(),
            image,
            log,
            writes: Vec::new(),
            durable: Arc::default(),
        }
    }

    fn done(&self) -> Completion {
        let (durable, count) = (Arc::clone(&self.durable), self.writes.len());
        Box::new(move |outcome| {
            outcome.unwrap();
            let before = durable.swap(count, Ordering::Relaxed);
            assert!(before <= count, "in order");
        })
    }

    fn write(&mut self, write: Write) {
        self.image.take(&write);
        self.writes.push(write);
    }

    fn run(&mut self, step: &Step) {
        match *step {
            Step::Append { back, count, size } => {
                self.term += u64::from(back > 0);
                let first = (self.image.last().index.0 + 1).saturating_sub(back);
                let first = first.max(self.image.purged.index.0 + 1);
                let records: Vec<_> = (first..first + count)
                    .map(|n| record(at(self.term, n), size))
                    .collect();
                records.iter().for_each(|r| self.write(Write::Entry(r.clone())));
                self.log.append(records, self.done());
            }
            Step::Vote(vote) => {
                self.write(Write::Vote(vec![vote; 9]));
                self.log.save_vote(vec![vote; 9].into(), self.done());
            }
            Step::Cut(back) => {
                let from = LogIndex((self.image.last().index.0 + 1).saturating_sub(back).max(1));
                self.write(Write::Cut(from));
                self.log.truncate(from);
            }
            Step::Purge { behind, keeps } => {
                let upto = self.image.last().index.0.saturating_sub(behind);
                if upto > self.saved {
                    self.saved = upto;
                    self.log.save(LogIndex(upto), b"state");
                }
                let upto = LogIndex(upto.saturating_sub(keeps));
                if let Some(found) = self.image.entries.iter().find(|e| e.at.index == upto) {
                    let upto = found.at;
                    self.write(Write::Purge(upto));
                    self.log.purge(upto);
                }
            }
            Step::Restart(ahead) => {
                self.term += 1;
                let to = at(self.term, self.saved.max(self.image.purged.index.0) + ahead + 1);
                self.saved = to.index.0;
                self.log.save(to.index, b"state");
                self.write(Write::Restart(to));
                self.log.restart(to);
            }
            Step::Write | Step::PowerCut(_) => {}
        }
        assert_eq!(Image::of(&self.log), self.image, "{step:?}");
        assert_eq!(self.log.last().unwrap_or_default(), self.image.last());
    }

    /// Checks the log after a power cut: every entry reported as durable is there, and none that was never written.
    fn check(&self, found: &Image) {
        let durable = self.durable.load(Ordering::Relaxed);
        // Truncated entries may have reappeared.
        let (mut longest, mut shortest) = (self.base.clone(), self.base.clone());
        let fits = |longest: &Image, shortest: &Image| {
            let hard_state = |image: &Image| (image.vote.clone(), image.purged);
            hard_state(found) == hard_state(longest)
                && longest.entries.starts_with(&found.entries)
                && found.entries.starts_with(&shortest.entries)
        };
        let mut is_found = durable == 0 && fits(&longest, &shortest);
        for (n, write) in self.writes.iter().enumerate() {
            shortest.take(write);
            if !matches!(write, Write::Cut(_)) {
                longest.take(write);
            }
            is_found |= n + 1 >= durable && fits(&longest, &shortest);
        }
        assert!(
            is_found,
            "{}: {found:?} after {durable} of {:?}",
            self.id, self.writes
        );
    }
}

#[derive(Debug, Clone)]
enum Step {
    Append {
        back: u64,
        count: u64,
        size: usize,
    },
    Vote(u8),
    Cut(u64),
    Purge {
        behind: u64,
        keeps: u64,
    },
    Restart(u64),
    /// The journal writes its queued entries.
    Write,
    PowerCut(u64),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => (0u64..4, 1u64..4, prop_oneof![Just(1usize), Just(900)])
            .prop_map(|(back, count, size)| Step::Append { back: back / 2, count, size }),
        2 => any::<u8>().prop_map(Step::Vote),
        1 => (1u64..4).prop_map(Step::Cut),
        3 => (0u64..4, 0u64..6).prop_map(|(behind, keeps)| Step::Purge { behind, keeps }),
        1 => (0u64..5).prop_map(Step::Restart),
        8 => Just(Step::Write),
        2 => any::<u64>().prop_map(Step::PowerCut),
    ]
}

fn run(steps: &[(u32, Step)]) {
    let mut disk = SimDisk::default();
    let mut store = open(&disk);
    let mut members = [1, 2].map(|id| Member::open(&store, id));
    // Write the first hard states, which register the replicas.
    store.step();
    for (id, step) in steps {
        match step {
            Step::Write => store.step(),
            Step::PowerCut(seed) => {
                // Crash in the middle of a round, and ignore that round's completions.
                let completed = members.each_ref().map(|m| m.durable.load(Ordering::Relaxed));
                let before = disk.operations();
                store.step();
                let during = disk.operations() - before;
                let cut = before + usize::try_from(seed % (during as u64 + 1)).unwrap();
                for (member, completed) in members.iter().zip(completed) {
                    member.durable.store(completed, Ordering::Relaxed);
                }
                disk = disk.crash(cut, Crash::Seed(*seed));
                store = open(&disk);
                assert_eq!(store.health(), crate::Health::Ok);
                members = members.map(|before| {
                    let after = Member::open(&store, before.id.0);
                    before.check(&after.image);
                    after
                });
            }
            step => members[*id as usize - 1].run(step),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn a_log_holds_its_entries(steps in proptest::collection::vec((1u32..3, step()), 1..120)) {
        run(&steps);
    }
}

/// A store with one member that has `count` entries of `size` bytes, all written.
fn filled(disk: &SimDisk, count: u64, size: usize) -> (Store, MemberLog) {
    let store =
        Store::open_stepped(Arc::new(disk.clone()), Path::new(ROOT), &StoreOptions::default()).unwrap();
    let log = store.member_group(GroupId(1)).unwrap();
    for n in 1..=count {
        log.append(vec![record(at(1, n), size)], Box::new(|outcome| outcome.unwrap()));
        store.step();
    }
    (store, log)
}

#[test]
fn old_entries_are_read_from_the_journal() {
    let (_store, log) = filled(&SimDisk::default(), 24, 1 << 20);
    assert!(log.log.memory() <= 5 << 20, "{}", log.log.memory());
    assert!(log.read_blocks(LogIndex(12)) && !log.read_blocks(LogIndex(24)));
    for n in [1, 2, 12, 24] {
        let found = log.read(LogIndex(n)..LogIndex(99), 0).unwrap();
        assert_eq!(found, [record(at(1, n), 1 << 20)]);
    }
    let some = log.read(LogIndex(1)..LogIndex(99), 5 << 20).unwrap();
    assert_eq!(some.len(), 4);
}

#[test]
fn vote_survives_freeing_its_file() {
    let disk = SimDisk::default();
    let store = open(&disk);
    let quiet = store.member_group(GroupId(1)).unwrap();
    quiet.save_vote(b"vote".as_slice().into(), Box::new(|outcome| outcome.unwrap()));
    let busy = store.member_group(GroupId(2)).unwrap();
    for n in 1..200 {
        busy.append(vec![record(at(1, n), 900)], Box::new(|outcome| outcome.unwrap()));
        store.step();
        busy.save(LogIndex(n), b"state");
        busy.purge(at(1, n));
        store.step();
    }
    assert!(store.journal_stats().files < 5, "{:?}", store.journal_stats());
    let after = open(&disk.crash(disk.operations(), Crash::Lose));
    let log = after.member_group(GroupId(1)).unwrap();
    assert_eq!(log.vote().unwrap(), b"vote".as_slice());
    let log = after.member_group(GroupId(2)).unwrap();
    assert_eq!(log.last(), Some(at(1, 199)));
}

#[test]
fn unreplicated_stream_continues_as_a_replica() {
    let disk = SimDisk::default();
    let store = open(&disk);
    let (group, _messages) = store
        .create_stream(GroupId(7), &StreamOptions::default())
        .unwrap();
    for n in 1..4 {
        let LogBody::Entry(body) = record(at(1, n * 3 + 1), 1).body else {
            unreachable!("not a raft entry")
        };
        group
            .append(body, false, Box::new(|outcome| outcome.unwrap()))
            .unwrap();
    }
    store.step();
    let opened = || open(&disk.crash(disk.operations(), Crash::Lose));
    let store = opened();
    let (log, _messages) = store
        .continue_as_member_stream(GroupId(7), &StreamOptions::default())
        .unwrap();
    assert_eq!((log.purged(), log.last()), (None, Some(at(1, 3))));
    assert_eq!(log.read(LogIndex(1)..LogIndex(9), 1 << 20).unwrap().len(), 3);
}

#[test]
fn an_idle_group_in_the_oldest_file_does_not_hide_a_busy_one() {
    let store = open(&SimDisk::default());
    let [idle, busy, recent] = [1, 2, 3].map(|id| store.member_group(GroupId(id)).unwrap());
    let append = |log: &MemberLog, n| {
        log.append(vec![record(at(1, n), 900)], Box::new(|outcome| outcome.unwrap()));
        store.step();
    };
    append(&idle, 1);
    (1..=60).for_each(|n| append(&busy, n));
    append(&recent, 1);
    busy.save(LogIndex(20), b"state");
    busy.purge(at(1, 20));
    store.flush();
    assert_eq!(
        [idle, busy, recent].map(|log| log.is_pinning()),
        [true, true, false]
    );
}
