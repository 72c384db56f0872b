//! Decides which jobs bring this server's replicas in line with the assignments.

use std::collections::BTreeSet;
use std::sync::Arc;

use natterjack_jetstream::stream::config::same;
use natterjack_jsapi::stream::StreamConfig;
use natterjack_raft::member::{Members, ServerId};

use crate::Task;
use crate::registry::{Assigned, Registry};

/// The most urgent condition of an open replica.
#[derive(Debug, Clone)]
pub(super) enum Condition {
    /// The stream has continued from another replica, in a later epoch.
    Superseded,
    /// The stream has had no leader for a while, and an election may not be enough.
    Leaderless,
    /// This replica leads, although the meta state records a promotion that it has missed.
    Outdated,
    NeedsSnapshot,
    /// The member has failed, did not start, or must restart with its repaired log.
    Stopped,
    Damaged,
    Following,
    Leading {
        members: Members,
        config: Arc<StreamConfig>,
        refused_version: u64,
    },
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Job {
    Open(Arc<Assigned>),
    /// Close the replica of a stream that has no assignment.
    Close,
    /// Close the replica once the stream's group continues without it.
    Leave(Arc<Assigned>),
    SetAside,
    /// Take a step towards the assigned servers, as the stream's leader.
    ChangeMembers(Arc<Assigned>),
    InstallSnapshot,
    Restart,
    Repair,
    Recover,
    /// Give way to the promoted replica, or else continue in its place after a gap.
    SettleMissedPromotion(Arc<Assigned>),
    Run(Task),
}

/// The groups that a plan visits.
#[derive(Debug)]
pub(crate) enum Scope {
    All,
    Only(BTreeSet<u64>),
}

impl Default for Scope {
    fn default() -> Self {
        Self::Only(BTreeSet::new())
    }
}

impl Scope {
    pub(crate) fn extend(&mut self, more: impl IntoIterator<Item = u64>) {
        if let Self::Only(groups) = self {
            groups.extend(more);
        }
    }
}

/// Returns jobs with their groups, those of open replicas first. `open` has the ones in `scope`, sorted by group.
pub(super) fn plan(
    me: ServerId,
    registry: &Registry,
    scope: &Scope,
    open: &[(u64, Condition)],
    stored: &BTreeSet<u64>,
) -> Vec<(u64, Job)> {
    let for_open = open
        .iter()
        .filter_map(|(group, condition)| Some((*group, job(me, registry, *group, condition)?)));
    let is_open = |group| open.binary_search_by_key(&group, |(group, _)| *group).is_ok();
    // A replica that is no longer assigned may be the only one with data, or be needed for a quorum.
    let is_needed = |assigned: &Assigned| assigned.members.contains(&me) || stored.contains(&assigned.group);
    let assigned: Vec<_> = match scope {
        Scope::All => registry.streams().collect(),
        Scope::Only(groups) => groups.iter().filter_map(|group| registry.group(*group)).collect(),
    };
    let missing = assigned
        .into_iter()
        .filter(|assigned| !is_open(assigned.group) && is_needed(assigned));
    for_open
        .chain(missing.map(|assigned| (assigned.group, Job::Open(Arc::clone(assigned)))))
        .collect()
}

fn job(me: ServerId, registry: &Registry, group: u64, condition: &Condition) -> Option<Job> {
    let Some(assigned) = registry.group(group).cloned() else {
        return Some(Job::Close);
    };
    Some(match condition {
        Condition::Superseded => Job::SetAside,
        Condition::Leaderless => Job::Recover,
        Condition::Outdated => Job::SettleMissedPromotion(assigned),
        Condition::Leading {
            config,
            refused_version,
            ..
        } if !same(config, &assigned.config) && *refused_version != assigned.version => {
            Job::Run(Task::Configure(assigned))
        }
        Condition::Leading { .. } if registry.tombstones(group).is_some() => Job::Run(Task::ApplyTombstones),
        Condition::Leading { members, .. } if members.are_voting(&assigned.members) => return None,
        Condition::Leading { .. } => Job::ChangeMembers(assigned),
        Condition::Stopped => Job::Restart,
        _ if !assigned.members.contains(&me) => Job::Leave(assigned),
        Condition::NeedsSnapshot => Job::InstallSnapshot,
        Condition::Damaged => Job::Repair,
        Condition::Following => return None,
    })
}

/// The next step of a leader whose group differs from its assignment.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Change(Members),
    TransferLeadership,
}

/// A leader that is no longer `assigned` first makes the assigned servers voters, and then transfers the leadership to
/// one of them, which removes it from the group.
pub(super) fn next_step(me: ServerId, members: &Members, assigned: &BTreeSet<ServerId>) -> Step {
    if !assigned.contains(&me) && members.voters.len() == 1 && assigned.iter().any(|id| members.is_voter(*id))
    {
        return Step::TransferLeadership;
    }
    Step::Change(Members::voting(assigned.iter().copied().chain([me])))
}

#[cfg(test)]
mod tests {
    use crate::registry::Entry;
    use natterjack_jsapi::GoTime;

    use super::*;

    #[test]
    fn a_stored_replica_takes_part_however_often_its_stream_was_reassigned() {
        let mut registry = Registry::default();
        registry.apply(
            4,
            Entry::Create(Box::new(Assigned::new(
                "A",
                GoTime(1),
                StreamConfig::default(),
                &[1],
            ))),
        );
        for server in [2, 3] {
            registry.apply(4 + server, registry.group(4).unwrap().placed_on(&[server]));
        }
        let assigned = || Arc::clone(registry.group(4).unwrap());
        assert_eq!(
            plan(1, &registry, &Scope::All, &[], &[4].into()),
            [(4, Job::Open(assigned()))]
        );
        assert_eq!(plan(2, &registry, &Scope::All, &[], &[].into()), []);
        let only = |group| plan(1, &registry, &Scope::Only([group].into()), &[], &[4].into());
        assert_eq!((only(4), only(5)), (vec![(4, Job::Open(assigned()))], vec![]));
        let open = [(4, Condition::Following), (5, Condition::Following)];
        assert_eq!(
            plan(1, &registry, &Scope::All, &open, &[4].into()),
            [(4, Job::Leave(assigned())), (5, Job::Close)]
        );
    }

    #[test]
    fn a_leader_transfers_only_to_an_assigned_voter() {
        let step = |voters: &[u64]| next_step(1, &Members::voting(voters.iter().copied()), &[3].into());
        assert_eq!(step(&[1, 2]), Step::Change(Members::voting([1, 3])));
        assert_eq!(step(&[1, 3]), Step::TransferLeadership);
    }
}
