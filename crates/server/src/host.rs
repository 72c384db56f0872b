//! Implements JetStream's [`Host`] for the server, and starts and stops JetStream at start-up and on reload. Stopping
//! keeps the data on disk.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use futures_util::future::BoxFuture;
use natterjack_config::Options;
use tokio::task::spawn_blocking;

use crate::account::{Account, Accounts};
use crate::active_config::ActiveConfig;
use crate::jetstream::timings::Timings;
use crate::jetstream::{Host, JetStream};
use crate::peers::Peers;
use crate::route::Cluster;
use crate::router::dispatcher::Dispatcher;
use crate::server::Broker;
use crate::{banner, operator, system};

impl Host for Broker {
    fn name(&self) -> &str {
        &self.name
    }

    fn id(&self) -> &str {
        &self.id
    }

    fn options(&self) -> &Options {
        &self.options
    }

    fn active_config(&self) -> Arc<ActiveConfig> {
        self.config.load_full()
    }

    fn accounts(&self) -> &Accounts {
        &self.accounts
    }

    fn fetch_account(self: Arc<Self>, name: String) -> BoxFuture<'static, ()> {
        Box::pin(async move { operator::ensure_account(&self, &name).await })
    }

    fn system_account(&self) -> &str {
        self.system_account()
    }

    fn cluster(&self) -> Option<&Arc<Cluster>> {
        self.cluster.get()
    }

    fn extends_hub(&self) -> bool {
        let leafs = self.leafnodes.get();
        self.options.jetstream.enabled && leafs.is_some_and(|leafs| leafs.extension.is_configured())
    }

    fn clusters(&self) -> BTreeSet<String> {
        let gateways = self.gateways.get();
        gateways
            .map(|gateways| gateways.meta_clusters())
            .unwrap_or_default()
    }

    fn has_foreign_clusters(&self) -> bool {
        self.gateways
            .get()
            .is_some_and(|gateways| gateways.has_separate_jetstream())
    }

    fn peers(&self) -> Option<&Arc<Peers>> {
        self.peers.get()
    }

    fn dispatcher(self: Arc<Self>, account: &Arc<Account>) -> Dispatcher {
        Dispatcher::new(&self, account)
    }

    fn disable_jetstream(self: Arc<Self>) {
        tokio::spawn(async move { stop_jetstream(&self).await });
    }

    fn timings(&self) -> &Timings {
        &self.timings
    }

    fn has_system_interest(&self, subject: &[u8]) -> bool {
        system::has_interest(self, subject)
    }

    fn publish_system(self: Arc<Self>, subject: &[u8], json: &[u8]) {
        system::publish(&self, subject, json);
    }
}

/// Starts JetStream with the current configuration.
///
/// # Errors
/// A message for the log. JetStream does not serve in that case.
pub(crate) fn start_jetstream(broker: &Arc<Broker>) -> Result<(), String> {
    tracing::info!("Starting JetStream");
    let started_at = Instant::now();
    if broker.config.load().options.storage().is_none() {
        tracing::warn!("Temporary storage directory used, data could be lost on system reboot");
    }
    let host = Arc::clone(broker);
    let jetstream = JetStream::open(host)?;
    banner::log_jetstream(&jetstream);
    // Registered before it starts, so that a shutdown also finds a partly started instance.
    broker.set_jetstream(Some(Arc::clone(&jetstream)));
    jetstream.start()?;
    tracing::info!("Took {:?} to start JetStream", started_at.elapsed());
    Ok(())
}

/// Starts or stops JetStream to match the current configuration. A failed start leaves it disabled, as in nats-server.
pub(crate) async fn restart_jetstream(broker: &Arc<Broker>) {
    if broker.config.load().options.jetstream.enabled {
        tracing::info!("Restarting JetStream");
        let starting = Arc::clone(broker);
        // Recovering the streams from disk blocks for a while.
        let result = spawn_blocking(move || start_jetstream(&starting)).await;
        let Err(why) = result.unwrap_or_else(|e| Err(e.to_string())) else {
            return;
        };
        tracing::warn!("Can't start JetStream: {why}");
        // Record JetStream as disabled, so that the next reload tries again.
        let previous = broker.config.load_full();
        let mut options = previous.options.clone();
        options.jetstream.enabled = false;
        broker.config.store(Arc::new(previous.with_options(options)));
    }
    stop_jetstream(broker).await;
}

async fn stop_jetstream(broker: &Broker) {
    if let Some(jetstream) = broker.set_jetstream(None) {
        tracing::info!("Initiating JetStream Shutdown...");
        jetstream.shut_down().await;
        tracing::info!("JetStream Shutdown");
    }
}
