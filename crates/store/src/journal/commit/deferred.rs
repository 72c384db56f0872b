//! Frames of replicas that wait for space on a full disk. A raft log cannot have gaps, so they are refused only once
//! their log is closed, and those of a group are written in order.
//!
//! A log purge frees journal files, but its hard state frame is queued behind the deferred entries, which would deadlock.
//! So a copy of that frame is written first, into reserved space. The copy has the last written vote, not a deferred one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::round::is_command;
use crate::ids::GroupId;
use crate::journal::Pending;
use crate::journal::replica::{HardState, ReplicaKind};
use crate::journal::writer::Writer;

impl Writer {
    /// Writes the deferred frames, and then `pending`. Messages of replicas get rounds of their own, so that commands that
    /// would free space, such as the meta group's, do not fail with them.
    pub(super) fn retry_deferred(&mut self, mut pending: Vec<Pending>) {
        let mut replicas = std::mem::take(&mut self.deferred);
        replicas.extend(pending.extract_if(.., |item| item.replica.is_some()));
        let mut with_messages = BTreeSet::new();
        let (from_first_message, commands) = replicas.into_iter().partition(|item| {
            if !is_command(&item.body) {
                with_messages.insert(item.group);
            }
            with_messages.contains(&item.group)
        });
        for items in [commands, from_first_message, pending] {
            self.write_rounds(items);
        }
        self.write_purges_ahead();
    }

    /// Defers the frames in `pending` whose group has deferred frames, or a smaller round could be written out of order.
    pub(super) fn defer_in_order(&mut self, pending: &mut Vec<Pending>) {
        if !self.deferred.is_empty() {
            let groups: BTreeSet<_> = self.deferred.iter().map(|item| item.group).collect();
            let must_wait = |item: &mut Pending| item.replica.is_some() && groups.contains(&item.group);
            self.deferred.extend(pending.extract_if(.., must_wait));
        }
    }

    /// Writes the latest deferred purge of each group ahead of the other deferred frames.
    fn write_purges_ahead(&mut self) {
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
