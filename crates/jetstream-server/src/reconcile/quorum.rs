//! Detects streams that have lost their quorum. The first of the remaining peers becomes the stream's responder: it
//! answers API requests in place of a leader, and publishes the advisories.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use natterjack_cluster::assignment::responder_for_move;
use natterjack_cluster::membership::quorum::responder;

use super::local_replicas::OpenReplica;
use crate::meta::advisories;
use crate::meta::group::MetaGroup;

/// Time without a quorum before requests get errors, since a peer may just be restarting.
const GRACE_PERIOD: Duration = Duration::from_secs(4);
/// Time until the first advisory, and between later ones.
const ADVISORY_INTERVAL: Duration = Duration::from_secs(10);

/// An ongoing loss of quorum.
#[derive(Debug, Clone, Copy)]
pub(crate) struct QuorumLoss {
    since: Instant,
    last_advisory: Instant,
}

impl QuorumLoss {
    pub(crate) const fn new(now: Instant) -> Self {
        Self {
            since: now,
            last_advisory: now,
        }
    }

    /// Whether the loss has lasted long enough to respond with errors.
    pub(crate) fn is_past_grace(&self, now: Instant) -> bool {
        now.duration_since(self.since) >= GRACE_PERIOD
    }

    /// Returns whether an advisory is due, and if so restarts the interval.
    pub(crate) fn take_advisory_due(&mut self, now: Instant) -> bool {
        let is_due = now.duration_since(self.last_advisory) >= ADVISORY_INTERVAL;
        if is_due {
            self.last_advisory = now;
        }
        is_due
    }
}

impl MetaGroup {
    /// Finds the streams without a quorum that this server responds for, and publishes their advisories.
    pub(crate) async fn check_quorums(&self) {
        let online = self.peers.online_servers();
        let mut without_quorum = BTreeSet::new();
        // Skip the scan, which may cover thousands of groups, while all servers are online.
        if !self.status().members.all().is_subset(&online) || self.peers.all().len() > online.len() {
            let is_responder = |group, replica: &OpenReplica| {
                let status = replica.stream.raft_status();
                let responder = if status.members.all().is_empty() && status.leader.is_none() {
                    responder_for_move(self, group, &online)
                } else {
                    responder(&status.members, &online)
                };
                !replica.leads() && responder == Some(self.peers.me())
            };
            let replicas = self.local_replicas.all().into_iter();
            without_quorum.extend(
                replicas.filter_map(|(group, replica)| is_responder(group, &replica).then_some(group)),
            );
        }
        for replica in self
            .local_replicas
            .update_quorum_losses(&without_quorum, Instant::now())
        {
            advisories::quorum_lost(self, &replica).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_begin_after_four_seconds_and_advisories_come_every_ten() {
        let begin = Instant::now();
        let at = |seconds| begin + Duration::from_secs(seconds);
        let mut quorum_loss = QuorumLoss::new(begin);
        assert!(!quorum_loss.is_past_grace(at(3)) && quorum_loss.is_past_grace(at(4)));
        let due: Vec<u64> = (0..25)
            .filter(|n| quorum_loss.take_advisory_due(at(*n)))
            .collect();
        assert_eq!(due, [10, 20]);
    }
}
