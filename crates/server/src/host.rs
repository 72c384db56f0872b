//! Implements JetStream's [`Host`] for the server, and starts and stops JetStream at start-up and on reload. Stopping
//! keeps the data on disk.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use futures_util::future::BoxFuture;
use natterjack_config::Options;
use tokio::task::spawn_blocking;

use crate::account::{Account, Accounts};
use crate::jetstream::timings::Timings;
use crate::jetstream::{Host, JetStream};
use crate::live::Live;
use crate::peers::Peers;
use crate::route::Cluster;
use crate::router::lane::Lane;
use crate::server::Server;
use crate::{banner, operator, system};

impl Host for Server {
    fn name(&self) -> &str {
        &self.name
    }

    fn id(&self) -> &str {
        &self.id
    }

    fn options(&self) -> &Options {
        &self.options
    }

    fn live(&self) -> Arc<Live> {
        self.live.load_full()
    }

    fn accounts(&self) -> &Accounts {
        &self.accounts
    }

    fn fetch_account(self: Arc<Self>, name: String) -> BoxFuture<'static, ()> {
        Box::pin(async move { operator::ensure(&self, &name).await })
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
        gateways.map(|gateways| gateways.clusters()).unwrap_or_default()
    }

    fn has_other_lists(&self) -> bool {
        self.gateways
            .get()
            .is_some_and(|gateways| gateways.leads_to_other_lists())
    }

    fn peers(&self) -> Option<&Arc<Peers>> {
        self.peers.get()
    }

    fn lane(self: Arc<Self>, account: &Arc<Account>) -> Lane {
        Lane::new(&self, account)
    }

    fn disable_jetstream(self: Arc<Self>) {
        tokio::spawn(async move { stop_jetstream(&self).await });
    }

    fn timings(&self) -> &Timings {
        &self.timings
    }

    fn is_heard(&self, subject: &[u8]) -> bool {
        system::is_heard(self, subject)
    }

    fn publish(self: Arc<Self>, subject: &[u8], json: &[u8]) {
        system::publish(&self, subject, json);
    }
}

/// Starts JetStream with the current configuration.
///
/// # Errors
/// A message for the log. JetStream does not serve in that case.
pub(crate) fn start_jetstream(server: &Arc<Server>) -> Result<(), String> {
    tracing::info!("Starting JetStream");
    let since = Instant::now();
    if server.live.load().options.storage().is_none() {
        tracing::warn!("Temporary storage directory used, data could be lost on system reboot");
    }
    let host = Arc::clone(server);
    let jetstream = JetStream::open(host)?;
    banner::jetstream(&jetstream);
    // Registered before it starts, so that a shutdown also finds a partly started instance.
    server.set_jetstream(Some(Arc::clone(&jetstream)));
    jetstream.start()?;
    tracing::info!("Took {:?} to start JetStream", since.elapsed());
    Ok(())
}

/// Starts or stops JetStream to match the current configuration. A failed start leaves it disabled, as in nats-server.
pub(crate) async fn restart_jetstream(server: &Arc<Server>) {
    if server.live.load().options.jetstream.enabled {
        tracing::info!("Restarting JetStream");
        let started = Arc::clone(server);
        // Recovering the streams from disk blocks for a while.
        let done = spawn_blocking(move || start_jetstream(&started)).await;
        let Err(why) = done.unwrap_or_else(|e| Err(e.to_string())) else {
            return;
        };
        tracing::warn!("Can't start JetStream: {why}");
        // Record JetStream as disabled, so that the next reload tries again.
        let before = server.live.load_full();
        let mut options = before.options.clone();
        options.jetstream.enabled = false;
        server.live.store(Arc::new(before.with_options(options)));
    }
    stop_jetstream(server).await;
}

async fn stop_jetstream(server: &Server) {
    if let Some(jetstream) = server.set_jetstream(None) {
        tracing::info!("Initiating JetStream Shutdown...");
        jetstream.retire().await;
        tracing::info!("JetStream Shutdown");
    }
}
