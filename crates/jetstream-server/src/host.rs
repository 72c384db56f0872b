//! JetStream's place in a server. The host outlives the JetStream instances that reloads start and stop, and connects
//! each to the broker and the peer transport. Stopping an instance keeps its data on disk.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use arc_swap::ArcSwapOption;
use natterjack_broker::broker::Broker;
use natterjack_broker::system;
use natterjack_config::Options;
use natterjack_peers::Peers;
use tokio::task::spawn_blocking;

use super::JetStream;
use super::timings::Timings;
use crate::backup::admission::Restores;
use crate::instance::{StartError, banner};
use crate::storage::DirectoryError;

/// Runs before a storage directory is locked and opened, and may keep JetStream from starting on it.
pub trait StoreCheck: std::fmt::Debug + Send + Sync {
    fn before_open(&self, host: &Host, folder: &Path) -> Result<(), DirectoryError>;
}

#[derive(Debug)]
pub struct Host {
    pub broker: Arc<Broker>,
    /// Histograms for JetStream metrics.
    pub timings: Timings,
    /// The storage directory that was chosen for lack of a `store_dir`. A reload must not choose another.
    pub(crate) default_folder: OnceLock<PathBuf>,
    pub(crate) restores: Restores,
    /// Whether this is an import, which may open the store of an unfinished one, and does not log its start and stop.
    pub is_import: AtomicBool,
    /// Set for a server, and not for a tool.
    pub store_check: OnceLock<Box<dyn StoreCheck>>,
    peers: OnceLock<Arc<Peers>>,
    jetstream: ArcSwapOption<JetStream>,
    /// Whether JetStream has been shut down permanently; locked during that shutdown.
    is_shut_down: tokio::sync::Mutex<bool>,
}

impl Host {
    pub fn new(broker: Arc<Broker>) -> Arc<Self> {
        Arc::new(Self {
            broker,
            timings: Timings::default(),
            default_folder: OnceLock::new(),
            restores: Restores::default(),
            is_import: AtomicBool::new(false),
            store_check: OnceLock::new(),
            peers: OnceLock::new(),
            jetstream: ArcSwapOption::empty(),
            is_shut_down: tokio::sync::Mutex::default(),
        })
    }

    /// JetStream, if it is enabled.
    pub fn jetstream(&self) -> Option<Arc<JetStream>> {
        self.jetstream.load_full()
    }

    /// The transport to the other JetStream servers, if there are any.
    pub fn peers(&self) -> Option<&Arc<Peers>> {
        self.peers.get()
    }

    pub fn name(&self) -> &str {
        &self.broker.name
    }

    /// The options at start-up.
    pub fn options(&self) -> &Options {
        &self.broker.options
    }

    /// Whether JetStream runs in clustered mode.
    pub fn is_clustered(&self) -> bool {
        let cluster = self.broker.cluster.get();
        cluster.is_some_and(|cluster| cluster.options.port != 0) || self.broker.extends_hub()
    }

    fn log_step(&self, step: impl std::fmt::Display) {
        if !self.is_import.load(Ordering::Relaxed) {
            tracing::info!("{step}");
        }
    }

    /// Names of all clusters that can share streams, including this one. Empty without gateways.
    pub(super) fn clusters(&self) -> BTreeSet<String> {
        let gateways = self.broker.gateways.get();
        gateways
            .map(|gateways| gateways.meta_clusters())
            .unwrap_or_default()
    }

    /// Whether a gateway leads to a cluster with a separate meta group, such as a nats-server cluster.
    pub(super) fn has_foreign_clusters(&self) -> bool {
        let gateways = self.broker.gateways.get();
        gateways.is_some_and(|gateways| gateways.has_separate_jetstream())
    }

    /// Whether this is a server, and not a tool that must leave the consumers as they are.
    pub(crate) fn serves_clients(&self) -> bool {
        self.broker.config.load().serves_clients
    }

    /// The name of a member of the cluster that runs a version below protocol `level`.
    pub(crate) fn server_before(&self, level: u32) -> Option<String> {
        let mut earlier = self.peers()?.all();
        earlier.retain(|peer| peer.is_before(level));
        earlier.first()?;
        let members = self.jetstream()?.meta_group()?.status().members.all();
        let blocking = earlier
            .into_iter()
            .find(|peer| peer.is_online || members.contains(&peer.id));
        blocking.map(|peer| peer.name)
    }

    /// Whether a restore of `stream` must leave out what a member of the cluster cannot apply. Logs that.
    pub(crate) fn restores_partly(&self, stream: &crate::stream::Stream) -> bool {
        let earlier = self.server_before(natterjack_cluster::LEVEL_RESTORES);
        let log = |server: &String| {
            tracing::warn!(
                "Stream '{} > {}' is restored with only the message ids and schedules that its messages show, since server {server:?} runs an earlier version",
                stream.account,
                stream.name
            );
        };
        earlier.inspect(log).is_some()
    }

