//! Crash recovery on a full disk. The replayed messages must fit in segments. Otherwise no checkpoint succeeds, and
//! deleted messages are never freed.

#![expect(clippy::unwrap_used, reason = "a test ends at the first unexpected result")]

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use natterjack_store::disk::sim::{Faults, SimDisk};
use natterjack_store::{
    AppendError, Cipher, Disk, Encryption, EntryBody, GroupId, IgnoreRemoved, Key, Log, MsgStore, Seq, Store,
    StoreOptions, StreamOptions, fsck,
};

use crate::commit::{batch_of, commit_with};

const ROOT: &str = "/s";
const KIB: u64 = 1024;
/// Size of a message, bytes. With four per entry, journal files are hard-linked as segments instead of copied.
const MESSAGE_BYTES: usize = 1024;
const JOURNAL_FILE_BYTES: u64 = 512 * KIB;

struct Load {
    streams: u32,
    entry_messages: u64,
    encryption: Option<Encryption>,
}

const PLAIN: Load = Load {
    streams: 1,
    entry_messages: 1,
    encryption: None,
};

/// Streams and their logs, on a store without background threads.
struct World {
    store: Store,
    streams: Vec<(Log, Box<dyn MsgStore>)>,
    now_ns: i64,
}

fn payload(seq: u64) -> Vec<u8> {
    seq.to_le_bytes().repeat(MESSAGE_BYTES / 8)
}

impl World {
    fn open(disk: &SimDisk, load: &Load) -> Self {
        let options = StoreOptions {
            journal_file_bytes: JOURNAL_FILE_BYTES,
            reserve_bytes: 64 * KIB,
            encryption: load.encryption.clone(),
            ..StoreOptions::default()
        };
        let store = Store::open_stepped(Arc::new(disk.clone()), Path::new(ROOT), &options).unwrap();
        let open = |id| {
            let (mut log, mut stream) = store.open_stream(GroupId(id), &StreamOptions::default()).unwrap();
            for entry in log.replay() {
                stream.append(&entry, &mut IgnoreRemoved);
            }
            (log, stream)
        };
        Self {
            streams: (1..=load.streams).map(open).collect(),
            store,
            now_ns: 2_000_000_000,
        }
    }

    /// Publishes one entry to each stream.
    fn publish(&mut self, messages: u64) -> Result<(), AppendError> {
        for (log, stream) in &mut self.streams {
            let first = stream.state().last_seq.next().0;
            let body = EntryBody::Messages(batch_of(first..first + messages, payload));
            stream.append(&commit_with(log, body, || self.store.step())?, &mut IgnoreRemoved);
        }
        Ok(())
    }

    /// Writes the tails to segments, and collects the results.
    fn drain(&mut self) {
        for (_, stream) in &mut self.streams {
            stream.upkeep(self.now_ns);
            stream.upkeep(self.now_ns);
        }
        self.store.step();
    }

    /// Returns whether the checkpoints of all streams succeeded.
    fn checkpoint(&mut self) -> bool {
        // Failed writes are retried after a second.
        self.now_ns += 2_000_000_000;
        self.drain();
        for (log, stream) in &mut self.streams {
            stream.checkpoint(log.last_index(), Bytes::new());
        }
        self.drain();
        let mut streams = self.streams.iter();
        streams.all(|(log, stream)| stream.checkpointed() == log.last_index())
    }

    fn sequences(&self) -> Vec<Range<u64>> {
        let states = self.streams.iter().map(|(_, stream)| stream.state());
        states.map(|s| s.first_seq.0..s.last_seq.next().0).collect()
    }
}

/// Fills a disk of `capacity` bytes after a checkpoint, kills the store, and expects another checkpoint to succeed.
fn check_replay_fits(load: &Load, capacity: u64) {
    let disk = SimDisk::default();
    disk.set_faults(Faults {
        capacity: Some(capacity),
        ..Faults::default()
    });
    let mut world = World::open(&disk, load);
    world.publish(load.entry_messages).unwrap();
    assert!(world.checkpoint());
    while (0..16).all(|_| world.publish(load.entry_messages).is_ok()) {
        world.drain();
    }

    let disk = disk.duplicate();
    let mut restarted = World::open(&disk, load);
    // The first attempt may only release the reserve.
    let is_saved = restarted.checkpoint() || restarted.checkpoint();
    assert!(is_saved, "on {capacity} bytes: {:#?}", disk.files());

    let reopened = World::open(&disk.duplicate(), load);
    assert_eq!(reopened.sequences(), world.sequences());
    for ((_, stream), seqs) in reopened.streams.iter().zip(world.sequences()) {
        seqs.for_each(|seq| assert_eq!(stream.load(Seq(seq)).unwrap().payload(), payload(seq)));
    }
    let disk: Arc<dyn Disk> = Arc::new(disk);
    let report = fsck::check(&disk, Path::new(ROOT), load.encryption.as_ref()).unwrap();
    assert!(report.is_clean(), "{report:?}");
}

fn check_replay_fits_on_any_disk(load: &Load) {
    for kib in (2048..5120).step_by(300) {
        check_replay_fits(load, kib * KIB);
    }
}

#[test]
fn a_replay_reuses_the_space_of_an_unsealed_segment() {
    check_replay_fits_on_any_disk(&PLAIN);
}

#[test]
#[ignore = "slow"]
fn a_replay_reuses_the_space_of_an_encrypted_segment() {
    let encryption = Some(Encryption {
        key: Key::new("key"),
        previous: None,
        cipher: Cipher::ChaCha20Poly1305,
    });
    check_replay_fits_on_any_disk(&Load { encryption, ..PLAIN });
}

#[test]
fn a_replay_has_space_to_copy_linked_messages() {
    check_replay_fits_on_any_disk(&Load {
        entry_messages: 4,
        ..PLAIN
    });
}

#[test]
fn no_segment_preallocates_the_space_of_other_streams() {
    check_replay_fits_on_any_disk(&Load { streams: 5, ..PLAIN });
}
