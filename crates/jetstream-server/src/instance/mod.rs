//! The JetStream instance of a server: its store, its catalog and its accounts.

pub(crate) mod banner;
mod error;
mod hooks;
mod shutdown;
mod startup;
pub(crate) mod streams;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};

use natterjack_broker::account::Account;
use natterjack_broker::router::sub::Sub;
use natterjack_cluster::registry::Assigned;
use natterjack_jetstream::BatchLimits;
use natterjack_jetstream::meta::{Assignment, Change};
use natterjack_jetstream::usage::Usage;
use natterjack_store::{GroupId, Health, Store};
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use crate::account::JsAccount;
use crate::host::Host;
use crate::meta::group::MetaGroup;
use crate::reconcile::node::ClusterNode;
use crate::storage::StorageError;
use crate::storage::StoreLock;
use crate::storage::catalog::CatalogLog;
use crate::storage::names::StreamName;
pub use error::StartError;

/// The JetStream instance of a server.
#[derive(Debug)]
pub struct JetStream {
    pub host: Arc<Host>,
    /// Root directory of the store.
    pub folder: PathBuf,
    pub(crate) store: Store,
    /// Bytes used by all streams: file storage, then memory storage.
    pub(crate) usage: [Arc<Usage>; 2],
    pub(crate) batch_limits: Mutex<BatchLimits>,
    pub(crate) catalog: Arc<CatalogLog>,
    /// Set once the meta state has been read; never on a standalone server.
    pub(crate) cluster_node: OnceLock<Arc<ClusterNode>>,
    /// Streams from before this server joined its cluster that the meta group has not imported yet.
    pub(crate) pending_imports: Mutex<Vec<Assignment>>,
    /// Names of the streams that reports of the store have mentioned. A report may outlive its stream.
    pub(crate) reported_names: Mutex<BTreeMap<GroupId, StreamName>>,
    pub(crate) next_group_id: AtomicU32,
    pub tiers: natterjack_bucket::Tiers,
    pub(crate) tier_turns: crate::tier::Turns,
    pub(crate) tier_probes: crate::tier::admission::Probes,
    pub(crate) tier_requests: crate::tier::listing::Requests,
    pub(crate) tier_usage: crate::tier::peers::UsageCache,
    /// Whether a storage limit has refused a message since the tiers were last asked to make room.
    pub(crate) needs_room: std::sync::atomic::AtomicBool,
    pub(crate) deletions: crate::tier::deletion::Deletions,
    accounts: Mutex<BTreeMap<Arc<str>, Arc<JsAccount>>>,
    background: Mutex<Background>,
    lock: Mutex<Option<StoreLock>>,
}

/// Background tasks and API subscriptions, which end when JetStream shuts down.
#[derive(Debug, Default)]
struct Background {
    tasks: Vec<JoinHandle<()>>,
    subs: Vec<(Arc<Account>, Arc<Sub>)>,
}

impl JetStream {
    /// Whether JetStream runs in clustered mode.
    pub fn is_clustered(&self) -> bool {
        self.host.is_clustered()
    }

    /// This server's part in its cluster, once the meta state has been read.
    pub fn cluster_node(&self) -> Option<&Arc<ClusterNode>> {
        self.cluster_node.get()
    }

    /// The meta group, once its state has been read.
    pub fn meta_group(&self) -> Option<&MetaGroup> {
        self.cluster_node().map(|node| &node.meta)
    }

    /// Registers `task` to be aborted when JetStream shuts down.
    pub(crate) fn track_task(&self, task: JoinHandle<()>) {
        self.background.lock().tasks.push(task);
    }

    /// Records the assigned config, so that new streams are validated against it.
    pub(crate) fn record_assignment(&self, assigned: &Assigned) {
        if let Some(account) = self.account(&assigned.account) {
            let config = Arc::new(assigned.config.clone());
            account.assigned_configs.write().insert(assigned.group, config);
        }
    }

    /// Removes the config of a deleted stream from that validation.
    pub(crate) fn remove_assignment(&self, assigned: &Assigned) {
        if let Some(account) = self.account(&assigned.account) {
            account.assigned_configs.write().remove(&assigned.config.name);
        }
    }

    /// Limit of file storage for streams, bytes.
    pub fn store_max(&self) -> u64 {
        self.usage[0].max()
    }

    /// Limit of memory storage for streams, bytes.
    pub fn memory_max(&self) -> u64 {
        self.usage[1].max()
    }

    /// Allocates the store id of a new stream or log.
    pub(crate) fn allocate_group_id(&self) -> GroupId {
        GroupId(self.next_group_id.fetch_add(1, Ordering::Relaxed))
    }

    /// Durably applies a change to the catalog.
    pub(crate) async fn update_catalog(&self, change: Change) -> Result<(), StorageError> {
        self.catalog.change(change).await
    }

    pub fn account(&self, name: &str) -> Option<Arc<JsAccount>> {
        self.accounts.lock().get(name).cloned()
    }

    pub fn accounts(&self) -> Vec<Arc<JsAccount>> {
        self.accounts.lock().values().cloned().collect()
    }

    /// Waits until the published state of every stream includes all acknowledged messages.
    pub async fn wait_for_state(&self) {
        for account in self.accounts() {
            account.wait_for_state().await;
        }
    }

    /// The store's health. It also counts as full at the default of `max_file_store`, which stands for the disk's size.
    pub fn health(&self) -> Health {
        let is_at_default_limit = self.usage[0].used() > self.store_max()
            && self
                .host
                .broker
                .config
                .load()
                .options
                .jetstream
                .max_store_bytes
                .is_none();
        match self.store.health() {
            Health::Ok if is_at_default_limit => Health::Full,
            health => health,
        }
    }

    pub fn journal_stats(&self) -> natterjack_store::JournalStats {
        self.store.journal_stats()
    }

    /// Statistics of the store's background work.
    pub fn store_stats(&self) -> natterjack_store::StoreStats {
        self.store.stats()
    }

    /// How much of the memory budget the file streams use.
    pub fn memory_use(&self) -> natterjack_store::MemoryUse {
        self.store.memory_use()
    }
}
