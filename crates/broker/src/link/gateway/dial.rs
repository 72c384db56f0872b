//! Keeps this server connected to another cluster, through any of its servers.

use std::sync::Arc;
use std::time::Duration;

use natterjack_config::cluster::RouteUrl;
use natterjack_net::dial::{self, CONNECT_TIMEOUT};
use rand::seq::SliceRandom as _;
use tokio::net::TcpStream;
use tokio::sync::watch;

use super::{Gateways, outbound};
use crate::broker::Broker;
use crate::link::dial::{Attempts, RETRY_DELAY, dial_error_text};

/// Maintains the outbound connection to `cluster` until shutdown. Gives up on a gossiped cluster after
/// `connect_retries`, unless that cluster has an inbound connection. A change of `reachable` during or after an
/// attempt cuts the delay before the next one short.
pub(super) async fn reconnect_loop(
    broker: Arc<Broker>,
    gateways: Arc<Gateways>,
    cluster: String,
    mut reachable: watch::Receiver<()>,
) {
    let mut attempts = Attempts::default();
    loop {
        reachable.mark_unchanged();
        let is_configured = gateways.is_configured(&cluster);
        let mut urls = gateways.servers(&cluster);
        // Spread this cluster's connections over the servers of the other cluster.
        urls.shuffle(&mut rand::rng());
        attempts.begin();
        let should_log = attempts.should_log(&broker);
        let mut was_connected = false;
        for url in urls {
            let attempt = Attempt {
                cluster: &cluster,
                url: &url,
                number: attempts.count,
                is_configured,
            };
            if let Some(stream) = attempt.connect(&gateways, should_log).await {
                was_connected = outbound::serve(&broker, &gateways, stream, &cluster, &url).await;
                break;
            }
        }
        if was_connected {
            attempts.on_connected();
        }
        let has_inbound = || {
            gateways
                .inbound()
                .iter()
                .any(|inbound| inbound.cluster == cluster)
        };
        if !is_configured
            && attempts.count > gateways.options.connect_retries
            && !has_inbound()
            && gateways.known.lock().end_dialling(&cluster, &reachable)
        {
            return;
        }
        let delay = if was_connected {
            Duration::ZERO
        } else if gateways.options.connect_backoff {
            attempts.backoff()
        } else {
            RETRY_DELAY
        };
        attempts.wait_unless_reachable(delay, &mut reachable).await;
    }
}

/// Connects to any address of `host_port` but this server's own.
async fn connect(gateways: &Gateways, host_port: &str) -> std::io::Result<TcpStream> {
    let mut addresses = dial::resolve(host_port).await?;
    if let Some(listener) = gateways.listening.get() {
        addresses.retain(|address| !dial::is_own(*address, *listener));
    }
    if addresses.is_empty() {
        return Err(std::io::Error::other("the address is this server's own"));
    }
    dial::connect_any(addresses, CONNECT_TIMEOUT).await
}

/// One attempt to reach a server of another cluster.
struct Attempt<'a> {
    cluster: &'a str,
    url: &'a RouteUrl,
    number: u32,
    is_configured: bool,
}

impl Attempt<'_> {
    async fn connect(&self, gateways: &Gateways, should_log: bool) -> Option<TcpStream> {
        let (cluster, address, number) = (self.cluster, self.url.address(), self.number);
        let kind = if self.is_configured {
            "explicit"
        } else {
            "implicit"
        };
        let target = format!("to {kind} gateway {cluster:?} ({address}) at {address} (attempt {number})");
        if should_log {
            tracing::info!("Connecting {target}");
        } else {
            natterjack_net::debug!("Connecting {target}");
        }
        let reason = match connect(gateways, &address).await {
            Ok(stream) => return Some(stream),
            Err(error) => dial_error_text(&error),
        };
        if should_log {
            tracing::error!("Error connecting {target}: dial tcp {address}: {reason}");
        }
        None
    }
}
