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

pub(crate) mod account;
mod api;
mod backlog;
mod backup;
mod configs;
pub(crate) mod domain;
mod group_logs;
mod host;
mod inbox;
mod late_accounts;
pub(crate) mod leaderless;
mod lifecycle;
mod limits;
mod maintenance;
mod meta;
pub(crate) mod misplaced;
pub(crate) mod moved;
mod own;
mod reach;
pub(crate) mod replicas;
mod restore;
mod role;
pub(crate) mod rounds;
mod services;
mod source_task;
pub(crate) mod storage;
pub(crate) mod stored_replicas;
mod strays;
pub(crate) mod stream;
mod stream_task;
pub(crate) mod timings;
mod traced;
mod upstream;
mod watch;
mod wire;

use std::collections::BTreeMap;
use std::fs::File;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use natterjack_config::Sync;
use natterjack_jetstream::meta::{Assigned, Assignment, Change, LocalEntry, META_GROUP};
use natterjack_jetstream::usage::Usage;
use natterjack_jetstream::{Allowances, BatchLimits, Silent, StreamGroup};
use natterjack_jsapi::errors;
use natterjack_jsapi::stream::Storage as ApiStorage;
use natterjack_raft::Solo;
use natterjack_store::{
    GroupId, Health, MsgStore, OsDisk, Storage, Store, StoreOptions, StreamOptions, SyncMode,
};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

pub(crate) use account::JsAccount;
pub(crate) use host::Host;
use meta::MetaLog;
pub(crate) use meta::{MetaGroup, consumer_group_name, replicas as members_of};
use storage::{encryption, folder, lock, memory_budget, reserve, resources};
use stream::Stream;
use stream_task::{Log, StreamTask};

use crate::account::Account;
use crate::clock;
use crate::router::deferred::Deferrals;
use crate::router::sub::Sub;
use crate::spawn::vital;

/// The JetStream instance of a server.
#[derive(Debug)]
pub(crate) struct JetStream {
    pub(crate) host: Arc<dyn Host>,
    /// Root directory of the store.
    pub(crate) folder: PathBuf,
    store: Store,
    /// Bytes used by all streams: file storage, then memory storage.
    usage: [Arc<Usage>; 2],
    batch_limits: Mutex<BatchLimits>,
    meta: Arc<MetaLog>,
    /// The cluster's meta group. Set once its state has been read; never on a standalone server.
    group: OnceLock<Arc<MetaGroup>>,
    /// Streams from before this server joined its cluster that the meta group has not imported yet.
    own: Mutex<Vec<Assignment>>,
    next: AtomicU32,
    accounts: Mutex<BTreeMap<Arc<str>, Arc<JsAccount>>>,
    serving: Mutex<Serving>,
    lock: Mutex<Option<File>>,
}

/// Background tasks and API subscriptions, which end when JetStream shuts down.
#[derive(Debug, Default)]
struct Serving {
    tasks: Vec<JoinHandle<()>>,
    subs: Vec<(Arc<Account>, Arc<Sub>)>,
}

