//! Members of the meta group. Servers that have just been made agree on a first membership; from then on the leader adds each
//! server that comes.

use std::collections::BTreeSet;
use std::net::{SocketAddr, UdpSocket};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use natterjack_cluster::bootstrap::{View, with_servers};
use natterjack_cluster::identity;
use natterjack_config::cluster::RouteUrl;
use natterjack_raft::member::{Members, ServerId};
use parking_lot::Mutex;
use tokio::net::lookup_host;

use super::group::MetaGroup;
use super::questions::Question;
use crate::clock;
use crate::peers::Peer;
use crate::route::Cluster;

/// Interval of checks which servers are there.
const LOOK: Duration = Duration::from_millis(250);
/// Time for which a server that promised to belong to a group waits for it.
const PROMISE: Duration = Duration::from_secs(10);
/// Time after which a removed server may come back.
const BANISHED: Duration = Duration::from_secs(300);

/// This server's memory of members that come and go.
#[derive(Debug, Default)]
pub(super) struct Memory {
    /// Servers that asked this one to belong to a group, and when.
    promised: Mutex<Option<(ServerId, Instant)>>,
    /// The id that this server proposes for a cluster without one.
    proposed_id: OnceLock<u64>,
    /// Servers that were removed.
    removed: Mutex<Vec<(ServerId, Instant)>>,
}

impl Memory {
    /// Whether this server, which sees `seen`, belongs to the group of `servers` that `by` is about to make.
    pub(super) fn joins(
        &self,
        by: ServerId,
        servers: &BTreeSet<ServerId>,
        seen: &BTreeSet<ServerId>,
    ) -> bool {
        let mut promised = self.promised.lock();
        let is_free = promised.is_none_or(|(other, at)| other == by || at.elapsed() >= PROMISE);
        let joins = is_free && servers == seen;
        if joins {
            *promised = Some((by, Instant::now()));
        }
        joins
    }

    /// Keeps `server`, which was removed, out for a while.
    pub(super) fn banish(&self, server: ServerId) {
        self.removed.lock().push((server, Instant::now()));
    }

    fn is_banished(&self, server: ServerId) -> bool {
        let mut removed = self.removed.lock();
        removed.retain(|(_, at)| at.elapsed() < BANISHED);
        removed.iter().any(|(other, _)| *other == server)
    }
}

/// The servers that are there and have JetStream.
pub(super) fn seen(peers: &[Peer]) -> BTreeSet<ServerId> {
    let there = peers.iter().filter(|peer| peer.is_online && peer.has_jetstream);
    there.map(|peer| peer.id).collect()
}

/// Whether a route leads to this server itself, as it does where all servers have the same list.
async fn is_own(route: &RouteUrl, port: u16) -> bool {
    if route.port != port {
        return false;
    }
    let Ok(mut found) = lookup_host((route.host.as_str(), port)).await else {
        return false;
    };
    // Only addresses of this machine can be listened at.
    found.any(|address| UdpSocket::bind((address.ip(), 0)).is_ok())
}

/// How many other servers the routes of `cluster` name, without those known to hold no replicas.
async fn others(cluster: Option<&Arc<Cluster>>) -> usize {
    let Some(cluster) = cluster else {
        return 0;
    };
    let port = cluster.listening.get().map_or(0, SocketAddr::port);
    let mut others = 0;
    for route in cluster.configured_routes() {
        others += usize::from(!cluster.lacks_jetstream(&route) && !is_own(&route, port).await);
    }
    others
}

/// Looks after the membership for as long as JetStream runs.
pub(super) async fn look_after(group: Weak<MetaGroup>) {
    let (mut last, mut since) = (BTreeSet::new(), Instant::now());
    loop {
        let Some(group) = group.upgrade() else { return };
        let there = seen(&group.peers.all());
        let members = group.status().members;
        if members.voters.iter().all(BTreeSet::is_empty) {
            if there != last {
                (last, since) = (there.clone(), Instant::now());
            }
            let peers = group
                .peers
                .all()
                .into_iter()
                .filter(|peer| there.contains(&peer.id));
            let view = View {
                online: peers.map(|peer| (peer.id, peer.cluster)).collect(),
                routed: others(group.host.cluster()).await,
                clusters: group.host.clusters(),
                stable_for: since.elapsed(),
                uptime: group.age(),
            };
            if view.should_bootstrap(group.peers.me()) {
                found(&group, &there).await;
            }
        } else if group.leads() {
            group.commit_cluster_id().await;
            take_in(&group, &members, &there).await;
        }
        group.find_lost_servers().await;
        drop(group);
        clock::pause(LOOK).await;
    }
}

