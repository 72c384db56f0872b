//! Deferred flush notifications. A leader's own sync cannot commit entries that no follower has acknowledged, so
//! openraft learns of it together with the first response. That saves one wake-up of the group for each entry.
//!
//! A notification is deferred only while a request with its entries is in flight, and every request ends.

use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::member::log::body::{Body, Position, ServerId};
use crate::member::log::storage::{Done, Record};

/// Shared by a member's log and its append pipelines.
#[derive(Default)]
pub(crate) struct DeferredFlush(Mutex<State>);

#[derive(Default)]
struct State {
    /// The last entry of any request that has ended.
    answered: Option<Position>,
    /// The last entry that was sent since the last release.
    sent: Option<Position>,
    /// Whether this server alone is a quorum in the latest appended membership, which takes effect before it is applied.
    is_sole_voter: bool,
    deferred: Vec<Done>,
}

impl State {
    fn awaits_follower(&self, entries: &RangeInclusive<Position>) -> bool {
        !self.is_sole_voter && self.answered < Some(*entries.start()) && Some(*entries.end()) <= self.sent
    }

    fn release(&mut self) {
        self.sent = None;
        for done in self.deferred.drain(..) {
            done(Ok(()));
        }
    }
}

/// A request in flight. Dropping it releases the deferred notifications.
pub(crate) struct RequestGuard {
    flush: Arc<DeferredFlush>,
    last: Position,
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        let mut state = self.flush.0.lock();
        state.answered = state.answered.max(Some(self.last));
        state.release();
    }
}

impl DeferredFlush {
    /// Records a request with the entries up to `last`. `needs_follower` says whether this member leads, and is no
    /// quorum by itself.
    pub(super) fn track_request(self: &Arc<Self>, last: Position, needs_follower: bool) -> RequestGuard {
        if needs_follower {
            let mut state = self.0.lock();
            state.sent = state.sent.max(Some(last));
        }
        let flush = Arc::clone(self);
        RequestGuard { flush, last }
    }

    /// Wraps the callback with which member `me` appends `records`. A failure is never deferred.
    pub(crate) fn wrap(self: &Arc<Self>, me: ServerId, records: &[Record], done: Done) -> Done {
        let (Some(first), Some(last)) = (records.first(), records.last()) else {
            return done;
        };
        for record in records {
            if let Body::Members(members) = &record.body {
                self.0.lock().is_sole_voter = members.has_quorum(|id| id == me);
            }
        }
        let (flush, entries) = (Arc::clone(self), first.at..=last.at);
        Box::new(move |result| {
            let mut state = flush.0.lock();
            if result.is_ok() && state.awaits_follower(&entries) {
                state.deferred.push(done);
            } else {
                state.release();
                drop(state);
                done(result);
            }
        })
    }

    /// Delivers the deferred notifications. A deposed leader must not wait for its former followers.
    pub(crate) fn release(&self) {
        self.0.lock().release();
    }
}

impl fmt::Debug for DeferredFlush {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DeferredFlush").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use natterjack_store::LogIndex;

    use super::*;
    use crate::member::log::body::Members;

    /// Member 1, and the last index of each append that openraft was notified of.
    #[derive(Default)]
    struct Leader {
        flush: Arc<DeferredFlush>,
        notified: Arc<Mutex<Vec<u64>>>,
    }

    fn at(index: u64) -> Position {
        let index = LogIndex(index);
        Position { term: 1, index }
    }

    impl Leader {
        fn send(&self, last: u64) -> RequestGuard {
            self.flush.track_request(at(last), true)
        }

        fn append(&self, indexes: RangeInclusive<u64>, body: &Body) -> Done {
            let (notified, last) = (Arc::clone(&self.notified), *indexes.end());
            let record = |index| Record {
                at: at(index),
                body: body.clone(),
            };
            let records: Vec<_> = indexes.map(record).collect();
            self.flush
                .wrap(1, &records, Box::new(move |_| notified.lock().push(last)))
        }

        fn sync(&self, indexes: RangeInclusive<u64>) {
            self.append(indexes, &Body::Blank)(Ok(()));
        }
    }

    #[test]
    fn a_sync_is_reported_with_the_first_response() {
        let leader = Leader::default();
        let (_slow, quick) = (leader.send(2), leader.send(2));
        leader.sync(1..=1);
        leader.sync(2..=2);
        assert!(leader.notified.lock().is_empty());
        drop(quick);
        assert_eq!(*leader.notified.lock(), [1, 2]);
    }

    #[test]
    fn a_sync_that_can_commit_an_entry_is_reported_at_once() {
        let leader = Leader::default();
        drop(leader.send(1));
        let _slow = leader.send(2);
        leader.sync(1..=2);
        assert_eq!(*leader.notified.lock(), [2]);

        let _to_learner = leader.flush.track_request(at(3), false);
        leader.sync(3..=3);
        assert_eq!(*leader.notified.lock(), [2, 3]);

        let _to_removed_voter = leader.send(4);
        leader.append(4..=4, &Body::Members(Members::voting([1])))(Ok(()));
        assert_eq!(*leader.notified.lock(), [2, 3, 4]);
    }

    #[test]
    fn a_failure_or_a_vote_ends_the_wait() {
        let leader = Leader::default();
        let _unanswered = leader.send(2);
        leader.sync(1..=1);
        leader.append(2..=2, &Body::Blank)(Err(io::ErrorKind::StorageFull.into()));
        assert_eq!(*leader.notified.lock(), [1, 2]);

        let _unanswered = leader.send(4);
        leader.sync(3..=3);
        leader.flush.release();
        leader.sync(4..=4);
        assert_eq!(*leader.notified.lock(), [1, 2, 3, 4]);
    }
}
