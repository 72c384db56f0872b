//! JetStream in the server: owns the store, the catalog of local streams, and the per-account state.
//!
//! - Each stream is owned by one task (`stream_task`). Other tasks reach it through the inbox of its `Stream` handle,
//!   and its output leaves through an `Outbox`.
//! - Each account has one task that handles its `$JS.API` requests (`api`).
//! - The catalog (`meta`) durably lists the streams and replicas stored on this server. In a cluster, the `MetaGroup`
//!   holds the stream assignments, and the reconciler of `natterjack-cluster` opens and closes local replicas to match
//!   them.
//!
//! The stream and consumer logic itself is in `natterjack-jetstream`. The rest of the server is reached through
//! [`Host`].
#![doc(hidden)]
#![allow(
    missing_docs,
    missing_debug_implementations,
    unnameable_types,
    reason = "internal to the server"
)]
// The futures of the JetStream API nest deeper than the default allows.
#![recursion_limit = "256"]

pub(crate) mod account;
mod api;
mod backup;
mod banner;
mod hooks;
mod host;
mod lifecycle;
mod meta;
pub mod migration;
pub mod replicas;
mod source;
pub mod storage;
pub mod stream;
mod stream_task;
pub(crate) mod time;
pub mod timings;

use std::collections::BTreeMap;
use std::fs::File;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use natterjack_broker::account::Account;
use natterjack_broker::router::deferred::Deferrals;
use natterjack_broker::router::dispatcher::Dispatcher;
use natterjack_broker::router::sub::Sub;
use natterjack_config::Sync;
use natterjack_jetstream::meta::{Assigned, Assignment, Change, LocalEntry, META_GROUP};
use natterjack_jetstream::usage::Usage;
use natterjack_jetstream::{Allowances, BatchLimits, Silent, StreamGroup};
use natterjack_jsapi::errors;
use natterjack_jsapi::stream::Storage as ApiStorage;
use natterjack_net::format::format_count;
use natterjack_net::spawn::spawn_critical;
use natterjack_raft::Solo;
use natterjack_store::{
    GroupId, Health, MsgStore, OsDisk, Storage, Store, StoreOptions, StreamOptions, SyncMode,
};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

pub use account::JsAccount;
use account::{dynamic_accounts, limits};
use backup::restore;
pub use host::Host;
use meta::CatalogLog;
pub use meta::{MetaGroup, consumer_group_name, peer_infos};
use storage::{
    encryption, folder, inline_commit, lock, maintenance, memory_budget, reserve_bytes, resource_limits,
    strays,
};
use stream::Stream;
use stream_task::{Log, StreamTask};

/// The JetStream instance of a server.
#[derive(Debug)]
pub struct JetStream {
    pub host: Arc<Host>,
    /// Root directory of the store.
    pub folder: PathBuf,
    store: Store,
    /// Bytes used by all streams: file storage, then memory storage.
    usage: [Arc<Usage>; 2],
    batch_limits: Mutex<BatchLimits>,
    catalog: Arc<CatalogLog>,
    /// The cluster's meta group. Set once its state has been read; never on a standalone server.
    meta_group: OnceLock<Arc<MetaGroup>>,
    /// Streams from before this server joined its cluster that the meta group has not imported yet.
    pending_imports: Mutex<Vec<Assignment>>,
    next_group_id: AtomicU32,
    accounts: Mutex<BTreeMap<Arc<str>, Arc<JsAccount>>>,
    background: Mutex<Background>,
    lock: Mutex<Option<File>>,
}

/// Background tasks and API subscriptions, which end when JetStream shuts down.
#[derive(Debug, Default)]
struct Background {
    tasks: Vec<JoinHandle<()>>,
    subs: Vec<(Arc<Account>, Arc<Sub>)>,
}

fn stream_options(storage: ApiStorage) -> StreamOptions {
    StreamOptions {
        storage: match storage {
            ApiStorage::File => Storage::File,
            ApiStorage::Memory => Storage::Memory,
        },
        ..StreamOptions::default()
    }
}

