//! Keeps followers from answering direct gets with old data. A follower takes part once it has caught up, and answers when it
//! has applied the entries that it knows of: a client may have the leader's ack before the follower hears of the commit.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;

use natterjack_store::LogIndex;

use super::{Log, StreamTask};
use crate::clock;
use crate::jetstream::inbox::Call;

/// Longest wait of a direct get, nanoseconds: without a quorum the last entries are never committed.
const WAIT_NS: u64 = 50_000_000;

/// A direct get that waits for an entry.
struct Held {
    entry: LogIndex,
    until_ns: u64,
    call: Call,
}

/// Direct gets that a follower holds back, oldest first.
#[derive(Default)]
pub(super) struct HeldGets(VecDeque<Held>);

impl HeldGets {
    /// Time at which the oldest is answered anyway.
    pub(super) fn deadline_ns(&self) -> Option<u64> {
        self.0.front().map(|held| held.until_ns)
    }
}

impl StreamTask {
    /// Runs the direct get `read` once this replica has what the client may know of.
    pub(in crate::jetstream) fn read_current(&mut self, read: impl FnOnce(&mut Self) + Send + 'static) {
        let last = match &self.log {
            Log::Member(part) if self.follows => part.driver.last_known(),
            _ => None,
        };
        self.read_after(last, read);
    }

    /// Runs `read` once this replica has applied `entry`, if it follows.
    pub(in crate::jetstream) fn read_after(
        &mut self,
        entry: Option<LogIndex>,
        read: impl FnOnce(&mut Self) + Send + 'static,
    ) {
        let awaited = match &self.log {
            Log::Member(part) if self.follows => entry.filter(|entry| *entry > part.driver.applied()),
            _ => None,
        };
        match awaited {
            Some(entry) => self.held_gets.0.push_back(Held {
                entry,
                until_ns: clock::mono() + WAIT_NS,
                call: Box::new(read),
            }),
            None => self.read(read),
        }
    }

    /// Answers held direct gets whose entry is applied or whose time is over. In the latter case a follower that lacks
    /// committed entries leaves further ones to the others.
    pub(super) fn release_gets(&mut self, now_ns: u64) {
        let Log::Member(part) = &self.log else { return };
        let (applied, commit) = (part.driver.applied(), part.driver.member().leader_commit());
        // Its member is being replaced, or the server stops.
        let is_out = !part.driver.raft.is_attached();
        let mut has_waited = false;
        let is_due = |held: &mut Held| held.entry <= applied || held.until_ns <= now_ns;
        while let Some(held) = self.held_gets.0.pop_front_if(is_due) {
            has_waited |= held.entry > applied;
            self.read(held.call);
        }
        if is_out {
            return;
        }
        let is_behind = commit.is_none_or(|commit| commit > applied);
        if !self.follows || !is_behind {
            self.set_lagging(false);
        } else if has_waited && commit.is_some() {
            self.set_lagging(true);
        }
    }

    /// Stops or resumes taking direct gets.
    pub(super) fn set_lagging(&self, lags: bool) {
        if self.stream.lags.swap(lags, Ordering::Relaxed) != lags {
            self.listen();
        }
    }
}
