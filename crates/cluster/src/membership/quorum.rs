//! Stand-in votes: decides which lost voters count as agreeing, so that the survivors of a group can elect a leader and
//! change its membership. Entries that only the lost voters had are discarded, so this happens only after an operator's
//! rescue or removal.
//!
//! It applies to the meta group and to consumer groups. A stale replica of a stream could elect itself this way, so
//! streams are [recovered](crate::reconcile::recovery) instead.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use bytes::Bytes;
use natterjack_raft::member::{Liveness, Members, ServerId, Status, agree_for_lost, report_lost};

use crate::Peer;
use crate::driver::is_stream;

/// Maximum duration of a rescue.
pub const RESCUE_TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// Silence after which a removed server counts as lost. A removed server that is still running hands over its replicas.
pub const LOST_AFTER: Duration = Duration::from_secs(3);

/// The servers that an operator has declared lost.
#[derive(Debug, Clone, Copy)]
pub struct Losses<'a> {
    pub peers: &'a [Peer],
    /// Unresponsive servers that were removed from the cluster.
    pub removed: &'a BTreeSet<ServerId>,
    pub is_rescuing: bool,
}

impl Losses<'_> {
    fn online(&self) -> BTreeSet<ServerId> {
        self.peers
            .iter()
            .filter(|peer| peer.is_online)
            .map(|peer| peer.id)
            .collect()
    }

    /// Voters of `group` that count as agreeing.
    fn stand_ins(&self, group: u64, members: &Members) -> BTreeSet<ServerId> {
        if is_stream(group) {
            BTreeSet::new()
        } else if self.is_rescuing {
            in_rescue(members, &self.online())
        } else {
            after_removal(members, &(self.removed - &self.online()))
        }
    }

    /// Responds to `request` of `group` on behalf of server `to`, if that server is lost.
    pub fn answer(
        &self,
        to: ServerId,
        group: u64,
        members: &Members,
        request: &Bytes,
    ) -> Option<io::Result<Bytes>> {
        if !(self.is_rescuing || self.removed.contains(&to)) || self.online().contains(&to) {
            return None;
        }
        if self.stand_ins(group, members).contains(&to) {
            return Some(agree_for_lost(request.clone()));
        }
        report_lost(request.clone()).map(Ok)
    }

    /// Marks the stand-ins of `group` as online in `liveness`, so that elections count them.
    pub fn add_stand_ins(
        &self,
        group: u64,
        members: &Members,
        liveness: &mut BTreeMap<ServerId, Liveness>,
        now: Duration,
    ) {
        for id in self.stand_ins(group, members) {
            let liveness = liveness.entry(id).or_default();
            (liveness.at, liveness.refuses, liveness.leads) = (now, false, false);
        }
    }
}

/// The server that answers requests for a group without a quorum; `None` if it has one.
pub fn responder(members: &Members, online: &BTreeSet<ServerId>) -> Option<ServerId> {
    let first = members.all().intersection(online).next().copied();
    first.filter(|_| !members.has_quorum(|id| online.contains(&id)))
}

/// Picks just as many lost voters as the survivors need for a quorum. Every survivor is then required for each vote and
/// commit, so none of their entries is lost, and they cannot elect two leaders.
fn stand_ins(voters: &BTreeSet<ServerId>, is_lost: impl Fn(&ServerId) -> bool) -> Vec<ServerId> {
    let mut lost: Vec<ServerId> = voters.iter().copied().filter(is_lost).collect();
    let survivors = voters.len() - lost.len();
    lost.truncate((voters.len() / 2 + 1).saturating_sub(survivors));
    lost
}

/// The stand-ins during a rescue, when every server that is not `online` counts as lost.
fn in_rescue(members: &Members, online: &BTreeSet<ServerId>) -> BTreeSet<ServerId> {
    let sets = members.voters.iter();
    sets.flat_map(|set| stand_ins(set, |id| !online.contains(id)))
        .collect()
}