fn options(storage: ApiStorage) -> StreamOptions {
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
    pub(crate) fn open(host: Arc<dyn Host>) -> Result<Arc<Self>, String> {
        let folder = folder(&host.live().options);
        let lock = lock(&folder)?;
        restore::remove_strays(&folder);
        let sync = match host.options().jetstream.sync {
            Sync::Always => SyncMode::Always,
            Sync::Interval(ns) => SyncMode::Interval(std::time::Duration::from_nanos(ns)),
        };
        let settings = StoreOptions {
            sync,
            encryption: encryption(host.options()),
            memory_bytes_max: memory_budget(&host.live().options),
            reserve_bytes: reserve(&folder),
            journal_files_max: storage::journal_files_max(&folder),
            ..StoreOptions::default()
        };
        let store = Store::open(Arc::new(OsDisk), &folder, &settings).map_err(|e| e.to_string())?;
        let meta = MetaLog::open(&store).map_err(|e| e.to_string())?;
        let (memory_max, store_max) = resources(&host.live().options, &folder);
        // The journal may hold entries of a stream that is not in the catalog, if a stop interrupted its restore.
        let next = AtomicU32::new(meta.next_group().max(store.next_group().0));
        Ok(Arc::new(Self {
            folder,
            store,
            usage: [store_max, memory_max]
                .map(|max| Arc::new(Usage::new(Some(max), errors::INSUFFICIENT_RESOURCES).crossed_once())),
            batch_limits: Mutex::new(limits::batch_limits(&host.live().options)),
            host,
            next,
            meta: Arc::new(meta),
            group: OnceLock::new(),
            own: Mutex::default(),
            accounts: Mutex::default(),
            serving: Mutex::default(),
            lock: Mutex::new(Some(lock)),
        }))
    }

    /// Adds the accounts, recovers the streams or joins the cluster, and starts the API.
    ///
    /// # Errors
    /// A message for the log, if the store cannot be read or a stream's folder belongs to another stream.
    pub(crate) fn start(self: &Arc<Self>) -> Result<(), String> {
        self.refuse_misplaced()?;
        rounds::borrow(&self.store);
        for account in self.host.accounts().all() {
            if *account.name != *self.host.system_account() && !account.is_placeholder.load(Ordering::Acquire)
            {
                let limits = self.allowances_of(&account.name);
                self.bring_up(account, limits);
            }
        }
        self.check_reserved()?;
        if self.is_clustered() {
            self.join()?;
        } else {
            self.restore()?;
        }
        let upkeep = vital("The store maintenance task", maintenance::keep(Arc::downgrade(self)));
        self.serving.lock().tasks.push(upkeep);
        if self.host.live().trust.is_some() {
            let fetching = late_accounts::fetch_needed(Arc::downgrade(self));
            self.keep_task(vital("The task that fetches accounts", fetching));
        }
        for account in self.accounts() {
            self.open_api(account);
        }
        if let Some(account) = self.host.accounts().get(self.host.system_account()) {
            api::system::open(self, &account);
        }
        Ok(())
    }

    /// Whether JetStream runs in clustered mode.
    pub(crate) fn is_clustered(&self) -> bool {
        let cluster = self.host.cluster();
        cluster.is_some_and(|cluster| cluster.options.port != 0) || self.host.extends_hub()
    }

    /// The meta group, once its state has been read.
    pub(crate) fn group(&self) -> Option<&Arc<MetaGroup>> {
        self.group.get()
    }

    /// Registers `task` to be aborted when JetStream shuts down.
    fn keep_task(&self, task: JoinHandle<()>) {
        self.serving.lock().tasks.push(task);
    }

    /// Records the assigned config, so that new streams are validated against it.
    fn note(&self, assigned: &Assigned) {
        if let Some(account) = self.account(&assigned.account) {
            let config = Arc::new(assigned.config.clone());
            account.assigned.write().put(assigned.group, config);
        }
    }

    /// Removes the config of a deleted stream from that validation.
    fn strike(&self, assigned: &Assigned) {
        if let Some(account) = self.account(&assigned.account) {
            account.assigned.write().remove(&assigned.config.name);
        }
    }

    fn bring_up(self: &Arc<Self>, account: Arc<Account>, limits: Option<Allowances>) -> Arc<JsAccount> {
        let name = Arc::clone(&account.name);
        if self.is_clustered() {
            Deferrals::enable(&Arc::clone(&self.host).lane(&account));
        }
        let js = Arc::new(JsAccount::new(self, account, limits));
        self.accounts.lock().insert(name, Arc::clone(&js));
        js
    }

    fn open_api(&self, account: Arc<JsAccount>) {
        let (service, mailbox) = api::Api::new(&account);
        let _first = account.requests.set(Arc::clone(&mailbox));
        let sub = Sub::service(b"$JS.API.>", Arc::new(service));
        let heard = Arc::clone(&account.account);
        api::listen_templates(&account, &mailbox);
        let task = vital("The JetStream API", api::serve(account, mailbox));
        self.serve(heard, sub, task);
    }

    /// Subscribes `sub` in `account`, and tracks it and its handler `task` until JetStream shuts down.
    fn serve(&self, account: Arc<Account>, sub: Arc<Sub>, task: JoinHandle<()>) {
        account.subscribe(&sub);
        let mut serving = self.serving.lock();
        serving.subs.push((account, sub));
        serving.tasks.push(task);
    }

    fn restore(self: &Arc<Self>) -> Result<(), String> {
        let known = self.meta.read(|meta| meta.streams().cloned().collect::<Vec<_>>());
        let mut kept = vec![META_GROUP];
        // Replicas are retained, but opened only once the meta group confirms that they are still assigned here.
        kept.extend(
            self.meta
                .read(|meta| meta.replicas().map(|(_, local)| local).collect::<Vec<_>>()),
        );
        if let replicas @ 1.. = self.stored_replicas().len() {
            tracing::error!(
                "The store has streams of a cluster ({replicas}), which are not served without the `cluster` block: \
                 restore the block, or migrate them with `export` and `import`"
            );
        }
        let folders = self.store.streams().map_err(|e| e.to_string())?;
        for assignment in known {
            // Memory streams do not survive a restart.
            if assignment.config.storage == ApiStorage::Memory {
                self.meta.forget(Change::Delete(assignment.group));
                continue;
            }
            kept.push(assignment.group);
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
            self.restore_stream(&account, &assignment)?;
        }
        self.take_in_strays(&mut kept)?;
        self.store.retain(&kept).map_err(|e| e.to_string())
    }

    /// Opens a stored stream, starts its task and adds it to its account.
    fn restore_stream(self: &Arc<Self>, account: &JsAccount, assignment: &Assignment) -> Result<(), String> {
        let (account_name, name) = (&assignment.account, &assignment.config.name);
        tracing::info!("  Starting restore for stream '{account_name} > {name}'");
        let since = std::time::Instant::now();
        let (stream, task) = self.reopen(account, assignment)?;
        let messages = crate::banner::count(stream.state.lock().messages);
        let took = since.elapsed().as_millis();
        tracing::info!("  Restored {messages} messages for stream '{account_name} > {name}' in {took}ms");
        vital("A stream", task.run());
        account.add(stream);
        Ok(())
    }

    /// Creates a stream in the store. `label` identifies the stream in its folder.
    fn make(
        self: &Arc<Self>,
        account: &JsAccount,
        assignment: &Assignment,
        label: Bytes,
    ) -> Result<(Arc<Stream>, StreamTask), String> {
        let options = StreamOptions {
            label,
            ..options(assignment.config.storage)
        };
        let (log, store) = self
            .store
            .create_stream(assignment.group, &options)
            .map_err(|e| e.to_string())?;
        let log = match assignment.config.storage {
            ApiStorage::File => Solo::durable(log),
            ApiStorage::Memory => Solo::volatile(),
        };
        let names = account.names(&assignment.config.name);
        let group = StreamGroup::new(assignment.config.clone(), assignment.created, store, names);
        Ok(self.own(account, assignment, group, log))
    }

    /// Opens a stream that exists in the store.
    fn reopen(
        self: &Arc<Self>,
        account: &JsAccount,
        assignment: &Assignment,
    ) -> Result<(Arc<Stream>, StreamTask), String> {
        let options = options(assignment.config.storage);
        let opened = self.store.open_stream(assignment.group, &options);
        let (log, store) = opened.map_err(|e| e.to_string())?;
        Ok(self.resume(account, assignment, log, store))
    }

    /// Rebuilds a stream's state from its last checkpoint and the log entries after it.
    fn resume(
        self: &Arc<Self>,
        account: &JsAccount,
        assignment: &Assignment,
        mut log: natterjack_store::Log,
        store: Box<dyn MsgStore>,
    ) -> (Arc<Stream>, StreamTask) {
        let now = clock::now();
        let kept = log.checkpoint().cloned();
        let checkpoint = kept.as_ref().map(|(at, state)| (*at, state.as_ref()));
        let names = account.names(&assignment.config.name);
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
        self.own(account, assignment, group, Solo::durable(log))
    }

    fn own(
        self: &Arc<Self>,
        account: &JsAccount,
        assignment: &Assignment,
        group: StreamGroup,
        log: Solo,
    ) -> (Arc<Stream>, StreamTask) {
        let mut group = group;
        self.outfit(account, &mut group);
        let stream = Arc::new(Stream::new(
            group.stream().config().clone(),
            assignment,
            false,
            account.long_form(),
            limits::room(self.host.options()),
        ));
        let task = StreamTask::new(&stream, group, Log::Solo(log), account.wire());
        (stream, task)
    }

    /// Applies the batch limits and the storage limits to a stream.
    fn outfit(&self, account: &JsAccount, group: &mut StreamGroup) {
        group.set_batch_limits(self.batch_limits.lock().clone());
        group.set_charge(account.charge(group.stream().config()));
    }

    /// Limit of file storage for streams, bytes.
    pub(crate) fn store_max(&self) -> u64 {
        self.usage[0].max()
    }

    /// Limit of memory storage for streams, bytes.
    pub(crate) fn memory_max(&self) -> u64 {
        self.usage[1].max()
    }

    /// Allocates the store id of a new stream or log.
    fn next_group(&self) -> GroupId {
        GroupId(self.next.fetch_add(1, Ordering::Relaxed))
    }

    /// Durably applies a change to the catalog.
    async fn change(&self, change: impl Into<LocalEntry>) -> Result<(), String> {
        self.meta.change(change.into()).await
    }

    pub(crate) fn account(&self, name: &str) -> Option<Arc<JsAccount>> {
        self.accounts.lock().get(name).cloned()
    }

    pub(crate) fn accounts(&self) -> Vec<Arc<JsAccount>> {
        self.accounts.lock().values().cloned().collect()
    }

    /// Waits until the published state of every stream includes all acknowledged messages.
    pub(crate) async fn shown(&self) {
        for account in self.accounts() {
            account.shown().await;
        }
    }

    pub(crate) fn health(&self) -> Health {
        self.store.health()
    }

    pub(crate) fn journal_stats(&self) -> natterjack_store::JournalStats {
        self.store.journal_stats()
    }

    /// Statistics of the store's background work.
    pub(crate) fn store_stats(&self) -> natterjack_store::StoreStats {
        self.store.stats()
    }

    /// How much of the memory budget the file streams use.
    pub(crate) fn memory_use(&self) -> natterjack_store::MemoryUse {
        self.store.memory_use()
    }

    /// Stops all streams and raft members, makes everything durable, and closes the store.
    pub(crate) async fn stop(&self) {
        let streams: Vec<Arc<Stream>> = self.accounts().iter().flat_map(|a| a.held()).collect();
        // Stop the streams concurrently.
        let stopping: Vec<oneshot::Receiver<()>> = streams
            .iter()
            .map(|stream| stream.begin(StreamTask::stop))
            .collect();
        for stopped in stopping {
            // An error only means that the stream's task has ended already.
            drop(stopped.await);
        }
        // Stop the members first, so that raft requests that still arrive do not reach a closed store.
        let members = streams.iter().flat_map(|stream| stream.all_members());
        let stopping: Vec<_> = members.map(|member| async move { member.stop().await }).collect();
        futures_util::future::join_all(stopping).await;
        self.meta.save();
        if let Some(group) = self.group() {
            group.stop().await;
        }
        let store = self.store.clone();
        let _joined = tokio::task::spawn_blocking(move || store.shutdown()).await;
    }
}
