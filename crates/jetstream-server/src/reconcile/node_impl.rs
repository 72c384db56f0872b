//! Implements [`Node`], through which the control plane in `natterjack-cluster` acts on this server.

use std::collections::BTreeSet;
use std::future::Future;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures_util::TryFutureExt as _;
use futures_util::future::BoxFuture;
use natterjack_cluster::meta::MetaState;
use natterjack_cluster::reconcile::{Opening, cleanup};
use natterjack_cluster::registry::Assigned;
use natterjack_cluster::runtime::ServerRuntime;
use natterjack_cluster::{Disposal, LocalReplica as _, Node, Notice, Peer, Service, Settings, Task};
use natterjack_config::cluster::RouteUrl;
use natterjack_jetstream::meta::Assignment;
use natterjack_jsapi::GoTime;
use natterjack_jsapi::stream::StreamConfig;
use natterjack_net::clock;
use natterjack_net::spawn::run_blocking;
use natterjack_peers::{PeerRequest, Topic};
use natterjack_raft::member::ServerId;
use natterjack_store::GroupId;
use tokio::net::lookup_host;

use super::divergence::compare;
use super::local_replicas::OpenReplica;
use super::monitor::Monitor;
use super::node::ClusterNode;
use crate::meta::advisories;
use crate::replicas::ReplicaError;

/// Whether a configured route points to this server, as it does when all servers share one route list.
async fn is_self_route(route: &RouteUrl, port: u16) -> bool {
    if route.port != port {
        return false;
    }
    let Ok(mut found) = lookup_host((route.host.as_str(), port)).await else {
        return false;
    };
    // Binding succeeds only for an address of this machine.
    found.any(|address| UdpSocket::bind((address.ip(), 0)).is_ok())
}

impl Node for ClusterNode {
    type Rt = ServerRuntime;
    type Replica = OpenReplica;

    fn meta(&self) -> &MetaState {
        &self.meta
    }

    fn settings(&self) -> Settings {
        let options = &self.host.options().jetstream;
        Settings {
            cluster: self.meta.cluster_name(),
            gateways: self.host.clusters(),
            unique_tag: options.unique_tag.clone(),
            max_ha_assets: usize::try_from(options.max_ha_assets).unwrap_or(0),
            capacity: self.jetstream().map_or((0, 0), |jetstream| {
                (jetstream.store_max(), jetstream.memory_max())
            }),
        }
    }

    fn reserved_bytes(&self, account: &str, config: &StreamConfig) -> i64 {
        match self.jetstream() {
            Ok(jetstream) => jetstream.reserved_bytes(account, config),
            Err(_) => config.max_bytes,
        }
    }

    fn wall_clock(&self) -> GoTime {
        clock::wall()
    }

    fn can_write(&self) -> bool {
        !self.peers.cannot_write()
    }

    fn run_blocking<T>(&self, work: impl FnOnce() -> T) -> T {
        run_blocking(true, work)
    }

    fn notify(&self, notice: Notice<'_>) {
        let Ok(jetstream) = self.jetstream() else { return };
        match notice {
            Notice::Assigned(assigned) => jetstream.record_assignment(assigned),
            Notice::Unassigned(assigned) => {
                jetstream.remove_assignment(assigned);
                jetstream.deletions.wake();
            }
            Notice::ClusterId(id) => self.peers.set_cluster_id(id),
            Notice::Removed => Monitor::on_removed(self),
            Notice::Recreated(assigned) => {
                advisories::data_lost(self, assigned, "no server of the cluster has its data")
            }
            Notice::DamageOmitted(assigned) => {
                let reason = "no replica is intact, so it is copied without its damaged messages";
                let (account, name) = (&assigned.account, &assigned.config.name);
                tracing::error!("Stream '{account} > {name}' may lose data: {reason}");
                advisories::data_lost(self, assigned, reason);
            }
            Notice::Loss(assigned, reason) => {
                tracing::error!(
                    "Stream '{} > {}' may have lost data: {reason}",
                    assigned.account,
                    assigned.config.name
                );
                advisories::data_lost(self, assigned, reason);
            }
            Notice::SnapshotInstalled(group) => self.local_replicas.mark_repaired(group),
            Notice::RepairFailed(group) => self.local_replicas.delay_repair(group),
            // `poll` publishes the advisories about new leaders.
            Notice::Elected(_) | Notice::Promoting(..) => {}
        }
    }

    fn log_debug(&self, text: std::fmt::Arguments<'_>) {
        natterjack_net::debug!("{text}");
    }