    /// Starts the peer transport if the server belongs to a cluster or extends a hub. Precedes [`Self::start`].
    pub fn start_peers(&self) -> Result<(), StartError> {
        let started = natterjack_peers::start(&self.broker);
        if let Some(peers) = started.map_err(|error| StartError::Peers(error.into()))? {
            let _already_set = self.peers.set(peers);
        }
        Ok(())
    }

    /// Starts JetStream with the current configuration. Blocks while streams are recovered from disk.
    pub fn start(self: &Arc<Self>) -> Result<(), StartError> {
        self.log_step("Starting JetStream");
        let started_at = Instant::now();
        if self.broker.config.load().options.storage().is_none() {
            tracing::warn!("Temporary storage directory used, data could be lost on system reboot");
        }
        let jetstream = JetStream::open(Arc::clone(self))?;
        if !self.is_import.load(Ordering::Relaxed) {
            banner::log_jetstream(&jetstream);
        }
        // Registered before it starts, so that a shutdown also finds a partly started instance.
        self.jetstream.store(Some(Arc::clone(&jetstream)));
        self.broker.set_jetstream(Some(Arc::clone(&jetstream) as _));
        jetstream.start()?;
        self.log_step(format_args!("Took {:?} to start JetStream", started_at.elapsed()));
        Ok(())
    }

    /// Starts or stops JetStream to match the current configuration. A failed start leaves it disabled, as in
    /// nats-server.
    pub async fn restart(self: &Arc<Self>) {
        let config = &self.broker.config;
        if config.load().options.jetstream.enabled {
            tracing::info!("Restarting JetStream");
            let host = Arc::clone(self);
            let result = spawn_blocking(move || host.start()).await;
            let Err(error) = result.unwrap_or_else(|e| Err(e.into())) else {
                return;
            };
            tracing::warn!("Can't start JetStream: {error}");
            // Record JetStream as disabled, so that the next reload tries again.
            let previous = config.load_full();
            let mut options = previous.options.clone();
            options.jetstream.enabled = false;
            config.store(Arc::new(previous.with_options(options)));
        }
        self.disable().await;
    }

    /// Disables JetStream until the next start. Does not wait for the shutdown, which also ends the caller's task.
    pub(super) fn disable_in_background(self: Arc<Self>) {
        tokio::spawn(async move { self.disable().await });
    }

    /// Frees JetStream and the peer transport after [`Self::shut_down`], once all tasks have ended.
    pub fn release(&self) {
        if let Some(jetstream) = self.jetstream.swap(None) {
            jetstream.release();
        }
        if let Some(peers) = self.peers() {
            peers.shut_down();
        }
    }

    async fn disable(&self) {
        self.broker.set_jetstream(None);
        if let Some(jetstream) = self.jetstream.swap(None) {
            self.log_step("Initiating JetStream Shutdown...");
            jetstream.shut_down().await;
            self.log_step("JetStream Shutdown");
        }
    }

    /// Leaves JetStream's work to the other servers. If some stream exists only here, this server keeps running until the
    /// shutdown, and only hands over its leaderships.
    pub async fn enter_lame_duck_mode(&self) {
        if let Some(jetstream) = self.jetstream() {
            let Some(node) = jetstream.cluster_node() else {
                return;
            };
            if node
                .local_replicas
                .all()
                .iter()
                .any(|(_, replica)| replica.is_only_replica())
            {
                return node.leadership().hand_over_all().await;
            }
        }
        self.shut_down().await;
        if let Some(peers) = self.peers() {
            peers.announce_leaving();
        }
    }

    /// Stops JetStream, unless lame duck mode already has. Resumes a stop that was interrupted.
    pub async fn shut_down(&self) {
        let mut stopped = self.is_shut_down.lock().await;
        let Some(jetstream) = self.jetstream().filter(|_| !*stopped) else {
            return;
        };
        self.log_step("Initiating JetStream Shutdown...");
        crate::tier::save::before_shutdown(&jetstream).await;
        if let Some(node) = jetstream.cluster_node() {
            node.leadership().prepare_shutdown().await;
        }
        jetstream.stop().await;
        *stopped = true;
        self.log_step("JetStream Shutdown");
    }
}

/// Publishes an advisory in the system account. Calls `json` only if `subject` has interest.
pub(super) fn publish_advisory(host: &Host, subject: &str, json: impl FnOnce() -> Vec<u8>) {
    if system::has_interest(&host.broker, subject.as_bytes()) {
        system::publish(&host.broker, subject.as_bytes(), &json());
    }
}
