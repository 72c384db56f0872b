//! Offloading: stubs in place of messages, packed segments, reads that wait, and restoring the messages.

#![expect(
    clippy::unwrap_used,
    reason = "a test ends where something is not as it should be"
)]

mod damage;
mod resources;

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use natterjack_store::disk::sim::{Crash, SimDisk};
use natterjack_store::stubs::{Packer, unpack_batches};
use natterjack_store::{
    AppendError, Batch, BatchBuilder, Cold, ColdSource, Encryption, EntryBody, GroupId, Health,
    IgnoreRemoved, Key, LoadError, Log, Message, MsgStore, NewRecord, Purge, Seq, Store, StoreOptions,
    StreamOptions, fsck,
};
use natterjack_subject::FilterSet;

use crate::commit::commit_with;

const SECOND_NS: i64 = 1_000_000_000;
const SEGMENT_BYTES: u64 = 32 * 1024;

/// Has every message that was published.
#[derive(Debug, Default)]
struct Bucket(Mutex<BTreeMap<Seq, Message>>);

impl ColdSource for Bucket {
    fn get(&self, seq: Seq) -> Option<Message> {
        self.0.lock().unwrap().get(&seq).cloned()
    }
}

impl Bucket {
    fn copies(&self, seqs: Range<u64>) -> Vec<Batch> {
        let copy = |seq| Batch::received(self.get(seq).unwrap().encoded(), seq, 1).unwrap();
        seqs.map(Seq).map(copy).collect()
    }

    fn stubs(&self, seqs: Range<u64>) -> Vec<Batch> {
        let mut packer = Packer::default();
        seqs.for_each(|seq| packer.push(self.get(Seq(seq)).unwrap().view()));
        unpack_batches(&packer.finish()).unwrap()
    }
}

struct Stream {
    disk: SimDisk,
    options: StoreOptions,
    segment_bytes: u64,
    store: Store,
    group: Log,
    log: Box<dyn MsgStore>,
    bucket: Arc<Bucket>,
    now_ns: i64,
}

fn small_options(key: Option<&str>) -> StoreOptions {
    StoreOptions {
        journal_file_bytes: 64 * 1024,
        journal_files_max: 2,
        reserve_bytes: 64 * 1024,
        encryption: key.map(|key| Encryption {
            key: Key::new(key),
            previous: None,
            cipher: natterjack_store::Cipher::default(),
        }),
        ..StoreOptions::default()
    }
}

/// Subjects that share no prefix, so that a file has either all of a subject or none of it.
fn subject(seq: u64) -> String {
    format!(
        "{}.subject-{seq:05}",
        ["a", "b", "c"][usize::try_from(seq % 3).unwrap()]
    )
}

impl Stream {
    fn new() -> Self {
        Self::open(
            SimDisk::default(),
            small_options(None),
            SEGMENT_BYTES,
            Arc::default(),
        )
    }

    /// A stream whose `count` messages are offloaded.
    fn offloaded(count: u64) -> Self {
        let mut stream = Self::new();
        stream.publish(count);
        stream.offload(count + 1);
        stream
    }

    fn open(disk: SimDisk, options: StoreOptions, segment_bytes: u64, bucket: Arc<Bucket>) -> Self {
        let is_new = disk.files().is_empty();
        let store = Store::open_stepped(Arc::new(disk.clone()), Path::new("/s"), &options).unwrap();
        let stream = StreamOptions {
            segment_bytes,
            ..StreamOptions::default()
        };
        let opened = if is_new {
            store.create_stream(GroupId(1), &stream)
        } else {
            store.open_stream(GroupId(1), &stream)
        };
        let (mut group, mut log) = opened.unwrap();
        group
            .replay()
            .for_each(|entry| log.append(&entry, &mut IgnoreRemoved));
        log.set_cold_source(Some(Arc::clone(&bucket) as _));
        Self {
            disk,
            options,
            segment_bytes,
            store,
            group,
            log,
            bucket,
            now_ns: SECOND_NS,
        }
    }

    fn on(&self, disk: SimDisk) -> Self {
        Self::open(
            disk,
            self.options.clone(),
            self.segment_bytes,
            Arc::clone(&self.bucket),
        )
    }

    fn reopen(&mut self) {
        self.store.shutdown();
        *self = self.on(self.disk.clone());
    }

