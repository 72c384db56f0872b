//! This server's member of the meta group, and what it knows about the group's leader and members.

use std::io;
use std::ops::Deref;
use std::sync::Arc;
use std::time::{Duration, Instant};

use natterjack_cluster::meta::{self, META, MetaState};
use natterjack_cluster::registry::CLUSTER_GROUP;
use natterjack_jsapi::{ApiError, errors, request};
use natterjack_peers::Peers;
use natterjack_raft::member::{JournalLog, ServerId, server_key};
use natterjack_store::Store;
use parking_lot::Mutex;

use crate::replicas::group_network::PeerNetwork;

/// Time after start-up during which a missing meta leader is not reported.
const STARTUP_GRACE: Duration = Duration::from_secs(10);

/// Time without a meta leader before that is reported. Shorter gaps are usually elections.
const LEADER_TIMEOUT: Duration = Duration::from_secs(4);

/// The local member of the meta group with its state, and the other servers.
#[derive(Debug)]
pub struct MetaGroup {
    state: MetaState,
    pub peers: Arc<Peers>,
    leaderless_since: Mutex<Option<Instant>>,
}

impl Deref for MetaGroup {
    type Target = MetaState;

    fn deref(&self) -> &MetaState {
        &self.state
    }
}

impl MetaGroup {
    /// Reads the meta state from `store`, and starts the local member.
    ///
    /// # Errors
    /// The log or the snapshot cannot be read.
    pub(crate) async fn open(store: &Store, peers: Arc<Peers>) -> io::Result<(Self, meta::Events)> {
        let log = JournalLog::open(store.member_group(CLUSTER_GROUP)?)?;
        let (state, events) =
            MetaState::open(peers.me(), log, Arc::new(PeerNetwork::new(&peers, META))).await?;
        let group = Self {
            state,
            peers,
            leaderless_since: Mutex::default(),
        };
        Ok((group, events))
    }

    /// Records whether the group has a leader now, for [`Self::lacks_leader`].
    pub(crate) fn track_leader(&self) {
        let since = self.leaderless_since.lock().unwrap_or_else(Instant::now);
        *self.leaderless_since.lock() = (!self.is_current()).then_some(since);
    }

    pub fn cluster_name(&self) -> String {
        self.peers.cluster_name().to_owned()
    }

    /// Whether the meta group is known to have no leader.
    pub(crate) fn lacks_leader(&self) -> bool {
        let since = *self.leaderless_since.lock();
        since.is_some_and(|since| since.elapsed() >= LEADER_TIMEOUT) && self.uptime() >= STARTUP_GRACE
    }

    /// Returns advice for the operator if this server has no meta leader because its store belongs to another cluster.
    pub fn cluster_conflict(&self) -> Option<String> {
        self.peers.cluster_conflict().filter(|_| !self.is_current())
    }

    /// Whether any server of `cluster` is a member of the meta group.
    pub fn includes_cluster(&self, cluster: &str) -> bool {
        let members = self.status().members.all();
        let mut peers = self.peers.all().into_iter();
        peers.any(|peer| peer.cluster == cluster && members.contains(&peer.id))
    }

    /// Whether the meta group has a leader and a quorum that are online, as far as this server knows.
    pub fn is_current(&self) -> bool {
        let status = self.status();
        let online = self.peers.online_servers();
        let is_online = |id: ServerId| online.contains(&id);
        status.leader.is_some_and(is_online) && status.members.has_quorum(is_online)
    }

    /// Finds a server by its name or by the peer id that the API shows.
    pub(crate) fn find_server(&self, name: &str) -> Option<ServerId> {
        let peers = self.peers.all();
        let known = peers.iter().find(|peer| peer.name == name).map(|peer| peer.id);
        let members = || self.status().members.all();
        known.or_else(|| members().into_iter().find(|id| server_key(*id) == name))
    }

    /// Finds the meta group member that a request names. `peer_id` takes precedence over `peer`.
    ///
    /// # Errors
    /// 10044 if there is no such member.
    pub(crate) fn named_member(&self, target: &request::Peer) -> Result<ServerId, ApiError> {
        let by_name = self.find_server(&target.peer).filter(|_| !target.peer.is_empty());
        let is_named = |id: &ServerId| match target.peer_id.as_str() {
            "" => by_name == Some(*id),
            key => server_key(*id) == key,
        };
        let found = self.status().members.all().into_iter().find(is_named);
        found.ok_or(errors::CLUSTER_SERVER_NOT_MEMBER)
    }

    /// Whether the consumer `name` of stream `group` counts as deleted, although the stream may still have it.
    pub(crate) fn has_tombstone(&self, group: u64, name: &str) -> bool {
        self.read(|registry| {
            registry
                .tombstones(group)
                .is_some_and(|tombstones| tombstones.contains_key(name))
        })
    }
}

#[cfg(test)]
mod tests;
