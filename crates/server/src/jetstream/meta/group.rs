//! The server's side of the meta group: owns the control plane's [`MetaState`] and the open replicas, and announces their changes.

use std::io;
use std::ops::Deref;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use natterjack_cluster::meta::{self, META, MetaState};
use natterjack_jetstream::meta::CLUSTER_GROUP;
use natterjack_raft::member::{JournalLog, ServerId};
use natterjack_store::Health;
use parking_lot::Mutex;

use super::advisories;
use super::consumer_names::ConsumerNames;
use super::held::Held;
use crate::clock;
use crate::jetstream::JetStream;
use crate::jetstream::host::Host;
use crate::jetstream::reach::AmongPeers;
use crate::peers::Peers;

/// Time after its start during which a server does not report a missing leader.
const STARTUP_GRACE: Duration = Duration::from_secs(10);
/// Time without a leader before that is reported: mostly an election is under way.
const LEADER_TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Debug)]
pub(crate) struct MetaGroup {
    state: MetaState,
    jetstream: Weak<JetStream>,
    pub(super) host: Arc<dyn Host>,
    pub(crate) peers: Arc<Peers>,
    /// Replicas that this server has.
    pub(crate) held: Held,
    /// Names of consumers, for the time when their streams are offline.
    pub(crate) consumer_names: Arc<ConsumerNames>,
    /// Keeps the records of durable consumers in order.
    pub(super) recording: tokio::sync::Mutex<()>,
    /// The last leader that was logged.
    leader: Mutex<Option<ServerId>>,
    leaderless_since: Mutex<Option<Instant>>,
}

impl Deref for MetaGroup {
    type Target = MetaState;

    fn deref(&self) -> &MetaState {
        &self.state
    }
}

impl MetaGroup {
    /// Reads the meta state, and takes part in the group from then on.
    ///
    /// # Errors
    /// When the log or the snapshot cannot be read.
    pub(super) async fn start(
        jetstream: &Arc<JetStream>,
        peers: Arc<Peers>,
    ) -> io::Result<(Arc<Self>, meta::Events)> {
        let log = JournalLog::open(jetstream.store.member_group(CLUSTER_GROUP)?)?;
        let (state, events) =
            MetaState::open(peers.me(), log, Arc::new(AmongPeers::new(&peers, META))).await?;
        let group = Arc::new(Self {
            state,
            jetstream: Arc::downgrade(jetstream),
            host: Arc::clone(&jetstream.host),
            peers,
            held: Held::default(),
            consumer_names: Arc::new(ConsumerNames::new()),
            recording: tokio::sync::Mutex::default(),
            leader: Mutex::default(),
            leaderless_since: Mutex::default(),
        });
        meta::join(&*group);
        Ok((group, events))
    }

    pub(crate) async fn stop(&self) {
        self.shut_down(clock::wall()).await;
        self.held.clear();
    }

    pub(super) fn jetstream(&self) -> Result<Arc<JetStream>, &'static str> {
        self.jetstream.upgrade().ok_or("JetStream is not running")
    }

    /// Name of the cluster.
    pub(crate) fn cluster(&self) -> String {
        self.peers.cluster_name().to_owned()
    }

    /// JetStream domain of all servers of the group.
    pub(crate) fn domain(&self) -> &str {
        &self.host.options().jetstream.domain
    }

    /// Whether the meta group is known to have no leader.
    pub(crate) fn lacks_leader(&self) -> bool {
        let since = *self.leaderless_since.lock();
        since.is_some_and(|since| since.elapsed() >= LEADER_TIMEOUT) && self.uptime() >= STARTUP_GRACE
    }

    /// Returns the meta leader, once for each change.
    pub(super) fn new_leader(&self) -> Option<ServerId> {
        let leader = self.status().leader;
        let before = std::mem::replace(&mut *self.leader.lock(), leader);
        leader.filter(|_| before != leader)
    }

    /// Says what to do, if this server has no meta leader because its store belongs to another cluster.
    pub(crate) fn foreign_store(&self) -> Option<String> {
        self.peers.cluster_conflict().filter(|_| !self.is_current())
    }

    /// Whether servers of `cluster` belong to the group.
    pub(crate) fn includes(&self, cluster: &str) -> bool {
        let members = self.status().members.all();
        let mut peers = self.peers.all().into_iter();
        peers.any(|peer| peer.cluster == cluster && members.contains(&peer.id))
    }

    /// Clears the store's damage `reports` once this server has the data from others again.
    pub(in crate::jetstream) fn forget_damage(&self, jetstream: &JetStream, reports: usize) {
        let Health::Damaged(_) = jetstream.store.health() else {
            return;
        };
        let status = self.status();
        let has_list = !status.doubts && status.lacks.is_none() && status.failure.is_none();
        // The list may be missing at the start: then the store's own records tell which replicas the server had.
        let mut stored = jetstream.stored_replicas().into_iter();
        let has_all = has_list && stored.all(|number| self.held.get(number).is_some());
        if has_all && self.is_current() && self.lacking().is_none() && self.held.are_whole() {
            jetstream.store.heal(reports);
            tracing::info!("JetStream is whole again: other servers have all damaged messages");
        }
    }

    /// Announces new leaders and lost quorums, and hands over what this server should not lead.
    pub(super) async fn follow_changes(&self) {
        let Ok(jetstream) = self.jetstream() else { return };
        for replica in self.held.note_leaders(clock::wall()) {
            advisories::stream_elected(self, &replica);
        }
        for replica in self.held.note_doubts() {
            let (account, name) = (&replica.account.account.name, &replica.stream.name);
            tracing::info!("The replica of stream '{account} > {name}' is whole again, and may vote");
        }
        advisories::meta_elected(self, &jetstream);
        let since = self.leaderless_since.lock().unwrap_or_else(Instant::now);
        *self.leaderless_since.lock() = (!self.is_current()).then_some(since);
        self.look_for_quorums().await;
        self.leave_if_removed();
        self.recall_consumers();
        self.leave_to_connected().await;
        if self.peers.should_not_lead() {
            self.hand_over_all().await;
        }
    }
}

#[cfg(test)]
mod tests;
