//! Purges and lowered limits take their facts from the indexes, and free the space soon.

#![expect(
    clippy::unwrap_used,
    reason = "a test ends where something is not as it should be"
)]

use std::fs::File;
use std::os::unix::fs::FileExt as _;

use natterjack_store::{IgnoreRemoved, Limits, MsgStore, Purge, Seq};
use natterjack_subject::Filter;

use super::filled::{create, damage_sealed, live, open, sealed, subject};

fn purge(log: &mut dyn MsgStore, filter: &str) {
    let filter = Some(Filter::parse(filter.as_bytes()).unwrap());
    log.purge(
        &Purge {
            filter,
            up_to: None,
            keep: 0,
        },
        &mut IgnoreRemoved,
    );
}

/// Checks the counts of a stream that has only the messages `seqs`, without reading one.
fn assert_has(log: &dyn MsgStore, seqs: &[u64]) {
    let bytes: usize = seqs.iter().map(|seq| 30 + subject(*seq).len() + 64).sum();
    let state = log.state();
    assert_eq!(
        (state.msgs, state.bytes, state.first_seq),
        (seqs.len() as u64, bytes as u64, Seq(seqs[0]))
    );
    for text in (0..100).map(subject) {
        let count = log.subject_state(text.as_bytes()).map_or(0, |state| state.count);
        assert_eq!(
            count,
            seqs.iter().filter(|seq| subject(**seq) == text).count() as u64,
            "{text}"
        );
    }
}

#[test]
fn a_purge_by_subject_reads_no_messages() {
    let folder = create();
    damage_sealed(folder.path());
    let (store, _group, mut log) = open(folder.path());
    purge(log.as_mut(), "orders.2.>");
    purge(log.as_mut(), "orders.3.43");
    let left: Vec<_> = live().filter(|seq| seq % 5 != 2 && seq % 100 != 43).collect();
    assert_has(log.as_ref(), &left);
    assert_eq!(log.state().lost_msgs, 0, "no damaged message was read");
    store.shutdown();
}

#[test]
fn lowered_limits_read_no_messages() {
    let newest: Vec<_> = live().skip(live().count() - 90).collect();
    for limits in [
        Limits {
            max_msgs: Some(90),
            ..Limits::default()
        },
        Limits {
            max_per_subject: Some(1),
            ..Limits::default()
        },
    ] {
        let folder = create();
        damage_sealed(folder.path());
        let (store, _group, mut log) = open(folder.path());
        log.set_limits(limits, &mut IgnoreRemoved);
        assert_has(log.as_ref(), &newest);
        assert_eq!(log.state().lost_msgs, 0, "{limits:?} read a damaged message");
        store.shutdown();
    }
}

#[test]
fn an_index_that_was_damaged_after_the_start_is_not_trusted() {
    let folder = create();
    let (store, _group, mut log) = open(folder.path());
    for path in sealed(folder.path(), "idx") {
        let file = File::options().write(true).open(path).unwrap();
        // The sizes of the last messages.
        file.write_all_at(&[0x55; 64], file.metadata().unwrap().len() - 64)
            .unwrap();
    }
    purge(log.as_mut(), "orders.2.>");
    assert_has(
        log.as_ref(),
        &live().filter(|seq| seq % 5 != 2).collect::<Vec<_>>(),
    );
    store.shutdown();
}

#[test]
fn a_large_removal_asks_for_the_checkpoint_that_frees_its_space() {
    let folder = create();
    let (store, group, mut log) = open(folder.path());
    let (before, start_ns) = (sealed(folder.path(), "dat"), 100_000_000_000);
    log.upkeep(start_ns);
    log.set_limits(
        Limits {
            max_msgs: Some(90),
            ..Limits::default()
        },
        &mut IgnoreRemoved,
    );
    for second in 1..=5 {
        if log.upkeep(start_ns + second * 1_000_000_000).wants_checkpoint {
            log.checkpoint(group.last_index(), Vec::new().into());
        }
        store.flush();
    }
    assert!(!before.iter().any(|path| path.exists()));
    store.shutdown();
}