/// Makes the group if all of `servers` see the same servers and belong to no other one.
async fn found(group: &Arc<MetaGroup>, servers: &BTreeSet<ServerId>) {
    let found = Question::Found {
        servers: servers.clone(),
    };
    let begin = Question::Begin {
        servers: servers.clone(),
    };
    for question in [found, begin] {
        let answers = servers.iter().map(|server| group.ask::<bool>(*server, &question));
        if !join_all(answers)
            .await
            .into_iter()
            .all(|joins| joins == Some(true))
        {
            return;
        }
    }
    tracing::info!("JetStream cluster bootstrapping");
    let voters = Members::voting(servers.iter().copied());
    if let Err(error) = group.member().form(&voters).await {
        tracing::warn!("JetStream cluster could not be made: {error}");
    }
}

impl MetaGroup {
    /// Gives the cluster its id, unless it has one.
    async fn commit_cluster_id(&self) {
        // Read before the state: a leader has applied all entries of earlier terms, and the entry is valid only in this one.
        let Some(term) = self.leading_term() else { return };
        if self.read(identity::of) == identity::UNKNOWN {
            // The same id at each attempt, since an earlier one may still be committed.
            let id = self
                .memory
                .proposed_id
                .get_or_init(|| rand::random_range(1..=u64::MAX));
            let _repeated = self.propose_in(term, &identity::entry(*id)).await;
        }
    }

    /// Says what to do, if this server has no meta leader because its store belongs to another cluster.
    pub(crate) fn foreign_store(&self) -> Option<String> {
        self.peers.cluster_conflict().filter(|_| !self.is_current())
    }

    /// Online servers that have, or may have, a meta group of their own: this group does not mix its streams with theirs.
    async fn foreign_servers(&self, there: &BTreeSet<ServerId>, members: &Members) -> Vec<ServerId> {
        let (own, known) = (self.cluster(), members.all());
        let mut foreign = Vec::new();
        for peer in self.peers.all() {
            if known.contains(&peer.id) || !there.contains(&peer.id) {
                continue;
            }
            let theirs = self.ask::<BTreeSet<ServerId>>(peer.id, &Question::Members).await;
            // A server with another cluster id does not answer, nor does one that is starting. Both are asked again.
            if theirs
                .is_none_or(|theirs| peer.cluster != own && !theirs.is_empty() && theirs.is_disjoint(&known))
            {
                foreign.push(peer.id);
            }
        }
        foreign
    }

    /// Whether servers of `cluster` belong to the group.
    pub(crate) fn includes(&self, cluster: &str) -> bool {
        let members = self.status().members.all();
        let mut peers = self.peers.all().into_iter();
        peers.any(|peer| peer.cluster == cluster && members.contains(&peer.id))
    }
}

async fn take_in(group: &MetaGroup, members: &Members, there: &BTreeSet<ServerId>) {
    let mut there = there.clone();
    there.retain(|server| !group.memory.is_banished(*server));
    for server in group.foreign_servers(&there, members).await {
        there.remove(&server);
    }
    let wanted = with_servers(members, &there);
    if members.voters.len() == 1 && wanted == *members {
        return;
    }
    if let Err(error) = group.member().change(&wanted).await {
        tracing::warn!("Servers could not be taken into the JetStream cluster: {error}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(ids: impl IntoIterator<Item = u64>) -> BTreeSet<u64> {
        ids.into_iter().collect()
    }

    #[test]
    fn a_server_belongs_to_one_group_that_it_sees_too() {
        let memory = Memory::default();
        let both = set([1, 2]);
        assert!(!memory.joins(1, &both, &set([1, 2, 3])));
        assert!(memory.joins(1, &both, &both) && memory.joins(1, &both, &both));
        assert!(!memory.joins(3, &both, &both), "it has promised itself");
        memory.banish(7);
        assert!(memory.is_banished(7) && !memory.is_banished(1));
    }

    #[tokio::test]
    async fn a_route_to_itself_names_no_other_server() {
        let route = |text: &str| RouteUrl::parse(text).unwrap();
        assert!(is_own(&route("nats://127.0.0.1:7001"), 7001).await);
        assert!(!is_own(&route("nats://127.0.0.1:7002"), 7001).await);
    }
}
