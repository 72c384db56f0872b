//! Large messages are written once: their journal files become segments through hard links.

#![expect(clippy::unwrap_used, reason = "a test ends at the first unexpected result")]

mod damage;
mod erase;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use natterjack_store::disk::sim::{Crash, Faults, SimDisk};
use natterjack_store::{
    BatchBuilder, Committed, Disk, EntryBody, GroupId, Health, IgnoreRemoved, Log, LogBody, LogId, LogIndex,
    LogRecord, MemberLog, MsgStore, NewRecord, Purge, Seq, Store, StoreOptions, StreamOptions, fsck,
};

const ROOT: &str = "/s";
const STREAM: GroupId = GroupId(1);
const OTHER: GroupId = GroupId(2);
const KIB: usize = 1024;
/// Sizes of a journal file and of a message, for tests that examine many disks.
const SMALL: (usize, usize) = (64 * KIB, 4 * KIB);

enum Journal {
    Alone(Log),
    Replica(MemberLog),
}

/// A stream and its owner, on a store without threads.
struct World {
    disk: SimDisk,
    store: Store,
    journal: Journal,
    stream: Box<dyn MsgStore>,
    sizes: (usize, usize),
    applied: LogIndex,
    term: u64,
    now_ns: i64,
}

fn open_store(disk: &SimDisk, file_bytes: usize) -> Store {
    let options = StoreOptions {
        journal_file_bytes: file_bytes as u64,
        reserve_bytes: 512,
        ..StoreOptions::default()
    };
    Store::open_stepped(Arc::new(disk.clone()), Path::new(ROOT), &options).unwrap()
}

fn stream_options(file_bytes: usize) -> StreamOptions {
    StreamOptions {
        segment_bytes: file_bytes as u64,
        ..StreamOptions::default()
    }
}

/// The first bytes of message `seq` in `term`, which its payload repeats.
fn mark(seq: u64, term: u64) -> Vec<u8> {
    format!("<{seq:07} in {term:03}>").into_bytes()
}

fn messages(seqs: std::ops::Range<u64>, term: u64, bytes: usize) -> EntryBody {
    let mut builder = BatchBuilder::default();
    for seq in seqs {
        assert!(builder.push(&NewRecord {
            seq: Seq(seq),
            ts_ns: 1,
            subject: b"s",
            payload: &mark(seq, term).repeat(bytes / 16),
            ..NewRecord::default()
        }));
    }
    EntryBody::Messages(builder.finish())
}

/// Applies an entry. A command names a message to erase.
fn apply(stream: &mut dyn MsgStore, entry: &Committed) {
    match &entry.body {
        EntryBody::Messages(_) => stream.append(entry, &mut IgnoreRemoved),
        EntryBody::Command(seq) => {
            let seq = Seq(u64::from_le_bytes(*seq.first_chunk().unwrap()));
            assert!(stream.remove(seq, true, &mut IgnoreRemoved));
        }
    }
}

/// Returns the paths and contents of all files with `extension`.
fn files(disk: &SimDisk, extension: &str) -> Vec<(PathBuf, Vec<u8>)> {
    let paths = disk.files().into_iter().map(|(path, _)| path);
    let paths = paths.filter(|path| path.extension().is_some_and(|e| e == extension));
    paths
        .map(|path| (path.clone(), disk.content(&path).unwrap()))
        .collect()
}

fn links(disk: &SimDisk) -> Vec<(PathBuf, Vec<u8>)> {
    let mut segments = files(disk, "dat");
    segments.retain(|(_, content)| content.starts_with(b"NJJRNL06"));
    segments
}

fn position(content: &[u8], wanted: &[u8]) -> Option<usize> {
    content
        .windows(wanted.len())
        .position(|bytes| bytes[0] == wanted[0] && bytes == wanted)
}

fn check(disk: &SimDisk) -> fsck::Report {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    fsck::check(&disk, Path::new(ROOT), None).unwrap()
}

impl World {
    fn create(sizes: (usize, usize), is_replica: bool) -> Self {
        let (disk, options) = (SimDisk::default(), stream_options(sizes.0));
        let store = open_store(&disk, sizes.0);
        let (journal, stream) = if is_replica {
            let (log, stream) = store.create_member_stream(STREAM, &options).unwrap();
            (Journal::Replica(log), stream)
        } else {
            let (log, stream) = store.create_stream(STREAM, &options).unwrap();
            (Journal::Alone(log), stream)
        };
        let (applied, term, now_ns) = (LogIndex(0), 1, 1);
        Self {
            disk,
            store,
            journal,
            stream,
            sizes,
            applied,
            term,
            now_ns,
        }
    }

