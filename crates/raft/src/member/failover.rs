//! Tells which members could elect a new leader if the current one failed. Having all committed entries is not enough
//! for that.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::AsyncRuntime;
use openraft::async_runtime::watch::WatchReceiver;

use super::leadership::elections::HEARTBEAT_INTERVAL;
use super::{ElectionAction, Member, ServerId};

/// The peers whose last response said that they are recovering, and so do not vote.
#[derive(Debug, Default)]
pub(crate) struct RecoveringPeers {
    peers: BTreeSet<ServerId>,
    next_probe_at: Duration,
}

impl RecoveringPeers {
    pub(crate) fn record(&mut self, peer: ServerId, is_recovering: bool) {
        if is_recovering {
            self.peers.insert(peer);
        } else {
            self.peers.remove(&peer);
        }
    }

    /// Whether a probe may be sent at `now`. If so, it counts as sent.
    fn take_probe(&mut self, now: Duration) -> bool {
        let is_due = now >= self.next_probe_at;
        if is_due {
            self.next_probe_at = now + HEARTBEAT_INTERVAL;
        }
        is_due
    }
}

impl<Rt: AsyncRuntime> Member<Rt> {
    /// The voters that could take part in an election without the leader: they have stored the final membership and
    /// are not recovering. A follower cannot know that, and returns the voters of its own membership.
    ///
    /// A leader with a recovering voter also sends a heartbeat, since an idle group has no other traffic that would
    /// report the end of the recovery.
    #[must_use]
    pub fn ready_voters(&self) -> BTreeSet<ServerId> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let membership = &metrics.membership_config;
        // During joint consensus an election also needs a quorum of the old voters, which may require the leader.
        let [voters] = membership.membership().get_joint_config().as_slice() else {
            return BTreeSet::new();
        };
        let Some(matched) = &metrics.replication else {
            return voters.clone();
        };
        let mut ready = voters - &self.recovering_peers.lock().peers;
        if ready.len() < voters.len() && self.recovering_peers.lock().take_probe(self.voter.voting.now()) {
            self.act(ElectionAction::Beat);
        }
        // A membership takes effect on the leader when it is appended there, before any follower has it.
        ready.retain(|id| matched.get(id).is_some_and(|at| at >= membership.log_id()));
        ready
    }
}