    fn append(&mut self, batch: Batch) -> Result<(), AppendError> {
        let entry = commit_with(&self.group, EntryBody::Messages(batch), || self.store.step())?;
        self.log.append(&entry, &mut IgnoreRemoved);
        Ok(())
    }

    /// Publishes `count` messages of 1 KiB in one entry.
    fn try_publish(&mut self, count: u64, subject: fn(u64) -> String) -> Result<(), AppendError> {
        let (mut builder, first) = (BatchBuilder::default(), self.log.state().last_seq.0 + 1);
        for seq in first..first + count {
            self.now_ns += 10_000;
            assert!(builder.push(&NewRecord {
                seq: Seq(seq),
                ts_ns: self.now_ns,
                subject: subject(seq).as_bytes(),
                headers: if seq % 2 == 0 { b"headers" } else { b"" },
                payload: &[seq.to_le_bytes()[0]; 1024],
                ..NewRecord::default()
            }));
        }
        let batch = builder.finish();
        let message = |at| Message::check(batch.body.slice(at..)).unwrap();
        let messages = batch.records().map(|(at, record)| (record.seq(), message(at)));
        self.bucket.0.lock().unwrap().extend(messages);
        self.append(batch)
    }

    fn publish(&mut self, count: u64) {
        (0..count).for_each(|_| self.try_publish(1, subject).unwrap());
    }

    /// Runs upkeep as an owner does, for as long as the store asks for it within five seconds.
    fn settle(&mut self) {
        let end_ns = self.now_ns + 5 * SECOND_NS;
        for _ in 0..10_000 {
            let upkeep = self.log.upkeep(self.now_ns);
            if upkeep.wants_checkpoint {
                self.log.checkpoint(self.group.last_index(), Vec::new().into());
            }
            self.store.flush();
            if !upkeep.busy && !upkeep.wants_checkpoint {
                match self.log.next_upkeep_ns().filter(|due_ns| *due_ns < end_ns) {
                    Some(due_ns) => self.now_ns = self.now_ns.max(due_ns) + 1,
                    None => return,
                }
            }
        }
        panic!("the upkeep does not end");
    }

    fn checkpoint(&mut self) {
        self.log.checkpoint(self.group.last_index(), Vec::new().into());
        self.settle();
    }

    fn offload(&mut self, before: u64) {
        self.log.offload(Seq(before));
        self.settle();
    }

    fn download(&mut self, seqs: Range<u64>) {
        self.log.offload(Seq::ZERO);
        assert!(self.log.restore(&self.bucket.copies(seqs)));
        self.settle();
        assert!(!self.log.is_restoring());
    }

    /// The segment files and their sizes.
    fn files(&self) -> Vec<(PathBuf, usize)> {
        let mut files = self.disk.files();
        files.retain(|(path, _)| path.file_name().unwrap().to_string_lossy().starts_with("seg-"));
        files.sort();
        files
    }

    fn segments_contain(&self, text: &str) -> bool {
        let has = |content: Vec<u8>| memchr::memmem::find(&content, text.as_bytes()).is_some();
        self.files()
            .iter()
            .any(|(path, _)| has(self.disk.content(path).unwrap()))
    }

    fn assert_has(&self, seqs: impl Iterator<Item = u64>) {
        let mut found = Vec::new();
        let scanned = self.log.try_scan(&FilterSet::all(), Seq::ZERO, &mut |message| {
            let record = message.record();
            assert_eq!(record, self.bucket.get(record.seq()).unwrap().view());
            found.push(record.seq().0);
            ControlFlow::Continue(())
        });
        assert_eq!((scanned, found), (Ok(()), seqs.collect()));
    }
}