    /// Opens the same stream on `disk`, and applies its log.
    fn open(&self, disk: SimDisk) -> Self {
        let (store, options) = (open_store(&disk, self.sizes.0), stream_options(self.sizes.0));
        let (journal, stream, applied) = if let Journal::Replica(_) = self.journal {
            let (log, mut stream) = store.open_member_stream(STREAM, &options).unwrap();
            assert_eq!(log.damage(), None);
            let rest = LogIndex(log.saved().0 + 1)..LogIndex(u64::MAX);
            for LogRecord { at, body } in log.read(rest, usize::MAX).unwrap() {
                let LogBody::Entry(body) = body else { continue };
                apply(
                    stream.as_mut(),
                    &Committed {
                        index: at.index,
                        body,
                    },
                );
            }
            let applied = log.last().unwrap().index;
            (Journal::Replica(log), stream, applied)
        } else {
            let (mut log, mut stream) = store.open_stream(STREAM, &options).unwrap();
            log.replay().for_each(|entry| apply(stream.as_mut(), &entry));
            let applied = log.last_index();
            (Journal::Alone(log), stream, applied)
        };
        Self {
            disk,
            store,
            journal,
            stream,
            applied,
            ..*self
        }
    }

    /// Opens what a power cut leaves. The disk still has its hard links.
    fn after_power_cut(&self) -> Self {
        self.open(self.disk.crash(self.disk.operations(), Crash::Lose))
    }

    /// Queues `body` as the entry after the applied one.
    fn propose(&self, body: EntryBody) -> Committed {
        let (index, done) = (LogIndex(self.applied.0 + 1), Box::new(Result::unwrap));
        match &self.journal {
            Journal::Alone(log) => assert_eq!(log.append(body.clone(), false, done), Ok(index)),
            Journal::Replica(log) => {
                let (at, body) = (
                    LogId {
                        term: self.term,
                        index,
                    },
                    LogBody::Entry(body.clone()),
                );
                log.append(vec![LogRecord { at, body }], done);
            }
        }
        Committed { index, body }
    }

    fn apply(&mut self, entry: &Committed) {
        self.applied = entry.index;
        apply(self.stream.as_mut(), entry);
    }

    fn commit(&mut self, body: EntryBody) {
        let entry = self.propose(body);
        self.store.step();
        self.apply(&entry);
    }

    fn last(&self) -> u64 {
        self.stream.state().last_seq.0
    }

    /// Returns an entry with the next two messages.
    fn next(&self) -> EntryBody {
        messages(self.last() + 1..self.last() + 3, self.term, self.sizes.1)
    }

    /// Appends `entries` and drains each one.
    fn append(&mut self, entries: usize) {
        for _ in 0..entries {
            self.commit(self.next());
            self.upkeep();
        }
    }

    fn erase(&mut self, seq: u64) {
        self.commit(EntryBody::Command(seq.to_le_bytes().to_vec().into()));
    }

    fn upkeep(&mut self) {
        self.now_ns += 2_000_000_000;
        for _ in 0..2 {
            self.stream.upkeep(self.now_ns);
            self.store.flush();
        }
    }

    fn checkpoint(&mut self) {
        self.stream.checkpoint(self.applied, Bytes::new());
        self.upkeep();
    }

    fn purge_log(&mut self) {
        if let Journal::Replica(log) = &self.journal {
            log.purge(log.last().unwrap());
        }
        self.upkeep();
    }

    /// Returns the sequences up to `last` that do not read as they were written in the first term.
    fn missing(&self, last: u64) -> Vec<u64> {
        let payload = |seq| mark(seq, 1).repeat(self.sizes.1 / 16);
        let is_intact = |seq: u64| {
            self.stream
                .load(Seq(seq))
                .is_ok_and(|m| m.payload() == payload(seq))
        };
        (1..=last).filter(|seq| !is_intact(*seq)).collect()
    }

    fn assert_intact(&self, last: u64) {
        assert_eq!((self.last(), self.missing(last)), (last, vec![]));
        assert_eq!(self.store.health(), Health::Ok);
    }
}

/// Writes 32 MiB in messages of 64 KiB. Returns the bytes written to disk, in percent of that.
fn percent_written(world: &mut World, applies_before_sync: bool) -> u64 {
    for n in 1..=256 {
        let entry = world.propose(world.next());
        if !applies_before_sync {
            world.store.step();
        }
        world.apply(&entry);
        if n % 50 == 0 {
            world.checkpoint();
            world.purge_log();
        }
        world.store.step();
    }
    world.checkpoint();
    world.assert_intact(512);
    world.after_power_cut().assert_intact(512);
    let report = check(&world.disk);
    assert_eq!((report.damage, report.messages), (vec![], 512));
    world.disk.written() * 100 / (32 << 20)
}

const LARGE: (usize, usize) = (2048 * KIB, 64 * KIB);

#[test]
fn large_messages_are_written_once() {
    for (is_replica, applies_before_sync) in [(false, false), (true, false), (true, true)] {
        let percent = percent_written(&mut World::create(LARGE, is_replica), applies_before_sync);
        assert!(percent <= 120, "{percent} %: {is_replica}, {applies_before_sync}");
    }
}

