//! Membership of the meta group. New servers bootstrap the first membership. From then on the leader adds each server
//! that comes online, and removes those that an operator names.

mod bootstrap;
pub mod identity;
pub mod quorum;
mod removal;

pub(crate) use removal::{adds_departing_server, leaving};
pub use removal::{moving_off, remove_server};

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bootstrap::{View, with_servers};

use natterjack_raft::member::{Members, NeedsSnapshot, ServerId};
use natterjack_store::{LogIndex, seeded};

use crate::meta::{META, install_snapshot};
use crate::rpc::{self, ask, ask_all};
use crate::runtime::sleep;
use crate::{Node, Peer};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Number of polling rounds between checks whether this server is still a member.
const MEMBER_CHECK_ROUNDS: u64 = 4;
/// How long a server that agreed to a bootstrap rejects other proposers.
const PROMISE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time after which a removed server may join again.
const REJOIN_DELAY: Duration = Duration::from_secs(300);

/// The bootstrap promise, and recently removed servers. Times are uptimes.
#[derive(Debug, Default)]
pub(crate) struct State {
    promised: Option<(ServerId, Duration)>,
    removed: BTreeMap<ServerId, Duration>,
    /// The running server whose streams are moving for its removal, and the number of the latest request for that.
    leaving: (Option<ServerId>, u64),
}

impl State {
    /// Promises to join the bootstrap of server `to`, unless another promise holds.
    fn promise(&mut self, to: ServerId, now: Duration) -> bool {
        let is_free = self
            .promised
            .is_none_or(|(other, at)| other == to || now >= at + PROMISE_TIMEOUT);
        if is_free {
            self.promised = Some((to, now));
        }
        is_free
    }

    fn may_join(&mut self, server: ServerId, now: Duration) -> bool {
        self.removed.retain(|_, at| now < *at + REJOIN_DELAY);
        !self.removed.contains_key(&server)
    }
}

/// The online servers with JetStream.
fn online(peers: Vec<Peer>) -> impl Iterator<Item = Peer> {
    peers
        .into_iter()
        .filter(|peer| peer.is_online && peer.has_jetstream)
}

/// The cluster of each server that can take part in a bootstrap.
fn candidates(peers: Vec<Peer>) -> BTreeMap<ServerId, String> {
    let voters = online(peers).filter(|peer| !peer.is_observer);
    voters.map(|peer| (peer.id, peer.cluster)).collect()
}

pub(crate) async fn run<N: Node>(node: Weak<N>) {
    let (mut last, mut since, mut lost) = (BTreeMap::new(), Duration::ZERO, BTreeSet::new());
    for round in 0_u64.. {
        let Some(strong) = node.upgrade() else { return };
        let (node, meta) = (&*strong, strong.meta());
        let status = meta.status();
        let has_streams =
            meta.read(|registry| registry.streams().next().is_some()) || !node.stored().is_empty();
        let claim = node.exchange_claims(if has_streams {
            status.members.all()
        } else {
            BTreeSet::new()
        });
        if let Some(id) =
            claim.filter(|id| !has_streams && meta.is_foreign(*id) && !seeded::has("empty-cluster-kept"))
        {
            tracing::warn!(
                "This server's new JetStream cluster has no streams, and gives way to an earlier one that has"
            );
            if let Err(why) = meta.give_way(node, id).await {
                tracing::error!("Failed to leave the new JetStream cluster: {why}");
            }
        } else if let Some(needed) = status.needs_snapshot {
            tracing::info!(
                "The meta state is behind the leader's purged log: installing a snapshot from another server"
            );
            if let Err(why) = install_snapshot(node, needed).await {
                tracing::warn!("Failed to install a snapshot of the meta state: {why}");
                sleep::<N::Rt>(Duration::from_secs(1)).await;
            }
        } else if meta.needs_restart() {
            if let Err(why) = meta.restart_member().await {
                tracing::warn!("Failed to rejoin the meta group: {why}");
            }
            sleep::<N::Rt>(Duration::from_secs(1)).await;
        } else if meta.member().has_damaged_log() {
            // Its members may be among the hidden entries, so it proposes no bootstrap.
        } else if status.members.all().is_empty() {
            let online = candidates(node.peers());
            if online != last {
                (last, since) = (online.clone(), meta.uptime());
            }
            let (routed, without_jetstream) = node.routed().await;
            let view = View {
                online,
                routed: if seeded::has("plain-servers-awaited") {
                    routed
                } else {
                    routed - without_jetstream
                },
                clusters: node.settings().gateways,
                stable_for: meta.uptime() - since,
                uptime: meta.uptime(),
            };
            if view.should_bootstrap(node.me()) {
                bootstrap(node, view.online.into_keys().collect()).await;
            }
        } else if meta.ensure_cluster_id().await.is_some() {
            add_servers(node).await;
        } else if round % MEMBER_CHECK_ROUNDS == 0 && status.failure.is_none() {
            follow_if_removed(node).await;
        }
        lost = lost_servers(node, &lost).await;
        node.set_lost(lost.clone());
        drop(strong);
        sleep::<N::Rt>(POLL_INTERVAL).await;
    }
}

