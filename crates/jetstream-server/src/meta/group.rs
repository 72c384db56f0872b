//! The server's side of the meta group: owns the control plane's [`MetaState`] and the open replicas, and polls them
//! for changes to announce.

use std::io;
use std::ops::Deref;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use natterjack_cluster::meta::{self, META, MetaState};
use natterjack_jetstream::meta::CLUSTER_GROUP;
use natterjack_net::clock;
use natterjack_peers::Peers;
use natterjack_raft::member::{JournalLog, ServerId};
use natterjack_store::Health;
use parking_lot::Mutex;

use super::advisories;
use super::consumer_names::ConsumerNames;
use crate::JetStream;
use crate::host::Host;
use crate::reconcile::local_replicas::LocalReplicas;
use crate::replicas::ReplicaError;
use crate::replicas::group_network::PeerNetwork;

/// Time after start-up during which a missing meta leader is not reported.
const STARTUP_GRACE: Duration = Duration::from_secs(10);
/// Time without a meta leader before that is reported. Shorter gaps are usually elections.
const LEADER_TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Debug)]
pub struct MetaGroup {
    state: MetaState,
    jetstream: Weak<JetStream>,
    pub(crate) host: Arc<Host>,
    pub peers: Arc<Peers>,
    pub local_replicas: LocalReplicas,
    /// Cached consumer names, for streams that go offline.
    pub(crate) consumer_names: Arc<ConsumerNames>,
    /// Serialises the recording of durable consumers.
    pub(crate) durables_lock: tokio::sync::Mutex<()>,
    /// The meta leader at the last poll.
    last_leader: Mutex<Option<ServerId>>,
    leaderless_since: Mutex<Option<Instant>>,
}

impl Deref for MetaGroup {
    type Target = MetaState;

    fn deref(&self) -> &MetaState {
        &self.state
    }
}

impl MetaGroup {
    /// Reads the meta state from the store, and starts the local member.
    ///
    /// # Errors
    /// The log or the snapshot cannot be read.
    pub(crate) async fn start(
        jetstream: &Arc<JetStream>,
        peers: Arc<Peers>,
    ) -> io::Result<(Arc<Self>, meta::Events)> {
        let log = JournalLog::open(jetstream.store.member_group(CLUSTER_GROUP)?)?;
        let (state, events) =
            MetaState::open(peers.me(), log, Arc::new(PeerNetwork::new(&peers, META))).await?;
        let group = Arc::new(Self {
            state,
            jetstream: Arc::downgrade(jetstream),
            host: Arc::clone(&jetstream.host),
            peers,
            local_replicas: LocalReplicas::default(),
            consumer_names: Arc::new(ConsumerNames::new()),
            durables_lock: tokio::sync::Mutex::default(),
            last_leader: Mutex::default(),
            leaderless_since: Mutex::default(),
        });
        meta::join(&*group);
        Ok((group, events))
    }

    pub(crate) async fn stop(&self) {
        self.shut_down(clock::wall()).await;
        self.local_replicas.clear();
    }

    pub(crate) fn jetstream(&self) -> Result<Arc<JetStream>, ReplicaError> {
        self.jetstream.upgrade().ok_or(ReplicaError::NotRunning)
    }

    pub fn cluster_name(&self) -> String {
        self.peers.cluster_name().to_owned()
    }

    /// The JetStream domain, which all members share.
    pub(crate) fn domain(&self) -> &str {
        &self.host.options().jetstream.domain
    }

    /// Whether the meta group is known to have no leader.
    pub(crate) fn lacks_leader(&self) -> bool {
        let since = *self.leaderless_since.lock();
        since.is_some_and(|since| since.elapsed() >= LEADER_TIMEOUT) && self.uptime() >= STARTUP_GRACE
    }

    /// Returns the meta leader if it has changed since the last call.
    pub(crate) fn take_new_leader(&self) -> Option<ServerId> {
        let leader = self.status().leader;
        let previous = std::mem::replace(&mut *self.last_leader.lock(), leader);
        leader.filter(|_| previous != leader)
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

    /// Clears the store's first `reports` damage reports once the meta state and all replicas are repaired from peers.
    pub(crate) fn clear_repaired_damage(&self, jetstream: &JetStream, reports: usize) {
        let Health::Damaged(_) = jetstream.store.health() else {
            return;
        };
        let status = self.status();
        let has_meta_state = !status.doubts && status.lacks.is_none() && status.failure.is_none();
        // The meta state may be incomplete at start-up, so the catalog decides which replicas must be open.
        let mut stored = jetstream.stored_replicas().into_iter();
        let are_all_open =
            has_meta_state && stored.all(|group_id| self.local_replicas.get(group_id).is_some());
        if are_all_open
            && self.is_current()
            && self.unhealthy_stream().is_none()
            && self.local_replicas.are_intact()
        {
            jetstream.store.mark_repaired(reports);
            tracing::info!("JetStream finished repair: all damaged data was recovered from other servers");
        }
    }

    /// Announces new leaders, recovered replicas and lost quorums, and hands over what this server should not lead.
    pub(crate) async fn poll_changes(&self) {
        let Ok(jetstream) = self.jetstream() else { return };
        for replica in self.local_replicas.take_newly_elected(clock::wall()) {
            advisories::stream_elected(self, &replica);
        }
        for replica in self.local_replicas.take_recovered() {
            let (account, name) = (&replica.account.account.name, &replica.stream.name);
            tracing::info!("The replica of stream '{account} > {name}' finished recovery and votes again");
        }
        advisories::meta_elected(self, &jetstream);
        let since = self.leaderless_since.lock().unwrap_or_else(Instant::now);
        *self.leaderless_since.lock() = (!self.is_current()).then_some(since);
        self.check_quorums().await;
        self.disable_if_removed();
        self.recall_consumers();
        self.hand_over_lost_hub_streams().await;
        if self.peers.should_not_lead() {
            self.hand_over_all().await;
        }
    }
}

#[cfg(test)]
mod tests;
