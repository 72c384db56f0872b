//! This server as a node of the cluster. It owns the state of the cluster's jobs, and hands out the type for each job.

use std::io;
use std::sync::{Arc, Weak};

use natterjack_cluster::registry::Assigned;
use natterjack_cluster::rpc::{self, Rpc};
use natterjack_cluster::{assignment, meta};
use natterjack_net::clock;
use natterjack_peers::Peers;
use natterjack_raft::member::ServerId;

use super::health::ReplicaHealth;
use super::local_replicas::LocalReplicas;
use super::monitor::Monitor;
use crate::host::Host;
use crate::instance::JetStream;
use crate::meta::assignments::Assignments;
use crate::meta::cluster_info::ClusterView;
use crate::meta::consumer_names::ConsumerNames;
use crate::meta::durables::DurableRecorder;
use crate::meta::group::MetaGroup;
use crate::meta::handover::Handovers;
use crate::meta::leadership::Leadership;
use crate::meta::remote_consumers::RemoteConsumers;
use crate::meta::tombstones::ConsumerTombstones;
use crate::meta::usage::UsageReports;
use crate::replicas::ReplicaError;

/// This server's part in a cluster. The control plane in `natterjack-cluster` acts on it as a
/// [`Node`](natterjack_cluster::Node).
#[derive(Debug)]
pub struct ClusterNode {
    pub meta: MetaGroup,
    pub peers: Arc<Peers>,
    pub local_replicas: LocalReplicas,
    pub(crate) host: Arc<Host>,
    jetstream: Weak<JetStream>,
    /// Cached consumer names, for streams that go offline.
    pub(crate) consumer_names: Arc<ConsumerNames>,
    pub(crate) durables: DurableRecorder,
    pub(crate) losses: super::losses::Losses,
    pub(super) monitor: Monitor,
}

impl ClusterNode {
    /// Opens the meta group, and joins it.
    ///
    /// # Errors
    /// The meta state cannot be read.
    pub(super) async fn start(
        jetstream: &Arc<JetStream>,
        peers: Arc<Peers>,
    ) -> io::Result<(Arc<Self>, meta::Events)> {
        let (meta, events) = MetaGroup::open(&jetstream.store, Arc::clone(&peers)).await?;
        let node = Arc::new(Self {
            meta,
            peers,
            local_replicas: LocalReplicas::default(),
            host: Arc::clone(&jetstream.host),
            jetstream: Arc::downgrade(jetstream),
            consumer_names: Arc::new(ConsumerNames::new()),
            durables: DurableRecorder::default(),
            losses: super::losses::Losses::default(),
            monitor: Monitor::default(),
        });
        meta::join(&*node);
        Ok((node, events))
    }

    pub(crate) async fn stop(&self) {
        self.meta.shut_down(clock::wall()).await;
        self.local_replicas.clear();
    }

    pub(crate) fn jetstream(&self) -> Result<Arc<JetStream>, ReplicaError> {
        self.jetstream.upgrade().ok_or(ReplicaError::NotRunning)
    }

    /// The JetStream domain, which all members share.
    pub(crate) fn domain(&self) -> &str {
        &self.host.options().jetstream.domain
    }

    /// Sends an RPC to `server`, which may be this server. Returns `None` if there is no reply.
    pub(crate) async fn send_request<R: Rpc>(&self, server: ServerId, request: &R) -> Option<R::Reply> {
        rpc::ask(self, server, request).await
    }

    /// Whether all peers of a stream are known to be offline.
    pub(crate) fn is_offline(&self, assigned: &Assigned) -> bool {
        assignment::is_offline(self, assigned)
    }

    /// The consumer names of a stream as its last leader reported them. They may be stale.
    pub fn cached_consumer_names(&self, group: u64) -> Vec<String> {
        self.consumer_names.get(group).unwrap_or_default()
    }

    pub fn view(&self) -> ClusterView<'_> {
        ClusterView {
            meta: &self.meta,
            local_replicas: &self.local_replicas,
            host: &self.host,
        }
    }

    pub const fn health(&self) -> ReplicaHealth<'_> {
        ReplicaHealth {
            meta: &self.meta,
            local_replicas: &self.local_replicas,
        }
    }

    pub(crate) const fn handovers(&self) -> Handovers<'_> {
        Handovers { node: self }
    }

    pub(crate) const fn leadership(&self) -> Leadership<'_> {
        Leadership { node: self }
    }

    pub(crate) const fn assignments(&self) -> Assignments<'_> {
        Assignments { node: self }
    }

    pub(crate) const fn remote_consumers(&self) -> RemoteConsumers<'_> {
        RemoteConsumers { node: self }
    }

    pub(crate) const fn tombstones(&self) -> ConsumerTombstones<'_> {
        ConsumerTombstones { node: self }
    }

    pub const fn usage(&self) -> UsageReports<'_> {
        UsageReports { node: self }
    }
}
