//! Detects streams that have lost their quorum. The first of the remaining peers becomes the stream's responder: it
//! answers API requests in place of a leader, and publishes the advisories.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use natterjack_cluster::assignment::responder_for_move;
use natterjack_cluster::membership::quorum::responder;

use super::advisories;
use super::group::MetaGroup;
use super::held::Replica;

/// Time without a quorum before requests get errors, since a peer may just be restarting.
const CERTAIN: Duration = Duration::from_secs(4);
/// Time until the first advisory, and between later ones.
const ADVISORY: Duration = Duration::from_secs(10);

/// An ongoing loss of quorum.
#[derive(Debug, Clone, Copy)]
pub(in crate::jetstream) struct Stranded {
    since: Instant,
    advised: Instant,
}

impl Stranded {
    pub(in crate::jetstream) const fn new(now: Instant) -> Self {
        Self {
            since: now,
            advised: now,
        }
    }

    /// Whether the loss has lasted long enough to respond with errors.
    pub(super) fn is_certain(&self, now: Instant) -> bool {
        now.duration_since(self.since) >= CERTAIN
    }

    /// Returns whether an advisory is due, and if so restarts the interval.
    pub(in crate::jetstream) fn take_due(&mut self, now: Instant) -> bool {
        let is_due = now.duration_since(self.advised) >= ADVISORY;
        if is_due {
            self.advised = now;
        }
        is_due
    }
}

impl MetaGroup {
    /// Finds the streams without a quorum that this server responds for, and publishes their advisories.
    pub(super) async fn look_for_quorums(&self) {
        let there = self.peers.there();
        let mut stranded = BTreeSet::new();
        // Skip the scan, which may cover thousands of groups, while all servers are online.
        if !self.status().members.all().is_subset(&there) || self.peers.all().len() > there.len() {
            let speaks = |group, replica: &Replica| {
                let status = replica.stream.replicas();
                let responder = if status.members.all().is_empty() && status.leader.is_none() {
                    responder_for_move(self, group, &there)
                } else {
                    responder(&status.members, &there)
                };
                !replica.leads() && responder == Some(self.peers.me())
            };
            let held = self.held.all().into_iter();
            stranded.extend(held.filter_map(|(group, replica)| speaks(group, &replica).then_some(group)));
        }
        for replica in self.held.note_stranded(&stranded, Instant::now()) {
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
        let mut stranded = Stranded::new(begin);
        assert!(!stranded.is_certain(at(3)) && stranded.is_certain(at(4)));
        let due: Vec<u64> = (0..25).filter(|n| stranded.take_due(at(*n))).collect();
        assert_eq!(due, [10, 20]);
    }
}