impl JetStream {
    /// Locks the storage directory, and opens the store and the catalog.
    ///
    /// # Errors
    /// A message for the log, if the directory cannot be used.
    pub fn open(host: Arc<Host>) -> Result<Arc<Self>, String> {
        let folder = folder(&host.broker.config.load_full().options);
        let lock = lock(&folder)?;
        restore::remove_staging_files(&folder);
        let sync = match host.options().jetstream.sync {
            Sync::Always => SyncMode::Always,
            Sync::Interval(ns) => SyncMode::Interval(std::time::Duration::from_nanos(ns)),
        };
        let settings = StoreOptions {
            sync,
            encryption: encryption(host.options()),
            memory_bytes_max: memory_budget(&host.broker.config.load_full().options),
            reserve_bytes: reserve_bytes(&folder),
            journal_files_max: storage::journal_files_max(&folder),
            ..StoreOptions::default()
        };
        let store = Store::open(Arc::new(OsDisk), &folder, &settings).map_err(|e| e.to_string())?;
        let catalog = CatalogLog::open(&store).map_err(|e| e.to_string())?;
        let (memory_max, store_max) = resource_limits(&host.broker.config.load_full().options, &folder);
        // The journal may hold entries of a stream that is not in the catalog, if a stop interrupted its restore.
        let next_group_id = AtomicU32::new(catalog.next_group().max(store.next_group().0));
        Ok(Arc::new(Self {
            folder,
            store,
            usage: [store_max, memory_max].map(|max| {
                Arc::new(Usage::new(Some(max), errors::INSUFFICIENT_RESOURCES).allow_one_overrun())
            }),
            batch_limits: Mutex::new(limits::batch_limits(&host.broker.config.load_full().options)),
            host,
            next_group_id,
            catalog: Arc::new(catalog),
            meta_group: OnceLock::new(),
            pending_imports: Mutex::default(),
            accounts: Mutex::default(),
            background: Mutex::default(),
            lock: Mutex::new(Some(lock)),
        }))
    }

    /// Adds the accounts, recovers the streams or joins the cluster, and starts the API.
    ///
    /// # Errors
    /// A message for the log, if the store cannot be read or a stream's folder belongs to another stream.
    pub fn start(self: &Arc<Self>) -> Result<(), String> {
        self.check_misplaced()?;
        inline_commit::start(&self.store);
        for account in self.host.broker.accounts.all() {
            if *account.name != *self.host.broker.system_account()
                && !account.is_placeholder.load(Ordering::Acquire)
            {
                let limits = self.allowances_of(&account.name);
                self.add_account(account, limits);
            }
        }
        self.check_account_reservations()?;
        if self.is_clustered() {
            self.join_cluster()?;
        } else {
            self.recover_streams()?;
        }
        let maintenance_task = spawn_critical(
            "The store maintenance task",
            maintenance::run(Arc::downgrade(self)),
        );
        self.background.lock().tasks.push(maintenance_task);
        if self.host.broker.config.load_full().trust.is_some() {
            let fetching = dynamic_accounts::fetch_loop(Arc::downgrade(self));
            self.track_task(spawn_critical("The task that fetches accounts", fetching));
        }
        for account in self.accounts() {
            self.start_api(account);
        }
        if let Some(account) = self.host.broker.accounts.get(self.host.broker.system_account()) {
            api::cluster::system::start(self, &account);
        }
        Ok(())
    }

    /// Whether JetStream runs in clustered mode.
    pub fn is_clustered(&self) -> bool {
        let cluster = self.host.broker.cluster.get();
        cluster.is_some_and(|cluster| cluster.options.port != 0) || self.host.broker.extends_hub()
    }

    /// The meta group, once its state has been read.
    pub fn meta_group(&self) -> Option<&Arc<MetaGroup>> {
        self.meta_group.get()
    }

    /// Registers `task` to be aborted when JetStream shuts down.
    fn track_task(&self, task: JoinHandle<()>) {
        self.background.lock().tasks.push(task);
    }

    /// Records the assigned config, so that new streams are validated against it.
    fn record_assignment(&self, assigned: &Assigned) {
        if let Some(account) = self.account(&assigned.account) {
            let config = Arc::new(assigned.config.clone());
            account.assigned_configs.write().insert(assigned.group, config);
        }
    }

    /// Removes the config of a deleted stream from that validation.
    fn remove_assignment(&self, assigned: &Assigned) {
        if let Some(account) = self.account(&assigned.account) {
            account.assigned_configs.write().remove(&assigned.config.name);
        }
    }

