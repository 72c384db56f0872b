//! Schedules consumers: round-robin delivery, timers, and collection of their changes for the log.

use natterjack_jsapi::consumer::AckPolicy;
use natterjack_store::{MsgStore, seeded};

use super::Consumers;
use super::admin::has_one_replica;
use super::deliver::{Budget, StopReason};
use super::persistence::delta;
use crate::clock::Now;
use crate::effect::{Effects, Level};

/// Maximum number of messages that a consumer delivers in one turn.
const TURN_MESSAGES: usize = 64;
/// Bytes of messages after which a run ends. They may come from disk, and meanwhile the caller neither flushes them to
/// their receivers nor serves publishers.
const RUN_BYTES: usize = 512 * 1024;

/// The unlogged changes of one consumer, taken for a proposal.
#[derive(Debug)]
pub(crate) struct TakenChanges {
    pub(crate) id: u32,
    pub(crate) changes: Vec<u8>,
    /// Whether they are to be logged without delay.
    pub(crate) is_urgent: bool,
}

impl Consumers {
    /// Updates the run queue, the dirty list and the deadline of a consumer after its state changed.
    pub(super) fn reschedule(&mut self, id: u32, now: Now) {
        natterjack_subject::effort::spend(1);
        let Some(consumer) = self.slots.get_mut(&id) else {
            return;
        };
        if consumer.runnable && !consumer.queued {
            consumer.queued = true;
            self.runnable.push_back(id);
        }
        if !consumer.deltas.is_empty() && !consumer.is_dirty {
            consumer.is_dirty = true;
            self.dirty.push(id);
        }
        let counted = std::mem::replace(&mut consumer.counted_bytes, consumer.deltas.len());
        self.changed_bytes = self
            .changed_bytes
            .saturating_add(consumer.deltas.len().saturating_sub(counted));
        if let Some(tracker) = consumer.tracker.as_mut().filter(|_| !consumer.is_remote)
            && tracker.plan(now.mono_ns)
        {
            self.due_trackers.push(id);
        }
        let deadline = consumer.deadline(now);
        if deadline != consumer.registered_deadline {
            if let Some(old) = consumer.registered_deadline {
                self.deadlines.remove(&(old, id));
            }
            if let Some(new) = deadline {
                self.deadlines.insert((new, id));
            }
            consumer.registered_deadline = deadline;
        }
    }

    /// Delivers at most `budget` messages, and fewer if they are large, round-robin over the runnable consumers. Returns
    /// whether there is more to do. Appends the messages that consumers without acks have delivered to `released`.
    pub fn run(
        &mut self,
        now: Now,
        store: &dyn MsgStore,
        fx: &mut dyn Effects,
        budget: usize,
        released: &mut Vec<(u64, u64)>,
    ) -> bool {
        let mut left = Budget {
            messages: budget,
            bytes: RUN_BYTES,
        };
        while !left.is_spent() {
            let Some(id) = self.runnable.pop_front() else {
                return false;
            };
            let Some(consumer) = self.slots.get_mut(&id) else {
                continue;
            };
            #[cfg(test)]
            {
                self.visits += 1;
            }
            consumer.runnable = false;
            consumer.queued = false;
            consumer.is_repairable = self.has_replicas || self.has_tier;
            consumer.repair_wait.take_if(|_| store.state().lost_msgs == 0);
            if let Some(wait) = consumer.repair_wait.as_mut().filter(|_| self.awaits_bucket) {
                wait.restart(now);
            }
            consumer.is_replicated = self.has_replicas && !has_one_replica(&consumer.config, self.retention);
            let messages = left.messages.min(TURN_MESSAGES);
            let mut turn = Budget { messages, ..left };
            let needs_ack = matches!(consumer.config.ack_policy, AckPolicy::Explicit | AckPolicy::All);
            let holds = needs_ack && !consumer.is_unlogged && !seeded::has("delivery-uncommitted");
            let fx = &mut self.outgoing.gate(id, holds, fx);
            let (stopped, newly_released) = consumer.deliver(now, store, fx, &mut self.scratch, &mut turn);
            released.extend(newly_released);
            left.messages = left
                .messages
                .saturating_sub(messages.saturating_sub(turn.messages));
            left.bytes = turn.bytes;
            if consumer.cold.is_some() {
                self.cold.insert(id);
            }
            if stopped == StopReason::Budget {
                consumer.runnable = true;
            }
            self.reschedule(id, now);
        }
        !self.runnable.is_empty()
    }

