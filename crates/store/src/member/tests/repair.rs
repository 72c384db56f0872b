//! Damaged logs that repair each other.

use std::io::IoSlice;

use super::*;
use crate::Disk;
use crate::record::flags;

const GROUP: GroupId = GroupId(1);
const LAST: u64 = 30;

/// One message, whose payload names its position.
fn entry(at: LogId) -> LogRecord {
    let mut batch = BatchBuilder::default();
    assert!(batch.push(&NewRecord {
        seq: Seq(at.index.0),
        subject: b"s",
        payload: format!("<{at}>").as_bytes(),
        ..NewRecord::default()
    }));
    let body = LogBody::Entry(EntryBody::Messages(batch.finish()));
    LogRecord { at, body }
}

/// The final log: term 1, and term 2 from index 11 on.
fn entries() -> Vec<LogRecord> {
    (1..=LAST)
        .map(|index| entry(at(1 + u64::from(index > 10), index)))
        .collect()
}

/// A disk whose log had the entries of term 1 up to 15, before term 2 replaced some.
fn written() -> SimDisk {
    let disk = SimDisk::default();
    let store = open(&disk);
    let log = store.member_group(GROUP).unwrap();
    let first_term = (1..=15).map(|index| entry(at(1, index)));
    for record in first_term.chain(entries().split_off(10)) {
        log.append(vec![record], Box::new(|done| done.unwrap()));
        store.step();
    }
    log.save_vote(Bytes::from_static(b"vote"), Box::new(|done| done.unwrap()));
    store.step();
    store.shutdown();
    disk
}

/// Overwrites the payload of an entry, and with `with_header` its frame's header too.
fn damage(disk: &SimDisk, id: LogId, with_header: bool) {
    let text = format!("<{id}>");
    let found = disk.files().into_iter().find_map(|(path, _)| {
        let at = disk
            .content(&path)?
            .windows(text.len())
            .position(|bytes| bytes == text.as_bytes())?;
        Some((path, at))
    });
    let (path, at) = found.unwrap();
    let len = if with_header { 90 } else { 2 };
    let file = disk.open_existing(&path).unwrap();
    file.write_at(&mut [IoSlice::new(&vec![0xa5; len])], (at + 2 - len) as u64)
        .unwrap();
}

/// Fetches from `peer` until that changes nothing.
fn fetch(log: &MemberLog, peer: &MemberLog) {
    loop {
        let runs = log.damaged_runs();
        log.mend(
            runs.iter()
                .flat_map(|run| peer.supply(*run, usize::MAX))
                .collect(),
        );
        if log.damaged_runs() == runs {
            return;
        }
    }
}

fn all(log: &MemberLog) -> Vec<LogRecord> {
    log.read(LogIndex(0)..LogIndex(u64::MAX), usize::MAX).unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Each entry is damaged on at most one of two logs. The entries around the change of terms stay on one of them, since a
    /// log can only vouch for those that it knows to be its own.
    #[test]
    #[ignore = "slow"]
    fn different_damage_is_repaired(fates in prop::collection::vec((0..6_u8, any::<bool>()), 29)) {
        let disks = [written(), written()];
        for (record, (fate, with_header)) in entries().iter().zip(fates) {
            let is_at_change = (9..=17).contains(&record.at.index.0);
            if let Some(disk) = disks.get(usize::from(fate)).filter(|_| fate == 0 || !is_at_change && record.at.index.0 > 1) {
                damage(disk, record.at, with_header);
            }
        }
        let logs = disks.map(|disk| open(&disk).member_group(GROUP).unwrap());
        prop_assert_eq!([logs[0].last(), logs[1].last()], [Some(at(2, LAST)); 2]);
        for _ in 0..LAST {
            fetch(&logs[0], &logs[1]);
            fetch(&logs[1], &logs[0]);
        }
        prop_assert_eq!([all(&logs[0]), all(&logs[1])], [entries(), entries()]);
    }
}

#[test]
fn replaced_entries_do_not_return_when_their_replacements_are_lost() {
    let disk = written();
    (11..=15).for_each(|index| damage(&disk, at(2, index), true));
    let log = open(&disk).member_group(GROUP).unwrap();
    assert!(log.before_damage().is_some());
    fetch(&log, &open(&written()).member_group(GROUP).unwrap());
    assert_eq!(all(&log), entries());
}

#[test]
fn a_corrupt_body_costs_no_vote_and_no_other_group() {
    let disk = written();
    damage(&disk, at(2, LAST), false);
    let store = open(&disk);
    let log = store.member_group(GROUP).unwrap();
    assert_eq!(
        (log.before_damage(), log.last()),
        (Some(at(2, LAST - 1)), Some(at(2, LAST)))
    );
    assert!(log.has_intact_vote() && log.has_intact_end());
    assert_eq!(store.member_group(GroupId(2)).unwrap().damage(), None);
}

#[test]
fn entries_without_a_copy_keep_their_sequences() {
    let disk = written();
    damage(&disk, at(1, 3), false);
    [20, 21]
        .into_iter()
        .for_each(|index| damage(&disk, at(2, index), true));
    let log = open(&disk).member_group(GROUP).unwrap();
    assert!(log.write_off());
    let mut messages = Vec::new();
    for record in all(&log) {
        if let LogBody::Entry(EntryBody::Messages(batch)) = record.body {
            messages.extend(
                batch
                    .records()
                    .map(|(_, message)| (message.seq().0, message.flags() & flags::LOST != 0)),
            );
        }
    }
    assert_eq!(
        messages,
        Vec::from_iter((1..=LAST).map(|seq| (seq, [3, 20, 21].contains(&seq))))
    );
}
