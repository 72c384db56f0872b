//! Which lost voters count as agreeing, so that the survivors of a group can elect a leader and change its members. Entries that
//! only the lost voters had are gone then, so each rule follows an operator's request.

use std::collections::BTreeSet;

use natterjack_raft::member::{Members, ServerId, Status};

/// As many lost voters as the survivors lack for a quorum. Every survivor is then needed for each vote and commit, so none of
/// their entries is lost, and no two leaders can be elected among them.
fn stand_ins(voters: &BTreeSet<ServerId>, is_lost: impl Fn(&ServerId) -> bool) -> Vec<ServerId> {
    let mut lost: Vec<ServerId> = voters.iter().copied().filter(is_lost).collect();
    let survivors = voters.len() - lost.len();
    lost.truncate((voters.len() / 2 + 1).saturating_sub(survivors));
    lost
}

/// During a rescue, every server that is not `online` is lost.
#[must_use]
pub fn in_rescue(members: &Members, online: &BTreeSet<ServerId>) -> BTreeSet<ServerId> {
    let sets = members.voters.iter();
    sets.flat_map(|set| stand_ins(set, |id| !online.contains(id)))
        .collect()
}

/// Otherwise only offline servers that were `removed` from the cluster are, and only beside a survivor.
#[must_use]
pub fn after_removal(members: &Members, removed: &BTreeSet<ServerId>) -> BTreeSet<ServerId> {
    let sets = members.voters.iter().filter(|set| !set.is_subset(removed));
    sets.flat_map(|set| stand_ins(set, |id| removed.contains(id)))
        .collect()
}

/// Whether a group may need a rescue. Most of its voters being online is not enough: one that has lost its disk does not vote
/// until it has asked all others.
#[must_use]
pub fn needs_rescue(status: &Status, online: &BTreeSet<ServerId>) -> bool {
    let has_leader = status.leader.is_some_and(|leader| online.contains(&leader));
    !in_rescue(&status.members, online).is_empty() || (!has_leader && status.doubts)
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let led_by = |leader, doubts| Status {
            doubts,
            leader: Some(leader),
            members: Members::voting([1, 2, 3]),
            ..Status::default()
        };
        assert!(needs_rescue(&led_by(2, true), &[1, 3].into()));
        assert!(
            !needs_rescue(&led_by(2, false), &[1, 3].into()),
            "an ordinary election"
        );
        assert!(!needs_rescue(&led_by(1, true), &[1, 3].into()));
        assert!(needs_rescue(&led_by(1, false), &[1].into()));
    }
}
