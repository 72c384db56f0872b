//! One, two and three flipped bits in records of many sizes: what is read back is what was written, or it is reported as lost.
//! It is never something else, and one flipped bit in the journal costs nothing.

#![expect(
    clippy::unwrap_used,
    reason = "a test ends where something is not as it should be"
)]

use std::path::{Path, PathBuf};
use std::sync::Arc;

use natterjack_store::disk::sim::{Crash, SimDisk};
use natterjack_store::{
    BatchBuilder, Cipher, Encryption, EntryBody, GroupId, Health, IgnoreRemoved, Key, LoadError, NewRecord,
    Seq, Store, StoreOptions, StreamOptions,
};
use proptest::prelude::*;

use crate::commit::commit;

const STREAM: GroupId = GroupId(1);
const SIZES: [usize; 7] = [0, 90, 371, 3_000, 4_100, 20_000, 70_000];

/// How messages are written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Coding {
    sealed: bool,
    compress: bool,
}

fn open(disk: &SimDisk, coding: Coding) -> Store {
    let encryption = coding.sealed.then(|| Encryption {
        key: Key::new("the key"),
        previous: None,
        cipher: Cipher::default(),
    });
    let options = StoreOptions {
        encryption,
        reserve_bytes: 512,
        journal_file_bytes: 256 * 1024,
        ..StoreOptions::default()
    };
    Store::open(Arc::new(disk.clone()), Path::new("/s"), &options).unwrap()
}

/// Bytes that do not get shorter.
fn payload(n: usize) -> Vec<u8> {
    let mut state = n as u64 + 1;
    let mut next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_le_bytes()[3]
    };
    (0..SIZES[n]).map(|_| next()).collect()
}

/// A message of each size, each an entry of its own. They are in the journal, or in segments behind a checkpoint as well.
fn make(coding: Coding, in_segments: bool) -> SimDisk {
    let disk = SimDisk::default();
    let store = open(&disk, coding);
    let (group, mut log) = store.create_stream(STREAM, &StreamOptions::default()).unwrap();
    log.set_compression(coding.compress);
    for (seq, n) in (1..).zip(0..SIZES.len()) {
        let mut builder = BatchBuilder::default();
        let payload = payload(n);
        assert!(builder.push(&NewRecord {
            seq: Seq(seq),
            ts_ns: 1,
            subject: b"s",
            payload: &payload,
            ..NewRecord::default()
        }));
        log.append(
            &commit(&group, EntryBody::Messages(builder.finish())).unwrap(),
            &mut IgnoreRemoved,
        );
    }
    if in_segments {
        log.checkpoint(group.last_index(), b"owner".as_slice().into());
        store.flush();
    }
    store.shutdown();
    disk
}

/// Opens the store; how many messages are lost. All others are as they were written.
fn look(disk: &SimDisk, coding: Coding) -> usize {
    let store = open(disk, coding);
    let (mut group, mut log) = store.open_stream(STREAM, &StreamOptions::default()).unwrap();
    group
        .replay()
        .for_each(|entry| log.append(&entry, &mut IgnoreRemoved));
    let mut lost = 0;
    for (seq, n) in (1..).zip(0..SIZES.len()) {
        match log.load(Seq(seq)) {
            Ok(message) => assert!(
                message.payload() == payload(n),
                "message {seq} is not what was written"
            ),
            // Nothing may be left that says that the last one was there; the loss is reported all the same.
            Err(LoadError::Lost | LoadError::NotFound) => lost += 1,
            Err(error @ (LoadError::Deleted | LoadError::Offloaded)) => panic!("message {seq}: {error}"),
        }
    }
    assert!(
        lost == 0 || store.health() != Health::Ok,
        "{lost} are lost and nobody says so"
    );
    store.shutdown();
    lost
}

fn file(disk: &SimDisk, ending: &str) -> PathBuf {
    let mut files = disk.files().into_iter().map(|(path, _)| path);
    files
        .find(|path| path.to_string_lossy().ends_with(ending))
        .unwrap()
}

/// Where message `seq` begins in a file that has it as it is.
fn place(disk: &SimDisk, path: &Path, n: usize) -> usize {
    let (content, payload) = (disk.content(path).unwrap(), payload(n));
    let start = &payload[..payload.len().min(64)];
    content.windows(start.len()).position(|w| w == start).unwrap()
}

#[test]
fn two_flipped_bits_are_not_taken_for_a_third() {
    // So far apart they look like a single flipped bit to CRC-32.
    const APART: usize = 91_639;
    let coding = Coding {
        sealed: false,
        compress: false,
    };
    let disk = make(coding, false);
    let path = file(&disk, ".jnl");
    let start = place(&disk, &path, 5) * 8;
    for bit in (0..SIZES[5] * 8 - APART).step_by(4_001) {
        let damaged = disk.crash(disk.operations(), Crash::Keep);
        for bit in [start + bit, start + bit + APART] {
            assert!(damaged.flip(&path, bit / 8, u8::try_from(bit % 8).unwrap()));
        }
        assert_eq!(look(&damaged, coding), 1, "bit {bit}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn flipped_bits_never_change_messages(
        sealed in any::<bool>(), compress in any::<bool>(), in_segments in any::<bool>(),
        n in 1..SIZES.len(), bits in prop::collection::vec(any::<prop::sample::Index>(), 1..4),
    ) {
        let coding = Coding { sealed, compress };
        let disk = make(coding, in_segments);
        let path = file(&disk, if in_segments { ".dat" } else { ".jnl" });
        let is_plain = !(sealed || compress && in_segments);
        // If a message's bytes cannot be located, any after the headers will do.
        let content = disk.content(&path).unwrap();
        let end = content.iter().rposition(|b| *b != 0).unwrap_or(0);
        let (start, len) = if is_plain {
            (place(&disk, &path, n), SIZES[n])
        } else {
            let start = if in_segments { 32 } else { 4_160 };
            // The last frame says that the others were on disk.
            (start, end - start - 200)
        };
        let mut places: Vec<usize> = bits.iter().map(|bit| start * 8 + bit.index(len * 8)).collect();
        places.sort_unstable();
        places.dedup();
        for bit in &places {
            prop_assert!(disk.flip(&path, bit / 8, u8::try_from(bit % 8).unwrap()));
        }
        let lost = look(&disk, coding);
        let heals = places.len() == 1 && !(is_plain && in_segments);
        prop_assert!(!heals || lost == 0, "{lost} are lost");
    }
}
