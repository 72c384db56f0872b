//! How a follower asks for the commit index, which a leader sends late, and in an idle group not at all.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use natterjack_store::{LogIndex, seeded};
use openraft::AsyncRuntime;
use openraft::async_runtime::watch::WatchReceiver as _;

use super::wire::Call;
use crate::member::{Member, ServerId, Status};

impl<Rt: AsyncRuntime> Member<Rt> {
    /// The server to ask for a heartbeat, if this follower may have missed the last entry or the commit index. The leader
    /// of an idle group sends nothing, and its last message may predate this member's start.
    ///
    /// A member that knows no leader asks the `claimant`, a server that claims to lead the group. If this member has lost
    /// its disk, that leader would otherwise believe for ever that it has the whole log.
    #[must_use]
    pub fn heartbeat_source(
        &self,
        status: &Status,
        claimant: impl FnOnce() -> Option<ServerId>,
    ) -> Option<ServerId> {
        let source = match status.leader {
            None if seeded::has("claimant-unasked") => None,
            None => claimant(),
            Some(leader) => {
                let has_contact = self.has_leader_contact.load(Ordering::Relaxed);
                (!has_contact || status.last > status.committed).then_some(leader)
            }
        };
        source.filter(|source| *source != self.me)
    }

    /// The highest commit index received from a leader since the start. This member may not have that entry yet.
    #[must_use]
    pub fn leader_commit(&self) -> Option<LogIndex> {
        Some(LogIndex(self.leader_commit.load(Ordering::Relaxed))).filter(|at| at.0 > 0)
    }

    /// Records that a read waits for a commit. The leader then sends commit updates without their usual delay.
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

    /// Like [`Self::request_heartbeat`], with the `leader` that [`Self::heartbeat_source`] has returned.
    pub fn request_heartbeat_from(&self, leader: ServerId) {
        let recovery = Arc::clone(&self.recovery);
        drop(Rt::spawn(async move {
            let _retried_later = recovery.query_log_end(leader).await;
        }));
    }
}
