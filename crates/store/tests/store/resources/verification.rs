//! When the background verification reads a segment, and how fast.

#![expect(
    clippy::unwrap_used,
    reason = "a test ends where something is not as it should be"
)]

use std::fs::File;
use std::path::Path;
use std::time::{Duration, SystemTime};

use natterjack_store::UpkeepRequest;

use super::filled::{MESSAGES, SEGMENT_BYTES, create, damage_sealed, open, sealed};

const HOUR: Duration = Duration::from_secs(3600);

fn nanoseconds(time: SystemTime) -> i64 {
    i64::try_from(time.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_nanos()).unwrap()
}

/// Opens the store, runs its upkeep for `seconds` from `start`, and returns the number of messages found to be damaged.
fn lost_after(folder: &Path, start: SystemTime, seconds: i64, rate: u64) -> u64 {
    let (store, _group, mut log) = open(folder);
    store.set_verify_rate(rate);
    for tenth in 0..seconds * 10 {
        log.upkeep(nanoseconds(start) + tenth * 100_000_000);
        store.flush();
    }
    let lost = log.state().lost_msgs;
    store.shutdown();
    lost
}

#[test]
fn a_start_verifies_only_segments_that_are_modified_or_due() {
    let (folder, now) = (create(), SystemTime::now());
    let set_modified = |time| {
        for path in sealed(folder.path(), "dat") {
            File::open(path).unwrap().set_modified(time).unwrap();
        }
    };
    set_modified(now);
    assert_eq!(lost_after(folder.path(), now + HOUR, 5, u64::MAX), 0);
    damage_sealed(folder.path());
    set_modified(now);
    assert_eq!(lost_after(folder.path(), now + HOUR * 24, 5, u64::MAX), 0);
    let all = lost_after(folder.path(), now + HOUR * 26, 5, u64::MAX);
    assert!(all > 10_000, "{all}");
    set_modified(now + HOUR * 2);
    assert_eq!(lost_after(folder.path(), now + HOUR * 3, 5, u64::MAX), all);
}

#[test]
fn verification_keeps_its_rate() {
    let (folder, later) = (create(), SystemTime::now() + HOUR * 48);
    damage_sealed(folder.path());
    let segments = sealed(folder.path(), "dat").len() as u64;
    let all = lost_after(folder.path(), later, 5, u64::MAX);
    // The second turn begins after a little more than nine seconds, the third after 19.
    let found = lost_after(folder.path(), later, 15, SEGMENT_BYTES / 10);
    assert_eq!((found * segments + all / 2) / all, 2, "{found} of {all}");
}

#[test]
fn a_new_rate_applies_to_a_stream_that_waits_for_its_turn() {
    let (folder, later) = (create(), SystemTime::now() + HOUR * 48);
    damage_sealed(folder.path());
    let (store, _group, mut log) = open(folder.path());
    let mut run_at = |rate| {
        store.set_verify_rate(rate);
        let is_woken = matches!(store.upkeep_request(), UpkeepRequest::All);
        for _ in 0..50 {
            log.upkeep(nanoseconds(later));
            store.flush();
        }
        (is_woken, log.state().lost_msgs > MESSAGES / 2)
    };
    assert_eq!(
        [1, 1, u64::MAX].map(&mut run_at),
        [(false, false), (false, false), (true, true)]
    );
    let warnings = store.take_warnings();
    assert!(
        !warnings.iter().any(|text| text.contains("index")),
        "{warnings:?}"
    );
    store.shutdown();
}