    fn poll(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.monitor.poll(self))
    }

    fn peers(&self) -> Vec<Peer> {
        self.peers.all()
    }

    fn is_online(&self, server: ServerId) -> bool {
        self.peers.is_online(server)
    }

    fn claims_leadership(&self, server: ServerId, group: u64) -> bool {
        self.peers.claims_lead(server, group)
    }

    fn routed(&self) -> BoxFuture<'_, (usize, usize)> {
        Box::pin(async {
            let (mut routed, mut without_jetstream) = (0, 0);
            let Some(cluster) = self.host.broker.cluster.get() else {
                return (0, 0);
            };
            let port = cluster.listening.get().map_or(0, SocketAddr::port);
            for route in cluster.configured_routes() {
                if !is_self_route(&route, port).await {
                    routed += 1;
                    without_jetstream += usize::from(cluster.has_no_jetstream(&route));
                }
            }
            (routed, without_jetstream)
        })
    }

    fn call(&self, to: ServerId, service: Service, body: Bytes) -> BoxFuture<'_, io::Result<Bytes>> {
        let topic = match service {
            Service::Requests => Topic::Meta,
            Service::Snapshots => Topic::Snapshot,
        };
        Box::pin(self.peers.request(to, PeerRequest { topic, body }))
    }

    fn exchange_claims(&self, servers: BTreeSet<ServerId>) -> Option<u64> {
        self.peers.set_claims(servers);
        self.peers.take_foreign_claim()
    }

    fn is_rescuing(&self) -> bool {
        self.peers.is_rescuing()
    }

    fn unresponsive(&self) -> BTreeSet<ServerId> {
        self.peers.silent_servers()
    }

    fn set_lost(&self, lost: BTreeSet<ServerId>) {
        self.peers.set_lost(lost);
    }

    fn replica(&self, group: u64) -> Option<OpenReplica> {
        self.local_replicas.get(group)
    }

    fn replicas(&self) -> Vec<(u64, OpenReplica)> {
        self.local_replicas.all()
    }

    fn stored(&self) -> Vec<u64> {
        self.jetstream()
            .map(|jetstream| jetstream.stored_replicas())
            .unwrap_or_default()
    }

    fn local_id(&self, group: u64) -> Option<GroupId> {
        self.jetstream().ok()?.catalog.read(|local| local.replica(group))
    }

    fn open(&self, opening: Opening) -> BoxFuture<'_, Result<(), String>> {
        job(open_replica(self, opening))
    }

    fn close(&self, group: u64, disposal: Disposal) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(replica) = self.local_replicas.get(group) {
                replica
                    .account
                    .close_replica(group, &replica.stream.name, disposal)
                    .await;
                self.local_replicas.remove(group);
            }
        })
    }

    fn dispose_stored(&self, group: u64) -> BoxFuture<'_, Result<(), String>> {
        let decide = move |created| {
            self.meta
                .read(|registry| cleanup::disposal(registry, group, created))
        };
        Box::pin(async move {
            let jetstream = self.jetstream().map_err(|error| error.to_string())?;
            // Disposal removes the label and the catalog entry, so the name is looked up first.
            let local = jetstream.catalog.read(|catalog| catalog.replica(group));
            let name = local.and_then(|local| jetstream.find_name(local));
            let result = jetstream.dispose_stored(group, decide).await;
            result.map_err(|error| match name {
                Some(name) => format!("stream {name}: {error}"),
                None => error.to_string(),
            })
        })
    }

    fn transfer_stream_leadership(
        &self,
        replica: OpenReplica,
        peers: Vec<Peer>,
    ) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            self.handovers()
                .hand_over_stream(&replica.stream, &peers, None)
                .await
                .map_err(|e| e.description.into_owned())
        })
    }

    fn due_comparisons(&self) -> Vec<u64> {
        self.local_replicas.take_due_comparisons()
    }

    fn run_task(&self, group: u64, replica: OpenReplica, task: Task) -> BoxFuture<'_, Result<(), String>> {
        job(async move {
            match task {
                Task::Configure(assigned) => apply_assigned_config(self, &replica, &assigned).await?,
                Task::ApplyTombstones => self.tombstones().apply(group, &replica).await?,
                Task::Compare => compare(self, group, &replica).await,
            }
            Ok(())
        })
    }

    fn imports(&self) -> Vec<Assignment> {
        self.jetstream()
            .map(|jetstream| jetstream.pending_imports())
            .unwrap_or_default()
    }

    fn import_last_seq(&self, account: &str, name: &str) -> Option<u64> {
        self.jetstream().ok()?.pending_import_last_seq(account, name)
    }

    fn finish_import(&self, stream: Assignment) -> BoxFuture<'_, Result<(), String>> {
        job(async move { Ok(self.jetstream()?.finish_import(&stream).await?) })
    }
}

/// Boxes a job for the reconciler, which only logs its error.
fn job<'a>(
    work: impl Future<Output = Result<(), ReplicaError>> + Send + 'a,
) -> BoxFuture<'a, Result<(), String>> {
    Box::pin(work.map_err(|error| error.to_string()))
}

async fn open_replica(node: &ClusterNode, opening: Opening) -> Result<(), ReplicaError> {
    let assigned = &opening.assigned;
    let account = node.jetstream()?.account(&assigned.account);
    let account = account.ok_or_else(|| ReplicaError::AccountNotLoaded(assigned.account.clone()))?;
    let stream = account.start_replica(&opening).await?;
    if stream.has_gap.load(Ordering::Relaxed) {
        advisories::data_lost(node, assigned, "files of its only replica are missing or damaged");
    }
    node.local_replicas.insert(assigned.group, &account, stream);
    Ok(())
}

/// Applies the assigned config. Runs on the stream's leader.
async fn apply_assigned_config(
    node: &ClusterNode,
    replica: &OpenReplica,
    assigned: &Assigned,
) -> Result<(), ReplicaError> {
    let (config, term) = (assigned.config.clone(), replica.raft_status().term);
    let Err(error) = replica
        .account
        .update_stream(&replica.stream, config, false)
        .await
    else {
        return Ok(());
    };
    // If the leader changed meanwhile, the error was not a rejection and the config is retried.
    if replica.is_leader() && replica.raft_status().term == term {
        node.local_replicas
            .mark_config_refused(assigned.group, assigned.version);
    }
    Err(ReplicaError::ConfigRejected(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_route_to_this_server_is_recognised() {
        let route = |text: &str| RouteUrl::parse(text).unwrap();
        assert!(is_self_route(&route("nats://127.0.0.1:7001"), 7001).await);
        assert!(!is_self_route(&route("nats://127.0.0.1:7002"), 7001).await);
    }
}
