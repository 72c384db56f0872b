//! This server's side of the reconciler in `natterjack-cluster`: the node that it acts on, the open replicas, and the
//! periodic checks of both.

pub(crate) mod divergence;
pub(crate) mod local_replicas;
mod lost_hubs;
mod node;
pub(crate) mod quorum;
mod removal;

use std::sync::Arc;

use natterjack_net::spawn::spawn_critical;
use natterjack_peers::{Peers, Topic};

use super::JetStream;
use crate::instance::StartError;
use crate::meta::group::MetaGroup;
use crate::meta::{consumer_names, durables, usage};

/// Starts the meta group's local member, its request handlers, and the control plane's background tasks.
async fn start_meta_group(jetstream: Arc<JetStream>, peers: Arc<Peers>) {
    jetstream.remove_orphaned_logs().await;
    let (meta, events) = match MetaGroup::start(&jetstream, peers).await {
        Ok(started) => started,
        Err(error) => {
            tracing::error!("JetStream meta layer is not running: {error}");
            return;
        }
    };
    meta.register_handlers();
    meta.register_restore_handler();
    meta.register_report_handler(Topic::ConsumerReport, |task, from, report| {
        task.on_report(from, report)
    });
    meta.register_report_handler(Topic::GroupSummary, |task, _, summary| {
        task.group.on_summary(summary)
    });
    for (name, task) in natterjack_cluster::tasks(&meta, events) {
        jetstream.track_task(spawn_critical(name, task));
    }
    jetstream.track_task(spawn_critical(
        "The task that records durable consumers",
        durables::run(Arc::downgrade(&meta)),
    ));
    let usage_task = usage::sync_loop(Arc::downgrade(&meta), Arc::downgrade(&jetstream));
    jetstream.track_task(spawn_critical("The task that syncs account usage", usage_task));
    let names_task = consumer_names::sync_loop(Arc::downgrade(&meta));
    jetstream.track_task(spawn_critical("The task that syncs consumer names", names_task));
    let _already_set = jetstream.meta_group.set(meta);
}

impl JetStream {
    /// Starts clustered mode, in which this server runs the replicas that the meta group assigns to it.
    pub(crate) fn join_cluster(self: &Arc<Self>) -> Result<(), StartError> {
        let cluster = self.host.broker.cluster.get();
        if cluster.is_none_or(|cluster| cluster.options.routes.is_empty()) && !self.host.broker.extends_hub()
        {
            return Err(StartError::NoRoutes);
        }
        self.find_standalone_streams()?;
        let peers = self.host.peers().ok_or(StartError::NoPeers)?;
        tracing::info!("Creating JetStream metadata controller");
        self.track_task(tokio::spawn(start_meta_group(
            Arc::clone(self),
            Arc::clone(peers),
        )));
        Ok(())
    }
}