/// Bootstraps the meta group if all of `servers` see the same servers and belong to no other meta group.
async fn bootstrap<N: Node>(node: &N, servers: BTreeSet<ServerId>) {
    let all_agree =
        |answers: BTreeMap<ServerId, bool>| servers.iter().all(|id| answers.get(id) == Some(&true));
    let prepare = rpc::PrepareBootstrap {
        servers: servers.clone(),
    };
    let commit = rpc::CommitBootstrap {
        servers: servers.clone(),
    };
    if !all_agree(ask_all(node, &servers, &prepare).await)
        || !all_agree(ask_all(node, &servers, &commit).await)
    {
        return;
    }
    tracing::info!("JetStream cluster bootstrapping");
    let voters = with_servers(&Members::default(), &servers)
        .voters
        .into_iter()
        .flatten();
    let voters = Members::voting(voters);
    if let Err(error) = node.meta().member().bootstrap(&voters).await {
        tracing::warn!("JetStream cluster could not be made: {error}");
    }
}

/// Whether this server agrees to the bootstrap of `servers` that server `from` proposes.
pub(crate) fn prepare_bootstrap(node: &impl Node, from: ServerId, servers: &BTreeSet<ServerId>) -> bool {
    let meta = node.meta();
    let is_new = meta.status().members.all().is_empty() && !meta.member().has_damaged_log();
    is_new
        && candidates(node.peers()).keys().eq(servers)
        && meta.membership.lock().promise(from, meta.uptime())
}

/// The second phase of a bootstrap, after all of `servers` have agreed. Only now is an empty store known to be new: a
/// server that has lost its disk agrees too, and may even be the proposer.
pub(crate) fn commit_bootstrap(node: &impl Node, from: ServerId, servers: &BTreeSet<ServerId>) -> bool {
    let joins = prepare_bootstrap(node, from, servers);
    if joins {
        node.meta().started_without_log.store(false, Ordering::Relaxed);
        node.meta().member().finish_recovery();
    }
    joins
}

/// Whether this server was removed since its start. It then does not tell its members, so that no leader adds it: a new one
/// knows nothing of the removal until this server's next heartbeat.
pub(crate) fn refuses_to_join(node: &impl Node) -> bool {
    let is_off = |peer: &Peer| peer.id == node.me() && !peer.has_jetstream;
    node.peers().iter().any(is_off) && !seeded::has("removed-rejoins")
}

