//! Runs the upkeep and the checkpoints of a stream's store, and waits while that store is overloaded.
//!
//! A checkpoint saves the stream's state at its applied index, and recovery replays the log entries after it. A
//! standalone stream first waits until it has no entries in flight; a replica checkpoints immediately. If the server
//! crashes before a checkpoint is durable, recovery starts from the previous one.

use std::collections::VecDeque;
use std::sync::Arc;

use natterjack_jetstream::Now;
use tokio::time::timeout;

use super::{BEHIND, StreamTask};
use crate::clock;
use crate::jetstream::inbox::{Inbox, Item};

/// Interval of upkeep while the stream changes.
const UPKEEP_NS: u64 = 250_000_000;
/// Minimum interval of upkeep when the store asks for it.
const UPKEEP_BUSY_NS: u64 = 10_000_000;
/// Interval of upkeep while a background job runs, in case the job does not wake the task.
const UPKEEP_SILENT_NS: u64 = 1_000_000_000;

impl StreamTask {
    /// Runs the upkeep of an overloaded store, and waits briefly for it to copy its buffered messages to a segment.
    pub(super) async fn catch_up(&mut self) {
        self.upkeep(clock::now());
        if self.group.store().is_behind() {
            // New events do not end this wait.
            let _either = timeout(BEHIND, self.stream.job_ended.notified()).await;
        }
    }

    /// Runs the store's upkeep and schedules the next one. An idle stream schedules none.
    pub(super) fn upkeep(&mut self, now: Now) {
        let upkeep = self.group.store().upkeep(now.wall_ns);
        self.purge_log();
        self.spare_followers();
        let due = self.group.store().next_upkeep_ns().map(|at| {
            let left = u64::try_from(at.saturating_sub(now.wall_ns)).unwrap_or(0);
            left.max(UPKEEP_NS)
        });
        let look = upkeep.busy.then_some(UPKEEP_SILENT_NS);
        let wait = due.into_iter().chain(look).min().unwrap_or(u64::MAX);
        self.upkeep_at = now.mono_ns.saturating_add(wait);
        self.upkept_at = now.mono_ns;
        self.wants_checkpoint |= upkeep.wants_checkpoint;
        self.note_backlog();
    }

    /// Schedules upkeep within [`UPKEEP_INTERVAL_NS`], because the stream has changed.
    pub(super) fn stir(&mut self) {
        self.upkeep_at = self.upkeep_at.min(self.upkept_at.saturating_add(UPKEEP_NS));
    }

    /// Schedules upkeep within [`UPKEEP_SOON_NS`], because the store asks for it.
    pub(in crate::jetstream) fn upkeep_soon(&mut self) {
        self.upkeep_at = self.upkeep_at.min(self.upkept_at.saturating_add(UPKEEP_BUSY_NS));
    }

    /// Registers a callback with which the store wakes this task when a background job has ended.
    pub(super) fn listen_to_store(&mut self) {
        let stream = Arc::downgrade(&self.stream);
        self.group.store().wake_with(Box::new(move || {
            if let Some(stream) = stream.upgrade() {
                stream.call(Self::upkeep_soon);
                stream.job_ended.notify_one();
            }
        }));
    }

    /// Waits for all in-flight entries, and then starts a checkpoint. Other events that arrive meanwhile go to
    /// `backlog`.
    pub(super) async fn checkpoint(&mut self, backlog: &mut VecDeque<Inbox>) {
        if self.checkpoint_part() {
            return;
        }
        self.wants_checkpoint = false;
        loop {
            self.pump_all(clock::now());
            if self.group.is_settled() {
                break;
            }
            self.stream.inbox.arrived().await;
            let mut inbox = Inbox::default();
            self.stream.inbox.take(&mut inbox);
            let items = std::mem::take(&mut inbox.items);
            for item in items {
                match item {
                    Item::Committed(result) => self.committed(&result, clock::now()),
                    other => inbox.items.push(other),
                }
            }
            if !inbox.items.is_empty() {
                backlog.push_back(inbox);
            }
        }
        self.wire.lane.flush();
        let (state, applied) = (self.group.checkpoint(), self.group.applied());
        self.group.store().checkpoint(applied, state.into());
    }

    /// Stops serving before a shutdown. Starts a final checkpoint for a replica, or if that speeds up the next start.
    pub(in crate::jetstream) fn stop(&mut self) {
        self.is_off = true;
        crate::jetstream::services::silence(&self.stream, &self.wire.lane.account);
        self.stop_offering_pulls();
        self.leave();
        self.group.stop(&mut self.wire);
        // Collect a finished checkpoint, which would block the next one.
        let _busy = self.group.store().upkeep(clock::now().wall_ns);
        let applied = self.group.applied();
        let is_far_ahead = self.group.store().is_far_ahead(applied);
        // A restarted replica applies its log only once it has a leader, and reports its checkpoint's state until then.
        if self.checkpoint_part() {
            self.wire.lane.flush();
            return;
        }
        if self.group.is_settled() && is_far_ahead {
            let state = self.group.checkpoint();
            self.group.store().checkpoint(applied, state.into());
        }
        self.wire.lane.flush();
    }
}
