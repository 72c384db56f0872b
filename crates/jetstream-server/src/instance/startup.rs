//! Opens the store, and starts the accounts, their streams and their API.

use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};

use natterjack_broker::account::Account;
use natterjack_broker::router::deferred::Deferrals;
use natterjack_broker::router::dispatcher::Dispatcher;
use natterjack_broker::router::sub::Sub;
use natterjack_cluster::registry::CLUSTER_GROUP;
use natterjack_config::Sync;
use natterjack_jetstream::Allowances;
use natterjack_jetstream::meta::{Change, META_GROUP};
use natterjack_jetstream::usage::Usage;
use natterjack_jsapi::errors;
use natterjack_jsapi::stream::Storage as ApiStorage;
use natterjack_net::spawn::spawn_critical;
use natterjack_store::{OsDisk, Store, StoreOptions, SyncMode};
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use super::JetStream;
use super::error::StartError;
use crate::account::{JsAccount, dynamic_accounts, limits};
use crate::api;
use crate::backup::restore;
use crate::host::Host;
use crate::migration::unfinished;
use crate::storage::catalog::CatalogLog;
use crate::storage::{
    self, DirectoryError, StorageError, default_folder, encryption, inline_commit, lock_and_open,
    maintenance, memory_budget, reserve_bytes, resource_limits,
};
use crate::tier;

impl JetStream {
    /// Locks the storage directory, and opens the store and the catalog.
    ///
    /// # Errors
    /// The directory cannot be used.
    pub fn open(host: Arc<Host>) -> Result<Arc<Self>, StartError> {
        let sync = match host.options().jetstream.sync {
            Sync::Always => SyncMode::Always,
            Sync::Interval(ns) => SyncMode::Interval(std::time::Duration::from_nanos(ns)),
        };
        let settings = |folder: &Path| StoreOptions {
            sync,
            encryption: encryption(host.options()),
            memory_bytes_max: memory_budget(&host.broker.config.load_full().options),
            reserve_bytes: reserve_bytes(folder),
            journal_files_max: storage::journal_files_max(folder),
            ..StoreOptions::default()
        };
        let open = |folder: &Path| -> Result<_, DirectoryError> {
            if let Some(check) = host.store_check.get() {
                check.before_open(&host, folder)?;
            }
            let (lock, store) = lock_and_open(folder, || {
                if unfinished::is_marked(folder) && !host.is_import.load(Ordering::Relaxed) {
                    return Err(DirectoryError::UnfinishedImport(folder.to_owned()));
                }
                restore::remove_staging_files(folder);
                Ok(Store::open(Arc::new(OsDisk), folder, &settings(folder)))
            })?;
            Ok((lock, store?))
        };
        let options = &host.broker.config.load_full().options;
        let named = options.storage().map(|base| Path::new(base).join("jetstream"));
        let (folder, lock, store) = match named.or_else(|| host.default_folder.get().cloned()) {
            Some(folder) => open(&folder).map(|(lock, store)| (folder, lock, store))?,
            None => {
                let opened = default_folder::open(&std::env::temp_dir(), options, open)?;
                host.default_folder.get_or_init(|| opened.0.clone());
                opened
            }
        };
        let store = store?;
        let catalog = CatalogLog::open(&store)?;
        let (memory_max, store_max) = resource_limits(&host.broker.config.load_full().options, &folder);
        // The journal may hold entries of a stream that is not in the catalog, if a stop interrupted its restore.
        let next_group_id = AtomicU32::new(catalog.next_group().max(store.next_group().0));
        let tiers = natterjack_bucket::Tiers::new(folder.join("tier-cache"));
        tiers.configure(&host.broker.config.load().tiers);
        Ok(Arc::new(Self {
            tiers,
            tier_turns: tier::Turns::default(),
            tier_probes: tier::admission::Probes::default(),
            tier_requests: tier::listing::Requests::default(),
            tier_usage: tier::peers::UsageCache::default(),
            needs_room: false.into(),
            deletions: tier::deletion::Deletions::open(&folder),
            folder,
            store,
            usage: [store_max, memory_max].map(|max| {
                Arc::new(Usage::new(Some(max), errors::INSUFFICIENT_RESOURCES).allow_one_overrun())
            }),
            batch_limits: Mutex::new(limits::batch_limits(&host.broker.config.load_full().options)),
            host,
            next_group_id,
            catalog: Arc::new(catalog),
            cluster_node: OnceLock::new(),
            pending_imports: Mutex::default(),
            reported_names: Mutex::default(),
            accounts: Mutex::default(),
            background: Mutex::default(),
            lock: Mutex::new(Some(lock)),
        }))
    }