/// Makes every online server a member, except those that have or may have a meta group of their own.
async fn add_servers<N: Node>(node: &N) {
    let meta = node.meta();
    let mut online: BTreeMap<ServerId, Peer> = online(node.peers()).map(|peer| (peer.id, peer)).collect();
    let known = meta.status().members.all();
    let new = online.keys().copied().filter(|id| !known.contains(id)).collect();
    let (answers, own) = (
        ask_all(node, &new, &rpc::MetaMembers).await,
        node.settings().cluster,
    );
    // A server with another cluster id does not respond, nor does one that is starting. Both are asked again later.
    online.retain(|id, peer| {
        let is_ours = |theirs: &BTreeSet<ServerId>| {
            peer.cluster == own || theirs.is_empty() || !theirs.is_disjoint(&known)
        };
        (known.contains(id) || answers.get(id).is_some_and(is_ours))
            && meta.membership.lock().may_join(*id, meta.uptime())
    });
    let members = meta.status().members;
    let ids = |is_observer| {
        let peers = online
            .values()
            .filter(move |peer| peer.is_observer == is_observer);
        peers.map(|peer| peer.id)
    };
    let mut wanted = with_servers(&members, &ids(false).collect());
    wanted
        .learners
        .extend(ids(true).filter(|id| !members.is_voter(*id)));
    if wanted != members
        && let Err(error) = meta.member().change_members(&wanted).await
    {
        tracing::warn!("Failed to add servers to the JetStream cluster: {error}");
    }
}

/// The meta leader. Also works on a removed server, which is not informed of elections.
pub(crate) fn leader(node: &impl Node) -> Option<ServerId> {
    let known = node.meta().status().leader;
    let claims = |id: &ServerId| node.claims_leadership(*id, META);
    let is_confirmed = |id: &ServerId| claims(id) || node.meta().is_leader();
    known
        .filter(is_confirmed)
        .or_else(|| node.online().into_iter().find(claims))
        .or(known)
}

/// The term and index of this server's last meta entry, if it is an intact voter.
pub(crate) fn electable_log_end(node: &impl Node) -> Option<(u64, u64)> {
    let status = node.meta().status();
    let is_electable = status.members.is_voter(node.me()) && !status.is_recovering;
    let last = node.meta().member().last().filter(|_| is_electable)?;
    Some((last.term, last.index.0))
}

/// Whether a server that became a voter after this one's last meta entry has survived with a longer log. This server must then not
/// begin a rescue: it would be elected without that server's vote, and lose entries that the other has applied.
pub async fn has_later_survivor<N: Node>(node: &N) -> bool {
    let Some(own) = electable_log_end(node) else {
        return false;
    };
    let (members, mut others) = (node.meta().status().members, node.online());
    others.retain(|id| !members.is_voter(*id));
    let ends = ask_all(node, &others, &rpc::MetaLogEnd).await;
    ends.into_values().flatten().any(|end| end > own)
}

/// Installs the leader's snapshot if this server was removed. It receives no more entries, but must learn where its
/// streams move.
async fn follow_if_removed<N: Node>(node: &N) -> Option<()> {
    let leader = leader(node).filter(|_| !seeded::has("removed-uninformed"))?;
    ask(node, leader, &rpc::MetaMembers)
        .await
        .filter(|members| !members.contains(&node.me()))?;
    let index = ask(node, leader, &rpc::MetaIndex)
        .await?
        .filter(|index| *index > node.meta().applied())?;
    install_snapshot(
        node,
        NeedsSnapshot {
            leader,
            at: LogIndex(index),
        },
    )
    .await
    .ok()
}

/// Returns the unresponsive servers that were removed from the cluster. `known` is the previous result.
async fn lost_servers<N: Node>(node: &N, known: &BTreeSet<ServerId>) -> BTreeSet<ServerId> {
    let silent = node.unresponsive();
    let removed = || &silent - &node.meta().status().members.all();
    // A server that has only just joined may be missing from a stale membership.
    if !removed().is_subset(known) && rpc::sync_with_leader(node).await {
        removed()
    } else {
        &removed() & known
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_promise_and_a_removal_hold_for_their_time() {
        let mut state = State::default();
        assert!(state.promise(1, Duration::ZERO) && state.promise(1, Duration::ZERO));
        assert!(!state.promise(3, Duration::ZERO) && state.promise(3, PROMISE_TIMEOUT));
        state.removed.insert(7, Duration::ZERO);
        assert!(!state.may_join(7, Duration::ZERO) && state.may_join(7, REJOIN_DELAY));
    }
}
