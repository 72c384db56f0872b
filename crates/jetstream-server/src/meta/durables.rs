//! Backs up the durable consumers of R1 streams in the meta state, and recreates them if the only replica loses them.
//! Only their configs are recorded, shortly after each change.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use natterjack_cluster::registry::Registry;
use natterjack_cluster::rpc::{EFFECT_TIMEOUT, RecordDurables, ask_meta_leader};
use natterjack_jetstream::Outcome;
use natterjack_jsapi::consumer::ConsumerConfig;
use natterjack_jsapi::json;
use natterjack_stream_task::ChangedConsumers;
use tokio::time::timeout;

use crate::reconcile::local_replicas::OpenReplica;
use crate::reconcile::node::ClusterNode;
use crate::stream::requests::Query;
use crate::stream::task::Creation;

const INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of consumers in one meta log entry.
const CONSUMERS_PER_ENTRY: usize = 32;
/// Maximum number of streams that are recorded concurrently.
const CONCURRENT_STREAMS_MAX: usize = 32;

pub(crate) async fn run(node: Weak<ClusterNode>) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        let Some(node) = node.upgrade() else { return };
        node.durables.record(&node).await;
    }
}

/// Whether a stream was recreated, and its leader has not recreated the recorded consumers yet.
pub(crate) fn are_missing(registry: &Registry, group: u64) -> bool {
    registry.durables(group).any(|(_, (index, _))| *index < group)
}

/// Creates a consumer unless it exists. Returns whether it exists afterwards.
async fn recreate_consumer(replica: &OpenReplica, name: String, config: ConsumerConfig) -> bool {
    let config = Box::new(config);
    let outcome = replica.stream.ask(|reply| Creation::Lost { name, config, reply });
    outcome
        .await
        .is_some_and(|outcome| !matches!(outcome, Outcome::Failed(_)))
}

/// Records the durable consumers of the streams that this server leads.
#[derive(Debug, Default)]
pub(crate) struct DurableRecorder {
    /// Serialises the recording.
    lock: tokio::sync::Mutex<()>,
}

impl DurableRecorder {
    /// Updates the records of the streams that this server leads.
    pub(crate) async fn record(&self, node: &ClusterNode) {
        let _guard = self.lock.lock().await;
        if !node.meta.has_caught_up() || !node.meta.is_current() {
            return;
        }
        let led = node.local_replicas.matching(|replica| {
            replica.leads() && *replica.stream.changed_consumers.lock() != ChangedConsumers::default()
        });
        let record = |(group, replica): (u64, OpenReplica)| async move {
            let (names, all_changed, are_lost) = {
                let mut changed = replica.stream.changed_consumers.lock();
                (
                    std::mem::take(&mut changed.names),
                    std::mem::take(&mut changed.all_changed),
                    changed.are_lost,
                )
            };
            let is_done = self
                .record_stream(
                    node,
                    group,
                    &replica,
                    ChangedConsumers {
                        names,
                        all_changed,
                        are_lost,
                    },
                )
                .await
                .is_some();
            let mut changed = replica.stream.changed_consumers.lock();
            changed.all_changed |= !is_done;
            changed.are_lost &= !is_done;
        };
        futures_util::stream::iter(led)
            .for_each_concurrent(CONCURRENT_STREAMS_MAX, record)
            .await;
    }

    async fn record_stream(
        &self,
        node: &ClusterNode,
        group: u64,
        replica: &OpenReplica,
        changed: ChangedConsumers,
    ) -> Option<()> {
        let ChangedConsumers {
            mut names,
            all_changed,
            are_lost,
        } = changed;
        let recorded: BTreeMap<String, (u64, String)> = node.meta.read(|registry| {
            let all = registry.durables(group);
            all.filter(|(name, _)| all_changed || are_lost || names.contains(*name))
                .map(|(name, record)| (name.clone(), record.clone()))
                .collect()
        });
        if recorded.is_empty() && replica.stream.config().num_replicas > 1 {
            return Some(());
        }
        let lost = recorded.iter().filter(|(name, (index, _))| {
            (are_lost || *index < group) && !node.meta.has_tombstone(group, name)
        });
        let restoring: Vec<_> = lost
            .filter_map(|(name, (_, config))| {
                Some(recreate_consumer(
                    replica,
                    name.clone(),
                    json::from_slice(config.as_bytes()).ok()?,
                ))
            })
            .collect();
        if join_all(restoring).await.contains(&false) {
            return None;
        }
        names.extend(recorded.keys().cloned());
        let configs = replica.stream.ask(|reply| Query::DurableConfigs {
            names,
            all: all_changed,
            reply,
        });
        let mut changes = configs.await??;
        changes.retain(|(name, config)| match recorded.get(name) {
            Some((index, previous)) => *index < group || config.as_ref() != Some(previous),
            None => config.is_some(),
        });
        for changes in changes.chunks(CONSUMERS_PER_ENTRY) {
            let index = ask_meta_leader(
                node,
                &RecordDurables {
                    group,
                    changes: changes.to_vec(),
                },
            )
            .await?;
            timeout(EFFECT_TIMEOUT, node.meta.wait_applied(index))
                .await
                .ok()?;
        }
        Some(())
    }
}
