//! Members of the meta group. Servers that have just been made agree on a first membership; from then on the leader adds each
//! server that comes.

use std::collections::BTreeSet;
use std::net::{SocketAddr, UdpSocket};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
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
/// Time that servers named by routes have to come; then the present ones begin.
const PATIENCE: Duration = Duration::from_secs(3);
/// The same for servers of other clusters.
const FAR_PATIENCE: Duration = Duration::from_secs(15);
/// Time for which a server that promised to belong to a group waits for it.
const PROMISE: Duration = Duration::from_secs(10);
/// Number of voters; further servers follow the list without a vote.
const VOTERS_MAX: usize = 5;
/// Time after which a removed server may come back.
const BANISHED: Duration = Duration::from_secs(300);

/// This server's memory of members that come and go.
#[derive(Debug, Default)]
pub(super) struct Memory {
    /// Servers that asked this one to belong to a group, and when.
    promised: Mutex<Option<(ServerId, Instant)>>,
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

/// The members that a group should have when `there` are there: an absent member stays one.
fn wanted(members: &Members, there: &BTreeSet<ServerId>) -> Members {
    let mut voters = members.voters.last().cloned().unwrap_or_default();
    let mut learners = members.learners.clone();
    for server in there {
        if voters.contains(server) {
            continue;
        }
        if voters.len() < VOTERS_MAX {
            learners.remove(server);
            voters.insert(*server);
        } else {
            learners.insert(*server);
        }
    }
    Members {
        voters: vec![voters],
        learners,
    }
}

/// Whether enough of `servers` are there to begin: two at least, and in the cluster of this one, which has `own` of them, it and the
/// `others` that its routes name, or after a while more than half of these.
const fn is_quorate(servers: usize, own: usize, others: usize, waited: Duration) -> bool {
    let all = others + 1;
    servers >= 2 && (own >= all || (waited.as_millis() >= PATIENCE.as_millis() && own > all / 2))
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

/// Whether `me` begins the group: the first server of the first cluster, by name, of those that are `there`.
fn begins(me: ServerId, there: &[Peer]) -> bool {
    let first = there.iter().min_by_key(|peer| (&peer.cluster, peer.id));
    first.is_some_and(|first| first.id == me)
}

/// Whether a server of each of `configured` is there, or was waited for long enough: so clusters that start together do not
/// each make a group, and one without JetStream holds nobody up for long.
fn has_all(configured: &BTreeSet<String>, there: &[Peer], waited: Duration) -> bool {
    let is_there = |cluster: &String| there.iter().any(|peer| peer.cluster == *cluster);
    waited >= FAR_PATIENCE || configured.iter().all(is_there)
}

/// How many other servers the routes of `cluster` name.
async fn others(cluster: Option<&Arc<Cluster>>) -> usize {
    let Some(cluster) = cluster else {
        return 0;
    };
    let port = cluster.listening.get().map_or(0, SocketAddr::port);
    let mut others = 0;
    for route in cluster.configured_routes() {
        others += usize::from(!is_own(&route, port).await);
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
            let clusters = group.host.clusters();
            let mut peers = group.peers.all();
            peers.retain(|peer| there.contains(&peer.id));
            let is_first = begins(group.peers.me(), &peers) && has_all(&clusters, &peers, group.age());
            let cluster = group.cluster();
            let own = peers.iter().filter(|peer| peer.cluster == cluster).count();
            let others = others(group.host.cluster()).await;
            if is_first && is_quorate(there.len(), own, others, since.elapsed()) {
                found(&group, &there).await;
            }
        } else if group.leads() {
            take_in(&group, &members, &there).await;
            group.replace_lost().await;
        }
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
    let voters = Members::voting(servers.iter().copied().take(VOTERS_MAX));
    if let Err(error) = group.member().form(&voters).await {
        tracing::warn!("JetStream cluster could not be made: {error}");
    }
}

impl MetaGroup {
    /// Servers of other clusters that are `there` and have a group of their own: this group does not mix its streams with
    /// theirs.
    async fn foreign_servers(&self, there: &BTreeSet<ServerId>, members: &Members) -> Vec<ServerId> {
        let (own, known) = (self.cluster(), members.all());
        let mut foreign = Vec::new();
        for peer in self.peers.all() {
            if peer.cluster == own || known.contains(&peer.id) || !there.contains(&peer.id) {
                continue;
            }
            let theirs = self.ask::<BTreeSet<ServerId>>(peer.id, &Question::Members).await;
            // A server that does not answer is asked again.
            if theirs.is_none_or(|theirs| !theirs.is_empty() && theirs.is_disjoint(&known)) {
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
    let wanted = wanted(members, &there);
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

    #[test]
    fn one_of_several_clusters_begins() {
        let peer = |id, cluster: &str| Peer {
            id,
            cluster: cluster.into(),
            ..Peer::default()
        };
        let there = [peer(1, "B"), peer(2, "A"), peer(3, "A")];
        let both = BTreeSet::from(["A".to_owned(), "B".to_owned()]);
        assert!(begins(2, &there) && !begins(3, &there) && !begins(1, &there));
        assert!(begins(1, &there[..1]));
        assert!(has_all(&both, &there, Duration::ZERO));
        assert!(!has_all(&both, &there[1..], Duration::ZERO) && has_all(&both, &there[1..], FAR_PATIENCE));
    }

    #[test]
    fn a_group_begins_when_the_servers_of_the_routes_are_there() {
        let soon = Duration::from_millis(300);
        assert!(is_quorate(3, 3, 2, soon) && !is_quorate(2, 2, 2, soon));
        assert!(is_quorate(2, 2, 2, PATIENCE) && !is_quorate(2, 2, 3, PATIENCE));
        assert!(!is_quorate(1, 1, 1, PATIENCE) && !is_quorate(1, 1, 0, PATIENCE));
        assert!(is_quorate(2, 2, 1, soon), "two servers that name each other");
        assert!(is_quorate(2, 1, 0, soon), "two clusters of one server");
        assert!(
            !is_quorate(3, 1, 1, soon),
            "servers of other clusters do not count"
        );
    }

    #[tokio::test]
    async fn a_route_to_itself_names_no_other_server() {
        let route = |text: &str| RouteUrl::parse(text).unwrap();
        assert!(is_own(&route("nats://127.0.0.1:7001"), 7001).await);
        assert!(!is_own(&route("nats://127.0.0.1:7002"), 7001).await);
    }

    #[test]
    fn new_servers_are_added_and_five_vote() {
        let members = wanted(&Members::voting([1, 2, 3]), &set([1, 4]));
        assert_eq!(members, Members::voting([1, 2, 3, 4]));
        let members = wanted(&members, &set(1..=7));
        assert_eq!(
            (members.voters, members.learners),
            (vec![set(1..=5)], set([6, 7]))
        );
    }
}
