//! How a follower asks for entries and the commit index, which a leader may send late, and in an idle group not at all.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use natterjack_store::LogIndex;
use openraft::AsyncRuntime;
use openraft::async_runtime::watch::WatchReceiver as _;

use super::lazy_replication::SUSPENSION;
use super::wire::Call;
use crate::member::{Member, ServerId, Status};

/// The leader of `term` sends the entries after `floor` without delay, at least `until` then.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReadGrant {
    term: u64,
    floor: LogIndex,
    until: Duration,
}

impl<Rt: AsyncRuntime> Member<Rt> {
    /// The leader and its term, if another member is known to lead.
    fn other_leader(&self) -> Option<(ServerId, u64)> {
        let vote = self.reporter.vote()?;
        (vote.committed && vote.server != self.me).then_some((vote.server, vote.term))
    }

    /// The entry that a read on this follower must wait for, besides those in its log. `None` if the leader may be
    /// delaying entries, so that the read needs [`Self::prepare_reads`] first.
    #[doc(hidden)]
    #[must_use]
    pub fn read_floor(&self) -> Option<LogIndex> {
        let Some((_, term)) = self
            .other_leader()
            .filter(|_| self.lazy_replication.is_until_read())
        else {
            return Some(LogIndex(0));
        };
        let grant = (*self.read_grant.lock())?;
        (grant.term == term && self.voter.voting.now() < grant.until).then_some(grant.floor)
    }

    /// Suspends lazy replication, here and on the leader, and learns the [`Self::read_floor`]. A leader that does not
    /// answer is not asked again for a while, since followers serve reads without it.
    #[doc(hidden)]
    pub async fn prepare_reads(&self) {
        let Some((leader, term)) = self.other_leader() else {
            return;
        };
        self.lazy_replication.suspend(self.voter.voting.now());
        self.voter.close_tail();
        let asked_at = self.voter.voting.now();
        let answer = self.recovery.query_log_end(leader).await;
        let last = answer
            .filter(|answer| answer.leads)
            .and_then(|answer| answer.last());
        let since = if last.is_some() {
            asked_at
        } else {
            self.voter.voting.now()
        };
        *self.read_grant.lock() = Some(ReadGrant {
            term,
            floor: last.map_or(LogIndex(0), |last| last.index),
            until: since + SUSPENSION / 2,
        });
    }

    /// Whether this follower may have missed the last entry or the commit index. The leader of an idle group sends
    /// nothing, and its last message may predate this member's start.
    #[must_use]
    pub fn may_be_stale(&self, status: &Status) -> bool {
        let has_other_leader = status.leader.is_some_and(|leader| leader != self.me);
        has_other_leader
            && (!self.has_leader_contact.load(Ordering::Relaxed) || status.last > status.committed)
    }

    /// The highest commit index received from a leader since the start. This member may not have that entry yet.
    #[must_use]
    pub fn leader_commit(&self) -> Option<LogIndex> {
        Some(LogIndex(self.leader_commit.load(Ordering::Relaxed))).filter(|at| at.0 > 0)
    }

    /// Records that a read waits for a commit. The leader then sends commit updates without their usual delay.
    #[doc(hidden)]
    pub fn report_waiting_read(&self) {
        self.has_waiting_reads.store(true, Ordering::Relaxed);
    }

    /// Whether to report waiting reads in the response to `call`. New entries reset that.
    pub(in crate::member) fn take_waiting_reads(&self, call: &Call) -> bool {
        match call {
            Call::Append(append) if !append.is_empty() => {
                self.has_waiting_reads.swap(false, Ordering::Relaxed)
            }
            _ => self.has_waiting_reads.load(Ordering::Relaxed),
        }
    }

    /// Asks the leader for a heartbeat, to learn its last entry and its commit index.
    pub fn request_heartbeat(&self) {
        let leader = self.raft.metrics().borrow_watched().current_leader;
        if let Some(leader) = leader.filter(|leader| *leader != self.me) {
            self.request_heartbeat_from(leader);
        }
    }

    /// Like [`Self::request_heartbeat`], for a member that has not heard from its `leader` yet.
    #[doc(hidden)]
    pub fn request_heartbeat_from(&self, leader: ServerId) {
        let recovery = Arc::clone(&self.recovery);
        drop(Rt::spawn(async move {
            let _retried_later = recovery.query_log_end(leader).await;
        }));
    }
}
