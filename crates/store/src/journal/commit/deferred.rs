//! Frames of replicas that wait for space on a full disk. A raft log cannot have gaps, so they are never refused, and
//! are written in order.
//!
//! The space that they need may be in journal files that only a purge frees, and a purge is a frame behind them. So the
//! new start of the log is written ahead, with the last written vote, into space that entries leave free.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::ids::GroupId;
use crate::journal::Pending;
use crate::journal::replica::{HardState, ReplicaKind};
use crate::journal::writer::Writer;

impl Writer {
    /// Defers the frames of replicas in `pending` if earlier ones are waiting, since a smaller round might still fit.
    pub(super) fn defer_in_order(&mut self, pending: &mut Vec<Pending>) {
        if !self.deferred.is_empty() {
            let replicas = pending.extract_if(.., |item| item.replica.is_some());
            self.deferred.extend(replicas);
        }
    }

    /// Writes the latest deferred purge of each group ahead of the other deferred frames.
    pub(super) fn write_purges_ahead(&mut self) {
        let mut purges = BTreeMap::<GroupId, HardState>::new();
        for item in self.deferred.iter_mut().rev() {
            let Some(replica) = item.replica.as_mut().filter(|r| r.is_hard_state()) else {
                continue;
            };
            if let Some(purge) = purges.get(&item.group) {
                // An overtaken hard state must not move the start of the log back to freed entries.
                item.index = purge.index;
                Arc::make_mut(replica).term = purge.term;
            } else if let ReplicaKind::HardState {
                void_through,
                may_overtake: true,
                ..
            } = replica.kind
                && let Some(written) = self.hard_states.get(item.group)
                && written.index < item.index
                && written.may_be_copied(self.files.lost_lsn())
            {
                let purge = HardState {
                    void_through,
                    term: replica.term,
                    index: item.index,
                    ..written.clone()
                };
                purges.insert(item.group, purge);
            }
        }
        if !purges.is_empty() {
            let frames: Vec<_> = purges
                .iter()
                .map(|(group, state)| state.to_entry(*group))
                .collect();
            // After a failure this is retried with the deferred frames.
            let _ignored = self.write_round(&frames, true);
        }
    }
}