    /// Runs due timers. Returns inactive consumers, which the caller deletes.
    pub fn on_tick(&mut self, now: Now, fx: &mut dyn Effects) -> Vec<u32> {
        self.check_barriers(now.mono_ns, fx);
        let mut inactive = Vec::new();
        while let Some((_, id)) = self
            .deadlines
            .first()
            .copied()
            .filter(|(at, _)| *at <= now.mono_ns)
        {
            self.deadlines.pop_first();
            #[cfg(test)]
            {
                self.visits += 1;
            }
            let Some(consumer) = self.slots.get_mut(&id) else {
                continue;
            };
            consumer.registered_deadline = None;
            if consumer.on_tick(now, &mut self.outgoing.gate(id, false, fx)) {
                // If the deletion fails, it is retried after another inactive threshold.
                consumer.idle_since = Some(now.mono_ns);
                inactive.push(id);
                if !consumer.config.durable_name.is_empty() {
                    consumer.log(Level::Notice, "is deleted by its inactive_threshold", fx);
                }
            }
            self.reschedule(id, now);
        }
        inactive
    }

    /// When the next timer is due, monotonic.
    #[must_use]
    pub fn next_deadline_ns(&self) -> Option<u64> {
        let first = self.deadlines.first().map(|(at, _)| *at);
        first.into_iter().chain(self.outgoing.check_at).min()
    }

    /// Whether some changes are to be logged and synced without delay.
    #[must_use]
    pub fn has_urgent_changes(&self) -> bool {
        self.dirty
            .iter()
            .any(|id| self.get(*id).is_some_and(|c| c.urgent))
    }

    /// Whether anything changed since the last [`Self::take_changes`].
    #[must_use]
    pub fn has_changes(&self) -> bool {
        !self.dirty.is_empty()
    }

    /// Size of the changes since the last [`Self::take_changes`], bytes.
    pub(crate) fn changed_bytes(&self) -> usize {
        if self.has_changes() { self.changed_bytes } else { 0 }
    }

    /// Takes the changes, by consumer.
    pub fn take_changes(&mut self) -> Vec<(u32, Vec<u8>)> {
        let dirty = std::mem::take(&mut self.dirty);
        self.changed_bytes = 0;
        let taken = dirty.into_iter().filter_map(|id| self.take_changes_at(id));
        taken.map(|taken| (taken.id, taken.changes)).collect()
    }

    /// Takes the changes of the consumers that `is_wanted` picks.
    pub(crate) fn take_changes_of(&mut self, is_wanted: impl Fn(u32) -> bool) -> Vec<TakenChanges> {
        let ids: Vec<u32> = self.dirty.extract_if(.., |id| is_wanted(*id)).collect();
        ids.into_iter()
            .filter_map(|id| self.take_changes_at(id))
            .collect()
    }

    fn take_changes_at(&mut self, id: u32) -> Option<TakenChanges> {
        let consumer = self.slots.get_mut(&id)?;
        let counted = std::mem::take(&mut consumer.counted_bytes);
        self.changed_bytes = self.changed_bytes.saturating_sub(counted);
        consumer.is_dirty = false;
        let taken = TakenChanges {
            id,
            changes: std::mem::take(&mut consumer.deltas),
            is_urgent: std::mem::take(&mut consumer.urgent),
        };
        Some(taken).filter(|taken| !taken.changes.is_empty())
    }

    /// Applies changes read back from the log.
    pub fn apply_changes(&mut self, id: u32, changes: &[u8]) {
        let Some(consumer) = self.get_mut(id) else { return };
        for change in delta::iterate(changes) {
            consumer.state.apply(consumer.config.ack_policy, change);
            consumer.last_list.apply(change);
        }
    }

    /// Removes messages that filters no longer match from the lists of `last_per_subject`.
    pub(crate) fn refilter_last_lists(&mut self, store: &mut dyn MsgStore) {
        for consumer in self.slots.values_mut() {
            if !consumer.last_list.seqs.is_empty() {
                consumer.apply_new_filters(store);
            }
        }
    }

    /// After the log was replayed, recounts pending messages and arms timers.
    pub fn restored(&mut self, store: &mut dyn MsgStore, now: Now) {
        let ids: Vec<u32> = self.ids().collect();
        for id in ids {
            self.restore(id, store, now);
        }
    }

    /// Like [`Self::restored`], for one consumer.
    pub(super) fn restore(&mut self, id: u32, store: &mut dyn MsgStore, now: Now) {
        if let Some(consumer) = self.local_mut(id) {
            // A worker may still hold a message that was removed.
            consumer.rebuild_workers(now);
            let has_stale_pending = consumer.drop_removed_messages(store);
            consumer.recount(store);
            consumer.restart_ack_waits(now);
            consumer.runnable = true;
            if has_stale_pending {
                self.stale_pending.insert(id);
            }
        }
        self.reschedule(id, now);
    }
}