    /// Adds the accounts, recovers the streams or joins the cluster, and starts the API.
    ///
    /// # Errors
    /// The store cannot be read or a stream's folder belongs to another stream.
    pub fn start(self: &Arc<Self>) -> Result<(), StartError> {
        self.check_misplaced()?;
        tier::coverage::warn_of_account_names(self);
        inline_commit::start(&self.store);
        self.apply_verify_rate();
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
        tier::deletion::start(self);
        let opener = tier::restore::run_opener(Arc::downgrade(self));
        self.track_task(spawn_critical("The task that opens restored streams", opener));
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

    pub(crate) fn add_account(
        self: &Arc<Self>,
        account: Arc<Account>,
        limits: Option<Allowances>,
    ) -> Arc<JsAccount> {
        let name = Arc::clone(&account.name);
        if self.is_clustered() {
            Deferrals::enable(&Dispatcher::new(&self.host.broker, &account));
        }
        let js = Arc::new(JsAccount::new(self, account, limits));
        self.accounts.lock().insert(name, Arc::clone(&js));
        js
    }

    pub(crate) fn start_api(&self, account: Arc<JsAccount>) {
        let (service, mailbox) = api::ApiService::new(&account);
        let _already_set = account.api_queue.set(Arc::clone(&mailbox));
        let sub = Sub::service(b"$JS.API.>", Arc::new(service));
        let core_account = Arc::clone(&account.account);
        api::subscribe_templates(&account, &mailbox);
        let task = spawn_critical("The JetStream API", api::serve(account, mailbox));
        self.register_service(core_account, sub, task);
    }

    /// Subscribes `sub` in `account`, and tracks it and its handler `task` until JetStream shuts down.
    pub(crate) fn register_service(&self, account: Arc<Account>, sub: Arc<Sub>, task: JoinHandle<()>) {
        account.subscribe(&sub);
        let mut background = self.background.lock();
        background.subs.push((account, sub));
        background.tasks.push(task);
    }

    fn recover_streams(self: &Arc<Self>) -> Result<(), StorageError> {
        let assignments = self
            .catalog
            .read(|catalog| catalog.streams().cloned().collect::<Vec<_>>());
        let mut retained = vec![META_GROUP];
        // A cluster member continues with its meta log after an import.
        retained.extend(
            self.host
                .is_import
                .load(Ordering::Relaxed)
                .then_some(CLUSTER_GROUP),
        );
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
        let folders = self.store.streams()?;
        for assignment in assignments {
            // Memory streams do not survive a restart.
            if assignment.config.storage == ApiStorage::Memory {
                self.catalog.apply_unlogged(Change::Delete(assignment.group));
                continue;
            }
            retained.push(assignment.group);
            let lacks_files = folders.binary_search(&assignment.group).is_err()
                || self.store.has_empty_folder(assignment.group);
            if lacks_files && self.catalog.was_saved(assignment.group) {
                self.store.suspect_lost_end(assignment.group);
            }
            let Some(account) = self.account(&assignment.account) else {
                tracing::warn!(
                    "The account of stream '{} > {}' is not loaded: the stream stays on disk, and is served once the account is added",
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
            } else if self.store.has_empty_folder(assignment.group) {
                tracing::warn!(
                    "Stream '{account_name} > {name}' has no files in its folder {:08x}: only its messages in the journal are left",
                    assignment.group.0
                );
            }
            self.recover_stream(&account, &assignment).map_err(|error| {
                std::io::Error::other(format!("stream '{account_name} > {name}': {error}"))
            })?;
        }
        self.adopt_strays(&mut retained)?;
        Ok(self.store.retain(&retained)?)
    }
}
