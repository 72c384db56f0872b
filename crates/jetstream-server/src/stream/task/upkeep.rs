//! Runs the upkeep and the checkpoints of a stream's store, and waits while that store is overloaded.
//!
//! A checkpoint saves the stream's state at its applied index, and recovery replays the log entries after it. A
//! standalone stream first waits until it has no entries in flight; a replica checkpoints immediately. If the server
//! crashes before a checkpoint is durable, recovery starts from the previous one.

use std::collections::VecDeque;
use std::sync::Arc;

use natterjack_jetstream::Now;
use tokio::time::timeout;

use super::{OVERLOAD_POLL_INTERVAL, StreamTask};
use crate::stream::inbox::{Inbox, Item};
use crate::time;

/// Interval of upkeep while the stream changes.
const UPKEEP_INTERVAL_NS: u64 = 250_000_000;
/// Minimum interval of upkeep when the store asks for it.
const UPKEEP_SOON_NS: u64 = 10_000_000;
/// Interval of upkeep while a background job runs, in case the job does not wake the task.
const BUSY_POLL_INTERVAL_NS: u64 = 1_000_000_000;

impl StreamTask {
    /// Runs the upkeep of an overloaded store, and waits briefly for it to copy its buffered messages to a segment.
    pub(super) async fn wait_for_store(&mut self) {
        self.upkeep(time::now());
        if self.group.store().is_behind() {
            // New events do not end this wait.
            let _timed_out = timeout(OVERLOAD_POLL_INTERVAL, self.stream.job_ended.notified()).await;
        }
    }

    /// Runs the store's upkeep and schedules the next one. An idle stream schedules none.
    pub(super) fn upkeep(&mut self, now: Now) {
        let upkeep = self.group.store().upkeep(now.wall_ns);
        self.purge_log();
        self.update_lazy_replication();
        let due = self.group.store().next_upkeep_ns().map(|at| {
            let remaining = u64::try_from(at.saturating_sub(now.wall_ns)).unwrap_or(0);
            remaining.max(UPKEEP_INTERVAL_NS)
        });
        let poll = upkeep.busy.then_some(BUSY_POLL_INTERVAL_NS);
        let wait = due.into_iter().chain(poll).min().unwrap_or(u64::MAX);
        self.upkeep_at = now.mono_ns.saturating_add(wait);
        self.last_upkeep_at = now.mono_ns;
        self.wants_checkpoint |= upkeep.wants_checkpoint;
        self.update_backpressure();
    }

    /// Schedules upkeep within [`UPKEEP_INTERVAL_NS`], because the stream has changed.
    pub(super) fn schedule_upkeep(&mut self) {
        self.upkeep_at = self
            .upkeep_at
            .min(self.last_upkeep_at.saturating_add(UPKEEP_INTERVAL_NS));
    }

    /// Schedules upkeep within [`UPKEEP_SOON_NS`], because the store asks for it.
    pub(crate) fn upkeep_soon(&mut self) {
        self.upkeep_at = self
            .upkeep_at
            .min(self.last_upkeep_at.saturating_add(UPKEEP_SOON_NS));
    }

    /// Registers a callback with which the store wakes this task when a background job has ended.
    pub(super) fn register_store_waker(&mut self) {
        let stream = Arc::downgrade(&self.stream);
        self.group.store().wake_with(Box::new(move || {
            if let Some(stream) = stream.upgrade() {
                stream.submit(Self::upkeep_soon);
                stream.job_ended.notify_one();
            }
        }));
    }

    /// Waits for all in-flight entries, and then starts a checkpoint. Other events that arrive meanwhile go to
    /// `backlog`.
    pub(super) async fn checkpoint(&mut self, backlog: &mut VecDeque<Inbox>) {
        if self.checkpoint_replica() {
            return;
        }
        self.wants_checkpoint = false;
        loop {
            self.force_write_proposals(time::now());
            if self.group.is_settled() {
                break;
            }
            self.stream.inbox.wait_for_items().await;
            let mut inbox = Inbox::default();
            self.stream.inbox.take(&mut inbox);
            let items = std::mem::take(&mut inbox.items);
            for item in items {
                match item {
                    Item::Committed(result) => self.on_committed(&result, time::now()),
                    other => inbox.items.push(other),
                }
            }
            if !inbox.items.is_empty() {
                backlog.push_back(inbox);
            }
        }
        self.outbox.dispatcher.flush();
        let (state, applied) = (self.group.checkpoint(), self.group.applied());
        self.group.store().checkpoint(applied, state.into());
    }

    /// Stops serving before a shutdown. Starts a final checkpoint for a replica, or if that speeds up the next start.
    pub(crate) fn stop(&mut self) {
        self.is_disabled = true;
        crate::stream::subscriptions::unsubscribe_all(&self.stream, &self.outbox.dispatcher.account);
        self.stop_offering_pulls();
        self.leave_raft_groups();
        self.group.stop(&mut self.outbox);
        // Collect a finished checkpoint, which would block the next one.
        let _busy = self.group.store().upkeep(time::now().wall_ns);
        let applied = self.group.applied();
        let is_far_ahead = self.group.store().is_far_ahead(applied);
        // A restarted replica applies its log only once it has a leader, and reports its checkpoint's state until then.
        if self.checkpoint_replica() {
            self.outbox.dispatcher.flush();
            return;
        }
        if self.group.is_settled() && is_far_ahead {
            let state = self.group.checkpoint();
            self.group.store().checkpoint(applied, state.into());
        }
        self.outbox.dispatcher.flush();
    }
}