#[test]
fn an_idle_stream_is_offloaded_completely_and_restored() {
    for (count, key, compress) in [(3, None, false), (200, None, true), (200, Some("key"), false)] {
        let mut stream = Stream::open(
            SimDisk::default(),
            small_options(key),
            SEGMENT_BYTES,
            Arc::default(),
        );
        stream.log.set_compression(compress);
        stream.publish(count);
        let (state, wakes) = (stream.log.state(), Arc::new(AtomicUsize::new(0)));
        let counter = Arc::clone(&wakes);
        stream
            .log
            .wake_with(Box::new(move || _ = counter.fetch_add(1, Ordering::Relaxed)));
        stream.log.offload(Seq(count + 1));
        assert_eq!(wakes.load(Ordering::Relaxed), 1);
        stream.settle();
        for _ in 0..2 {
            assert_eq!(
                (stream.log.state(), stream.log.first_local()),
                (state, Seq(count + 1))
            );
            assert!(stream.log.local_bytes() <= 12 * count);
            let on_disk: usize = stream.files().iter().map(|(_, len)| len).sum();
            assert!((on_disk as u64) < 100 + 30 * count, "{:?}", stream.files());
            assert_eq!(stream.segments_contain(&subject(2)), key.is_none());
            stream.assert_has(1..=count);
            stream.reopen();
        }
        stream.download(1..count + 1);
        stream.reopen();
        stream.log.set_cold_source(None);
        stream.assert_has(1..=count);
        assert_eq!((stream.log.state(), stream.log.first_local()), (state, Seq(1)));
        assert_eq!(
            (stream.log.local_bytes(), stream.store.health()),
            (state.bytes, Health::Ok)
        );
    }
}

#[test]
fn a_segment_with_the_boundary_is_rewritten_only_if_that_halves_it() {
    let mut stream = Stream::new();
    stream.publish(20);
    stream.offload(5);
    assert_eq!(stream.log.first_local(), Seq(1));
    stream.log.offload(Seq(15));
    stream.log.upkeep(stream.now_ns);
    assert_eq!(
        stream.log.first_local(),
        Seq(1),
        "a writer may move the boundary on"
    );
    stream.settle();
    assert_eq!(stream.log.first_local(), Seq(15));
    assert_eq!(stream.log.start_of_newest(8 * 1100), Seq(13));
    assert_eq!(stream.log.start_of_newest(0), Seq(21));
    stream.assert_has(1..=20);
}

#[test]
fn lowering_the_boundary_revokes_a_running_job() {
    let mut stream = Stream::new();
    stream.publish(100);
    stream.checkpoint();
    stream.log.offload(Seq(101));
    stream.log.upkeep(stream.now_ns);
    assert!(stream.log.first_local() > Seq(1) && stream.log.next_stub(Seq::ZERO).is_none());
    stream.offload(0);
    assert_eq!(stream.log.first_local(), Seq(1));
    stream.offload(101);
    assert_eq!(
        (stream.log.next_stub(Seq::ZERO), stream.log.first_local()),
        (Some(Seq(1)), Seq(101))
    );
    stream.reopen();
    stream.assert_has(1..=100);
}

#[test]
fn readers_wait_for_a_missing_or_wrong_message() {
    let mut stream = Stream::offloaded(5);
    let other = stream.bucket.get(Seq(4)).unwrap();
    stream.bucket.0.lock().unwrap().insert(Seq(3), other);
    stream.bucket.0.lock().unwrap().remove(&Seq(2));
    let snapshot = stream.log.snapshot(stream.group.last_index(), Vec::new().into());
    for seq in [Seq(2), Seq(3)] {
        assert_eq!(stream.log.try_load(seq), Err(Cold { seq }));
        assert_eq!(stream.log.try_next(&FilterSet::all(), seq), Err(Cold { seq }));
        assert_eq!(
            snapshot.try_scan(seq, &mut |_, _| panic!("it has no message")),
            Err(Cold { seq })
        );
        assert_eq!(stream.log.meta(seq).unwrap().subject(), subject(seq.0).as_bytes());
    }
}

#[test]
fn load_refuses_an_offloaded_message_and_replication_gets_its_stub() {
    let mut stream = Stream::offloaded(5);
    // A stub from another replica is in the tail at first.
    let mut replica = Stream::new();
    replica.append(stream.bucket.stubs(1..6).remove(0)).unwrap();
    for stream in [&mut stream, &mut replica] {
        stream.publish(1);
        let snapshot = stream.log.snapshot(stream.group.last_index(), Vec::new().into());
        assert_eq!(stream.log.load(Seq(5)), Err(LoadError::Offloaded));
        assert_eq!(snapshot.load(Seq(5)), Err(LoadError::Offloaded));
        assert_eq!(stream.log.load(Seq(6)).ok(), stream.bucket.get(Seq(6)));
        assert_eq!(snapshot.load(Seq(6)).ok(), stream.bucket.get(Seq(6)));
        assert!(stream.log.meta(Seq(5)).unwrap().into_stored().is_stub());
        let mut stubs = Vec::new();
        snapshot.scan_stored(Seq(5), &mut |_, found| {
            stubs.push(found.unwrap().record().is_stub());
            ControlFlow::Continue(())
        });
        assert_eq!(stubs, [true, false]);
    }
}