/// The stand-ins outside a rescue: only offline servers that were `removed`, and only in voter sets that have a
/// survivor.
fn after_removal(members: &Members, removed: &BTreeSet<ServerId>) -> BTreeSet<ServerId> {
    let sets = members.voters.iter().filter(|set| !set.is_subset(removed));
    sets.flat_map(|set| stand_ins(set, |id| removed.contains(id)))
        .collect()
}

/// Whether a group may need a rescue. An online majority is not enough: a voter that has lost its disk does not vote
/// until all its peers have responded. Such a voter also remembers its last leader, so `leads` must confirm that this
/// server still claims the leadership.
#[must_use]
pub fn needs_rescue(status: &Status, online: &BTreeSet<ServerId>, leads: impl Fn(ServerId) -> bool) -> bool {
    let has_leader = status.leads || status.leader.is_some_and(leads);
    !in_rescue(&status.members, online).is_empty() || (!has_leader && status.is_recovering)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_remaining_server_answers_without_a_quorum() {
        let five = Members::voting([1, 2, 3, 4, 5]);
        assert_eq!(responder(&five, &[2, 4, 5].into()), None);
        assert_eq!(responder(&five, &[4, 2, 9].into()), Some(2));
        assert_eq!(responder(&Members::voting([1, 2]), &[2].into()), Some(2));
        let changing = Members {
            voters: vec![[1, 2, 3].into(), [3, 4, 5].into()],
            learners: BTreeSet::new(),
        };
        assert_eq!(responder(&changing, &[1, 2, 3].into()), Some(1));
    }

    #[test]
    fn a_rescue_counts_no_more_servers_than_a_quorum_lacks() {
        let members = Members::voting([1, 2, 3, 4, 5]);
        let lost = |online: &[u64]| in_rescue(&members, &online.iter().copied().collect());
        assert_eq!(lost(&[1, 2, 3]), BTreeSet::new());
        assert_eq!(lost(&[2, 5]), BTreeSet::from([1]));
        assert_eq!(lost(&[5]), BTreeSet::from([1, 2]));
        let mut joint = Members::voting([1, 2, 3]);
        joint.voters.push([1, 4].into());
        assert_eq!(in_rescue(&joint, &[1].into()), BTreeSet::from([2, 4]));
    }

    #[test]
    fn after_any_removal_the_survivors_have_a_quorum_and_stand_ins_replace_none_of_them() {
        for size in 1..=5 {
            let members = Members::voting(0..size);
            for bits in 0..1_u64 << size {
                let removed = (0..size).filter(|id| bits >> id & 1 == 1).collect();
                let (agreeing, survivors) = (after_removal(&members, &removed), &members.all() - &removed);
                let all = &agreeing | &survivors;
                assert_eq!(members.has_quorum(|id| all.contains(&id)), !survivors.is_empty());
                let is_needed = |absent: &u64| !members.has_quorum(|id| id != *absent && all.contains(&id));
                assert!(agreeing.is_empty() || survivors.iter().all(is_needed));
            }
        }
    }

    #[test]
    fn a_new_disk_without_a_leader_may_need_a_rescue_although_most_voters_are_online() {
        let led_by = |leader, is_recovering| Status {
            is_recovering,
            leader: Some(leader),
            members: Members::voting([1, 2, 3]),
            ..Status::default()
        };
        let (online, nobody, first) = ([1, 3].into(), |_| false, |id| id == 1);
        assert!(needs_rescue(&led_by(2, true), &online, nobody));
        assert!(
            !needs_rescue(&led_by(2, false), &online, nobody),
            "an ordinary election"
        );
        assert!(!needs_rescue(&led_by(1, true), &online, first));
        assert!(
            needs_rescue(&led_by(1, true), &online, nobody),
            "the last leader has restarted"
        );
        assert!(needs_rescue(&led_by(1, false), &[1].into(), first));
    }
}
