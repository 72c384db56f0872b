//! Decides when new servers bootstrap the meta group, and which servers vote in it.
//!
//! 1. One server proposes: the one with the lowest id in the cluster whose name sorts first. It waits for all servers
//!    that its routes name, or for a majority of them after a timeout, and for the clusters that its gateways name.
//! 2. `PrepareBootstrap`: each server agrees if it has no meta group and sees exactly the same servers. It then rejects
//!    other proposers for a while.
//! 3. `CommitBootstrap`, once all have agreed: each server learns that its empty store is new, not lost, and may vote.
//! 4. The proposer writes the first membership entry, and an ordinary election follows.
//!
//! A bootstrap needs every proposed server to agree, so a server that lost its disk cannot start a second meta group
//! while it sees a member of the existing one. Promises are volatile: after a crash before step 4 the protocol starts
//! over. If two meta groups form anyway, their [cluster ids](super::identity) keep them apart, unless the new one has
//! no streams: its servers then erase their meta state, and join the earlier one like servers with new disks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use natterjack_raft::member::{Members, ServerId};
use natterjack_store::seeded;

/// How long to wait for all servers that the routes name, after which a majority of them is enough.
const ROUTE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for the other configured clusters, which may have no JetStream.
const GATEWAY_TIMEOUT: Duration = Duration::from_secs(15);

/// What a server without a meta group knows about the other servers.
#[derive(Debug, Clone, Default)]
pub(super) struct View {
    /// The cluster of each online server with JetStream, this one included.
    pub(super) online: BTreeMap<ServerId, String>,
    /// Number of other servers that the routes name, except those known to have no JetStream.
    pub(super) routed: usize,
    /// Clusters that the gateways name.
    pub(super) clusters: BTreeSet<String>,
    /// Time since `online` last changed.
    pub(super) stable_for: Duration,
    /// Time since JetStream started.
    pub(super) uptime: Duration,
}

impl View {
    /// Whether server `me` proposes a meta group of the online servers now. Only the first server of the first cluster does.
    pub(super) fn should_bootstrap(&self, me: ServerId) -> bool {
        let first = self.online.iter().min_by_key(|(id, cluster)| (*cluster, **id));
        let Some((_, own_cluster)) = first.filter(|(id, _)| **id == me) else {
            return false;
        };
        let online_in = |name: &String| self.online.values().filter(|cluster| *cluster == name).count();
        let (own, expected) = (online_in(own_cluster), self.routed + 1);
        let has_servers = own >= expected || (self.stable_for >= ROUTE_TIMEOUT && own > expected / 2);
        let has_clusters =
            self.uptime >= GATEWAY_TIMEOUT || self.clusters.iter().all(|name| online_in(name) > 0);
        self.online.len() >= 2 && has_servers && has_clusters
    }
}

/// The meta group's membership once the `online` servers have joined. Every server but an observer votes, as on
/// nats-server, so any majority can make progress and any server can lead. An offline member stays until it is removed.
pub(super) fn with_servers(members: &Members, online: &BTreeSet<ServerId>) -> Members {
    let voters = members.voters.last().cloned().unwrap_or_default();
    let max_voters = if seeded::has("five-voters") { 5 } else { usize::MAX };
    let voters: BTreeSet<ServerId> = voters
        .iter()
        .chain(online.difference(&voters))
        .copied()
        .take(max_voters)
        .collect();
    Members {
        learners: &(&members.learners | online) - &voters,
        voters: vec![voters],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Servers 1, 2 and so on, each in the cluster that its letter names.
    fn view(clusters: &str, routed: usize, stable_for: Duration) -> View {
        View {
            online: (1..).zip(clusters.chars().map(String::from)).collect(),
            routed,
            stable_for,
            ..View::default()
        }
    }

    #[test]
    fn all_routed_servers_are_awaited_and_then_a_majority() {
        for (clusters, routed, at_once, later) in [
            ("AAA", 2, true, true),
            ("AA", 2, false, true),
            ("AA", 3, false, false),
            ("AA", 1, true, true),
            ("A", 0, false, false),
            ("A", 1, false, false),
            ("AB", 0, true, true),
            ("ABB", 1, false, false),
        ] {
            let after = |time| view(clusters, routed, time).should_bootstrap(1);
            assert_eq!(
                (after(Duration::ZERO), after(ROUTE_TIMEOUT)),
                (at_once, later),
                "{clusters} {routed}"
            );
        }
    }

    #[test]
    fn one_server_bootstraps_once_all_clusters_are_online_or_late() {
        let mut view = view("BAA", 1, Duration::ZERO);
        view.clusters = ["A".into(), "B".into()].into();
        assert_eq!(
            [1, 2, 3].map(|me| view.should_bootstrap(me)),
            [false, true, false]
        );
        view.online.remove(&1);
        assert!(!view.should_bootstrap(2));
        view.uptime = GATEWAY_TIMEOUT;
        assert!(view.should_bootstrap(2));
    }

    #[test]
    fn every_online_server_becomes_a_voter() {
        let mut members = Members::voting(1..=5);
        members.learners = [6, 9].into();
        let next = with_servers(&members, &[1, 6, 7].into());
        assert_eq!(
            (next.voters, next.learners),
            (vec![(1..=7).collect()], [9].into())
        );
    }
}
