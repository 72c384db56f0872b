//! Keeps followers from answering direct gets with stale data.
//!
//! A client may have the leader's ack before a follower learns of the commit. So a follower defers each get until it
//! has applied all entries that it knew of when the get arrived. It subscribes to direct gets only once it has caught
//! up, and unsubscribes when it falls behind.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;

use natterjack_net::clock;
use natterjack_store::LogIndex;

use crate::stream::inbox::Call;
use crate::stream::task::{Log, StreamTask};

/// How long a get is deferred at most. Without a quorum the last entries are never committed.
const DEFER_TIMEOUT_NS: u64 = 50_000_000;

/// A read that waits for a log entry to be applied.
struct DeferredGet {
    entry: LogIndex,
    deadline_ns: u64,
    call: Call,
}

/// The reads that a follower has deferred, oldest first.
#[derive(Default)]
pub(crate) struct DeferredGets(VecDeque<DeferredGet>);

impl DeferredGets {
    /// When the oldest read times out and is answered anyway.
    pub(crate) fn deadline_ns(&self) -> Option<u64> {
        self.0.front().map(|deferred| deferred.deadline_ns)
    }
}

impl StreamTask {
    /// Runs `read` once this replica has applied every entry that the client may know of.
    pub(crate) fn read_when_current(&mut self, read: impl FnOnce(&mut Self) + Send + 'static) {
        let last = match &self.log {
            Log::Member(replication) if self.is_follower => replication.driver.last_known(),
            _ => None,
        };
        self.read_after(last, read);
    }

    /// Runs `read` once a follower has applied `entry`. A leader does not wait for it.
    pub(crate) fn read_after(
        &mut self,
        entry: Option<LogIndex>,
        read: impl FnOnce(&mut Self) + Send + 'static,
    ) {
        let awaited = match &self.log {
            Log::Member(replication) if self.is_follower => {
                entry.filter(|entry| *entry > replication.driver.applied())
            }
            _ => None,
        };
        match awaited {
            Some(entry) => self.deferred_gets.0.push_back(DeferredGet {
                entry,
                deadline_ns: clock::mono() + DEFER_TIMEOUT_NS,
                call: Box::new(read),
            }),
            None => self.read(read),
        }
    }

    /// Runs the deferred reads whose entry is applied or that have timed out. After a timeout, a follower that lacks
    /// committed entries leaves further direct gets to its peers.
    pub(crate) fn release_gets(&mut self, now_ns: u64) {
        let Log::Member(replication) = &self.log else {
            return;
        };
        let (applied, commit) = (
            replication.driver.applied(),
            replication.driver.member().leader_commit(),
        );
        // The member is being replaced, or the server is stopping.
        let is_detached = !replication.driver.raft.is_attached();
        let mut has_timed_out = false;
        let is_due = |deferred: &mut DeferredGet| deferred.entry <= applied || deferred.deadline_ns <= now_ns;
        while let Some(deferred) = self.deferred_gets.0.pop_front_if(is_due) {
            has_timed_out |= deferred.entry > applied;
            self.read(deferred.call);
        }
        if is_detached {
            return;
        }
        let is_behind = commit.is_none_or(|commit| commit > applied);
        if !self.is_follower || !is_behind {
            self.set_lagging(false);
        } else if has_timed_out && commit.is_some() {
            self.set_lagging(true);
        }
    }

    /// Unsubscribes from direct gets while this replica lags, and subscribes again afterwards.
    pub(crate) fn set_lagging(&self, is_lagging: bool) {
        if self.stream.is_lagging.swap(is_lagging, Ordering::Relaxed) != is_lagging {
            self.update_subscriptions();
        }
    }
}
