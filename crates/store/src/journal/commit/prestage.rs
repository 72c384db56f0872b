//! Prestaging: while a large round is written and synced, appending threads copy the next round's bodies into a second
//! staging buffer. Otherwise the disk would be idle while the journal thread copied them.
//!
//! Their offsets are predicted. A wrong prediction, as after a marker or a new file, only wastes the copy:
//! [`DirectWriter`] copies every body that is not already at its actual offset in the buffer.

use std::ops::RangeInclusive;

use bytes::Bytes;

use crate::disk::DIRECT_BYTES;
use crate::disk::direct::DirectWriter;
use crate::journal::frame::{BODY_AT, stride};

/// Sizes of the bodies that are prestaged. Smaller ones gain nothing, and larger ones would hold the queue's lock for
/// too long.
const BODY_BYTES: RangeInclusive<usize> = 4 * 1024..=256 * 1024;

/// The staging buffer of the queued round. Guarded by the queue's lock.
#[derive(Debug, Default)]
pub(crate) struct Prestage {
    /// Created when it is first needed.
    writer: Option<DirectWriter>,
    /// Expected offset of the queued round in its first page; `None` if the round is not prestaged.
    start: Option<usize>,
    /// Bytes of the queued round's frames.
    len: usize,
}

impl Prestage {
    /// Adds the body of a queued entry.
    pub(crate) fn push(&mut self, body: &Bytes) {
        if let (Some(start), Some(writer)) = (self.start, &mut self.writer)
            && BODY_BYTES.contains(&body.len())
        {
            writer.stage(start + self.len + BODY_AT, body);
        }
        self.len += stride(BODY_AT + body.len());
    }

    /// Passes the queued round's staged bodies to `active`, which is about to write that round. If that will be at the
    /// known file offset `round_at`, the following round is prestaged.
    pub(crate) fn take_round(&mut self, active: &mut DirectWriter, round_at: Option<u64>) {
        if let Some(writer) = self
            .writer
            .as_mut()
            .filter(|writer| writer.staged_offsets().next().is_some())
        {
            std::mem::swap(active, writer);
        }
        let len = std::mem::take(&mut self.len) as u64;
        self.start = round_at.and_then(|at| usize::try_from((at + len) % DIRECT_BYTES as u64).ok());
        if self.start.is_some() && self.writer.is_none() {
            self.writer = Some(DirectWriter::new(active.capacity()));
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::disk::sim::{Crash, SimDisk};
    use crate::journal::commit::layout::{FrameContext, Layout, body_bytes};
    use crate::journal::frame::Seed;
    use crate::journal::writer::Entry;
    use crate::{EntryBody, GroupId, LogIndex, Store, StoreOptions};

    /// Queues bodies of these `sizes`, and lays them out as the writer would at `at`.
    fn queue(prestage: &mut Prestage, at: u64, sizes: &[usize]) -> Layout {
        let entry = |size: &usize| Entry {
            group: GroupId(1),
            index: LogIndex(1),
            body: EntryBody::Command(vec![1; *size].into()),
            checksum: None,
            replica: None,
        };
        let entries: Vec<_> = sizes.iter().map(entry).collect();
        entries
            .iter()
            .for_each(|entry| prestage.push(body_bytes(&entry.body)));
        let context = FrameContext {
            seed: &Seed::new(1, b"salt"),
            sealer: None,
            at,
            lsn: 2,
            synced: 1,
            released: &|_| 0,
            aligns_bodies: false,
        };
        Layout::new(&context, &entries).unwrap()
    }

    #[test]
    fn bodies_are_staged_where_the_writer_needs_them() {
        let (mut prestage, mut active) = (Prestage::default(), DirectWriter::new(256 * 1024));
        let at = 5000 + queue(&mut prestage, 5000, &[70_001, 3]).total;
        prestage.take_round(&mut active, Some(5000));
        assert_eq!(active.staged_offsets().count(), 0);

        // The second body is too small, and the last does not fit.
        let bodies = queue(&mut prestage, at, &[65_541, 10, 9000, 200_000]).body_offsets;
        prestage.take_round(&mut active, None);
        let page_at = at - at % DIRECT_BYTES as u64;
        let staged: Vec<_> = active
            .staged_offsets()
            .map(|offset| page_at + offset as u64)
            .collect();
        assert_eq!(staged, [bodies[0], bodies[2]]);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]

        /// New files and relaxed rounds make some predictions wrong.
        #[test]
        fn prestaged_rounds_survive_a_power_cut(
            rounds in prop::collection::vec(
                prop::collection::vec((prop_oneof![1usize..100, 4000usize..30_000], any::<bool>()), 1..5),
                10..30,
            ),
        ) {
            let options = StoreOptions { journal_file_bytes: 256 * 1024, reserve_bytes: 512, ..StoreOptions::default() };
            let open = |disk| Store::open_stepped(std::sync::Arc::new(disk), "/s".as_ref(), &options).unwrap();
            let disk = SimDisk::with_zero_copy(false);
            let store = open(disk.clone());
            let (log, mut expected) = (store.group(GroupId(1)).unwrap(), Vec::new());
            for round in rounds.into_iter().chain([vec![(20_000, false)]]) {
                for (size, relaxed) in round {
                    let body: Bytes = (0..=250).cycle().skip(expected.len()).take(size).collect();
                    expected.push(body.clone());
                    log.append(EntryBody::Command(body), relaxed, Box::new(Result::unwrap)).unwrap();
                }
                store.step();
            }
            let recovered = open(disk.crash(disk.operations(), Crash::Lose));
            let mut log = recovered.group(GroupId(1)).unwrap();
            prop_assert!(log.replay().map(|entry| body_bytes(&entry.body).clone()).eq(expected));
        }
    }
}