    fn add_account(self: &Arc<Self>, account: Arc<Account>, limits: Option<Allowances>) -> Arc<JsAccount> {
        let name = Arc::clone(&account.name);
        if self.is_clustered() {
            Deferrals::enable(&Dispatcher::new(&self.host.broker, &account));
        }
        let js = Arc::new(JsAccount::new(self, account, limits));
        self.accounts.lock().insert(name, Arc::clone(&js));
        js
    }

    fn start_api(&self, account: Arc<JsAccount>) {
        let (service, mailbox) = api::ApiService::new(&account);
        let _already_set = account.api_queue.set(Arc::clone(&mailbox));
        let sub = Sub::service(b"$JS.API.>", Arc::new(service));
        let core_account = Arc::clone(&account.account);
        api::subscribe_templates(&account, &mailbox);
        let task = spawn_critical("The JetStream API", api::serve(account, mailbox));
        self.register_service(core_account, sub, task);
    }

    /// Subscribes `sub` in `account`, and tracks it and its handler `task` until JetStream shuts down.
    fn register_service(&self, account: Arc<Account>, sub: Arc<Sub>, task: JoinHandle<()>) {
        account.subscribe(&sub);
        let mut background = self.background.lock();
        background.subs.push((account, sub));
        background.tasks.push(task);
    }

    fn recover_streams(self: &Arc<Self>) -> Result<(), String> {
        let assignments = self
            .catalog
            .read(|catalog| catalog.streams().cloned().collect::<Vec<_>>());
        let mut retained = vec![META_GROUP];
        // Replicas are retained, but opened only once the meta group confirms that they are still assigned here.
        retained.extend(
            self.catalog
                .read(|catalog| catalog.replicas().map(|(_, local)| local).collect::<Vec<_>>()),
        );
        if let replicas @ 1.. = self.stored_replicas().len() {
            tracing::error!(
                "The store has streams of a cluster ({replicas}), which are not served without the `cluster` block: \
                 restore the block, or migrate them with `export` and `import`"
            );
        }
        let folders = self.store.streams().map_err(|e| e.to_string())?;
        for assignment in assignments {
            // Memory streams do not survive a restart.
            if assignment.config.storage == ApiStorage::Memory {
                self.catalog.apply_unlogged(Change::Delete(assignment.group));
                continue;
            }
            retained.push(assignment.group);
            let Some(account) = self.account(&assignment.account) else {
                tracing::warn!(
                    "Account {:?} is not loaded: its stream {:?} stays on disk, and is served once the account is added",
                    assignment.account,
                    assignment.config.name
                );
                continue;
            };
            let (account_name, name) = (&assignment.account, &assignment.config.name);
            if folders.binary_search(&assignment.group).is_err() {
                // A power failure right after the stream's creation can cause this, and then the journal has every
                // message.
                tracing::warn!(
                    "Stream '{account_name} > {name}' has no folder {:08x}: only its messages in the journal are left",
                    assignment.group.0
                );
            }
            self.recover_stream(&account, &assignment)?;
        }
        self.adopt_strays(&mut retained)?;
        self.store.retain(&retained).map_err(|e| e.to_string())
    }

    /// Opens a stored stream, starts its task and adds it to its account.
    fn recover_stream(self: &Arc<Self>, account: &JsAccount, assignment: &Assignment) -> Result<(), String> {
        let (account_name, name) = (&assignment.account, &assignment.config.name);
        tracing::info!("  Starting restore for stream '{account_name} > {name}'");
        let started_at = std::time::Instant::now();
        let (stream, task) = self.open_stream(account, assignment)?;
        let messages = format_count(stream.state.lock().messages);
        let elapsed_ms = started_at.elapsed().as_millis();
        tracing::info!(
            "  Restored {messages} messages for stream '{account_name} > {name}' in {elapsed_ms}ms"
        );
        spawn_critical("A stream", task.run());
        account.add_stream(stream);
        Ok(())
    }