#[test]
fn a_compressed_stream_copies_its_messages() {
    let mut world = World::create(SMALL, false);
    world.append(10);
    world.stream.set_compression(true);
    let linked = links(&world.disk).len();
    world.append(20);
    world.checkpoint();
    assert!(linked > 0 && links(&world.disk).len() <= linked);
    assert!(
        files(&world.disk, "jnl")
            .iter()
            .all(|(_, file)| !file.starts_with(b"NJJRNL06"))
    );
    world.after_power_cut().assert_intact(60);
}

#[test]
fn messages_are_copied_if_the_link_fails() {
    let mut world = World::create(SMALL, false);
    while !files(&world.disk, "jnl")
        .iter()
        .any(|(_, file)| file.starts_with(b"NJJRNL06"))
    {
        world.upkeep();
        world.commit(world.next());
    }
    // The journal's name is all that a link needs, and the open file outlives it.
    let all = files(&world.disk, "jnl");
    let (path, _) = all
        .iter()
        .find(|(_, file)| file.starts_with(b"NJJRNL06"))
        .unwrap();
    world.disk.rename(path, Path::new("/s/away")).unwrap();
    world.upkeep();
    world.disk.rename(Path::new("/s/away"), path).unwrap();
    world.append(20);
    world.checkpoint();
    assert!(links(&world.disk).is_empty());
    assert!(world.store.take_notices().concat().contains("written twice"));
    world.after_power_cut().assert_intact(world.last());
}

#[test]
fn a_segment_has_no_message_of_another_stream() {
    let mut world = World::create(SMALL, false);
    let (other, _stream) = world
        .store
        .create_stream(OTHER, &StreamOptions::default())
        .unwrap();
    for seq in 1..4 {
        world.append(20 + usize::try_from(seq).unwrap());
        other
            .append(messages(seq..seq + 1, 999, 16), false, Box::new(Result::unwrap))
            .unwrap();
    }
    world.append(2);
    world.checkpoint();
    let links = links(&world.disk);
    assert!(links.len() >= 3, "{}", links.len());
    assert!(
        links
            .iter()
            .all(|(_, file)| position(file, b" in 999>").is_none())
    );
    world.after_power_cut().assert_intact(world.last());
}

#[test]
fn a_replaced_entry_is_not_taken_for_the_applied_one() {
    for applies_before_sync in [false, true] {
        let mut world = World::create(SMALL, true);
        world.append(8);
        let last = world.last();
        // Both leaders' entries have the same sequences, sizes and time stamps.
        world.propose(messages(last + 1..last + 3, 7, SMALL.1));
        world.store.step();
        assert!(
            links(&world.disk)
                .iter()
                .any(|(_, file)| position(file, b" in 007>").is_some())
        );
        world.term = 2;
        let entry = world.propose(messages(last + 1..last + 3, 1, SMALL.1));
        if !applies_before_sync {
            world.store.step();
        }
        world.apply(&entry);
        world.checkpoint();
        world.assert_intact(last + 2);
        world.after_power_cut().assert_intact(last + 2);
    }
}

#[test]
fn space_is_freed_when_messages_go() {
    let mut world = World::create(SMALL, false);
    world.append(100);
    world.checkpoint();
    let (full, journal) = (world.disk.used(), 4 * SMALL.0 as u64);
    for seq in (1..=200).filter(|seq| seq % 10 != 0) {
        world.stream.remove(Seq(seq), false, &mut IgnoreRemoved);
    }
    (0..20).for_each(|_| world.upkeep());
    world.checkpoint();
    assert!(
        world.disk.used() < journal + full / 5,
        "{} of {full}",
        world.disk.used()
    );
    assert_eq!(world.after_power_cut().missing(200).len(), 180);
    world.stream.purge(&Purge::default(), &mut IgnoreRemoved);
    world.checkpoint();
    assert!(files(&world.disk, "dat").is_empty() && world.disk.used() < journal);
}

#[test]
fn a_full_disk_refuses_messages_until_they_are_purged() {
    let mut world = World::create(SMALL, false);
    world.disk.set_faults(Faults {
        capacity: Some(1 << 20),
        ..Faults::default()
    });
    let try_append = |world: &mut World| {
        let Journal::Alone(log) = &world.journal else {
            unreachable!()
        };
        let (sender, receiver) = std::sync::mpsc::channel();
        let (body, done) = (world.next(), Box::new(move |result| sender.send(result).unwrap()));
        let index = log.append(body.clone(), false, done).unwrap();
        world.store.step();
        log.resume();
        let is_accepted = receiver.recv().unwrap().is_ok();
        if is_accepted {
            world.apply(&Committed { index, body });
        }
        world.checkpoint();
        is_accepted
    };
    let accepted = (0..200).take_while(|_| try_append(&mut world)).count();
    assert!(
        (60..128).contains(&accepted) && !links(&world.disk).is_empty(),
        "{accepted}"
    );
    world.after_power_cut().assert_intact(world.last());
    world.stream.purge(&Purge::default(), &mut IgnoreRemoved);
    world.checkpoint();
    assert!(world.disk.used() < 1 << 19, "{}", world.disk.used());
}