#[test]
fn a_snapshot_outlives_the_packed_files() {
    for destroys in [false, true] {
        let mut stream = Stream::offloaded(100);
        stream.log.remove(Seq(50), false, &mut IgnoreRemoved);
        stream.checkpoint();
        stream.reopen();
        let snapshot = stream.log.snapshot(stream.group.last_index(), Vec::new().into());
        if destroys {
            stream.log.destroy();
        } else {
            stream.log.purge(&Purge::default(), &mut IgnoreRemoved);
            stream.checkpoint();
            assert_eq!(stream.files(), []);
        }
        let mut count = 0;
        let scanned = snapshot.try_scan(Seq::ZERO, &mut |_, found| {
            count += usize::from(found.unwrap().record().payload().len() == 1024);
            ControlFlow::Continue(())
        });
        assert_eq!((scanned, count), (Ok(()), 99));
        assert_eq!(
            snapshot.live_runs(Seq(7)..Seq(500)),
            [Seq(7)..Seq(50), Seq(51)..Seq(101)]
        );
    }
}

#[test]
fn erasing_a_stub_removes_its_subject() {
    let mut stream = Stream::new();
    stream.publish(100);
    stream.checkpoint();
    stream.log.offload(Seq(80));
    // The first segment is being rewritten when one of its messages is erased.
    stream.log.upkeep(stream.now_ns);
    stream.log.remove(Seq(10), true, &mut IgnoreRemoved);
    stream.settle();
    assert!(stream.segments_contain(&subject(40)));
    stream.log.remove(Seq(40), true, &mut IgnoreRemoved);
    stream.settle();
    assert!(!stream.segments_contain(&subject(10)) && !stream.segments_contain(&subject(40)));
    stream.reopen();
    stream.assert_has((1..=100).filter(|seq| ![10, 40].contains(seq)));
    assert!(
        fsck::check(&(Arc::new(stream.disk) as _), Path::new("/s"), None)
            .unwrap()
            .is_clean()
    );
}

#[test]
fn packed_segments_are_encrypted_once_the_store_has_a_key() {
    let mut stream = Stream::offloaded(100);
    stream.options = small_options(Some("key"));
    stream.reopen();
    stream.settle();
    assert!(!stream.segments_contain(".subject"));
    stream.reopen();
    stream.assert_has(1..=100);
}

#[test]
fn only_a_stream_with_stubs_has_the_new_format() {
    let magic = |stream: &Stream| {
        stream
            .disk
            .content(Path::new("/s/streams/00000001/CHECKPOINT"))
            .unwrap()
    };
    let (mut source, mut stream) = (Stream::new(), Stream::new());
    source.publish(3);
    stream.bucket = source.bucket;
    stream.append(stream.bucket.stubs(1..4).remove(0)).unwrap();
    stream.settle();
    assert!(magic(&stream).starts_with(b"NJCKPT03"));
    stream.download(1..4);
    assert!(magic(&stream).starts_with(b"NJCKPT01"));
}

#[test]
fn no_crash_loses_a_message_or_a_finished_download() {
    let mut stream = Stream::new();
    stream.publish(80);
    let (state, first) = (stream.log.state(), stream.disk.operations());
    stream.offload(76);
    stream.download(1..81);
    let last = stream.disk.operations();
    for operations in first..=last {
        for crash in [Crash::Lose, Crash::Keep, Crash::Seed(operations as u64)] {
            let after = stream.on(stream.disk.crash(operations, crash));
            after.assert_has(1..=80);
            assert_eq!((after.log.state(), after.store.health()), (state, Health::Ok));
            let first_stub = (1..=80)
                .map(Seq)
                .find(|seq| after.log.load(*seq) == Err(LoadError::Offloaded));
            assert_eq!(after.log.next_stub(Seq::ZERO), first_stub);
            assert!(operations < last || first_stub.is_none());
        }
    }
}