    /// Creates a stream in the store. `label` identifies the stream in its folder.
    fn create_stream(
        self: &Arc<Self>,
        account: &JsAccount,
        assignment: &Assignment,
        label: Bytes,
    ) -> Result<(Arc<Stream>, StreamTask), String> {
        let options = StreamOptions {
            label,
            ..stream_options(assignment.config.storage)
        };
        let (log, store) = self
            .store
            .create_stream(assignment.group, &options)
            .map_err(|e| e.to_string())?;
        let log = match assignment.config.storage {
            ApiStorage::File => Solo::durable(log),
            ApiStorage::Memory => Solo::volatile(),
        };
        let names = account.subject_names(&assignment.config.name);
        let group = StreamGroup::new(assignment.config.clone(), assignment.created, store, names);
        Ok(self.build_stream_task(account, assignment, group, log))
    }

    /// Opens a stream that exists in the store.
    fn open_stream(
        self: &Arc<Self>,
        account: &JsAccount,
        assignment: &Assignment,
    ) -> Result<(Arc<Stream>, StreamTask), String> {
        let options = stream_options(assignment.config.storage);
        let opened = self.store.open_stream(assignment.group, &options);
        let (log, store) = opened.map_err(|e| e.to_string())?;
        Ok(self.replay_stream(account, assignment, log, store))
    }

    /// Rebuilds a stream's state from its last checkpoint and the log entries after it.
    fn replay_stream(
        self: &Arc<Self>,
        account: &JsAccount,
        assignment: &Assignment,
        mut log: natterjack_store::Log,
        store: Box<dyn MsgStore>,
    ) -> (Arc<Stream>, StreamTask) {
        let now = time::now();
        let saved = log.checkpoint().cloned();
        let checkpoint = saved.as_ref().map(|(at, state)| (*at, state.as_ref()));
        let names = account.subject_names(&assignment.config.name);
        let (config, created) = (assignment.config.clone(), assignment.created);
        let mut group = StreamGroup::restore(config, created, store, names, checkpoint, now);
        for entry in log.replay() {
            group.replay(&entry, now, &mut Silent);
        }
        group.restored(now);
        if group.label().is_empty() {
            // Earlier versions wrote no label.
            group.store().set_label(strays::label(assignment));
            strays::relabel(&mut group);
        }
        self.build_stream_task(account, assignment, group, Solo::durable(log))
    }

    fn build_stream_task(
        self: &Arc<Self>,
        account: &JsAccount,
        assignment: &Assignment,
        group: StreamGroup,
        log: Solo,
    ) -> (Arc<Stream>, StreamTask) {
        let mut group = group;
        self.apply_limits(account, &mut group);
        let stream = Arc::new(Stream::new(
            group.stream().config().clone(),
            assignment,
            false,
            account.ack_v2_prefix(),
            limits::queue_limits(self.host.options()),
        ));
        let task = StreamTask::new(&stream, group, Log::Solo(log), account.outbox());
        (stream, task)
    }

    /// Applies the batch limits and the storage limits to a stream.
    fn apply_limits(&self, account: &JsAccount, group: &mut StreamGroup) {
        group.set_batch_limits(self.batch_limits.lock().clone());
        group.set_charge(account.charge(group.stream().config()));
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
    fn allocate_group_id(&self) -> GroupId {
        GroupId(self.next_group_id.fetch_add(1, Ordering::Relaxed))
    }

    /// Durably applies a change to the catalog.
    async fn update_catalog(&self, change: impl Into<LocalEntry>) -> Result<(), String> {
        self.catalog.change(change.into()).await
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

    pub fn health(&self) -> Health {
        self.store.health()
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

    /// Stops all streams and raft members, makes everything durable, and closes the store.
    pub async fn stop(&self) {
        let streams: Vec<Arc<Stream>> = self.accounts().iter().flat_map(|a| a.all_streams()).collect();
        // Stop the streams concurrently.
        let stopping: Vec<oneshot::Receiver<()>> = streams
            .iter()
            .map(|stream| stream.submit_with_result(StreamTask::stop))
            .collect();
        for stopped in stopping {
            // An error only means that the stream's task has ended already.
            drop(stopped.await);
        }
        // Stop the members first, so that raft requests that still arrive do not reach a closed store.
        let members = streams.iter().flat_map(|stream| stream.all_members());
        let stopping: Vec<_> = members.map(|member| async move { member.stop().await }).collect();
        futures_util::future::join_all(stopping).await;
        self.catalog.save();
        if let Some(meta) = self.meta_group() {
            meta.stop().await;
        }
        let store = self.store.clone();
        let _joined = tokio::task::spawn_blocking(move || store.shutdown()).await;
    }
}
