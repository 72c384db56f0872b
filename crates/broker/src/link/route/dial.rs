//! Opens routes: accepts other servers, and dials configured and gossiped ones until every slot of the pool is filled.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use natterjack_config::cluster::RouteUrl;
use natterjack_net::clock;
use natterjack_net::dial::{self, CONNECT_TIMEOUT};
use natterjack_net::listen::{Incoming, Listener};
use natterjack_net::spawn::spawn_isolated;
use natterjack_proto::route::RouteInfo;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::link::Route;
use super::members::Slot;
use super::task::{self, DialOutcome, Origin};
use super::{Cluster, HandshakeSettings};
use crate::broker::Broker;
use crate::conn::CloseReason;
use crate::link::dial::{Attempts, Churn, RETRY_DELAY, dial_error_text, wait_to_retry};
use crate::login::unauthenticated::{self, ListenerGroup};

/// Interval at which a configured name is resolved again for further servers, while one of them is connected.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(10);
/// Delay before a name that has no address but this server's own is resolved again.
const OWN_NAME_RETRY_DELAY: Duration = Duration::from_secs(3);

/// How this server learned of a route URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum UrlSource {
    /// From the configuration. The URL is retried forever.
    Configured,
    /// From another server's gossip.
    Gossip {
        /// Id of the gossiped server.
        id: String,
    },
}

/// Accepts route connections until shutdown.
pub async fn accept(broker: Arc<Broker>, cluster: Arc<Cluster>, mut listener: Listener) {
    loop {
        let Incoming { stream, address, .. } = listener.next().await;
        let Some(unauthenticated_slot) =
            unauthenticated::Slot::try_take(&broker, ListenerGroup::Routes, address.ip())
        else {
            continue;
        };
        let (broker, cluster) = (Arc::clone(&broker), Arc::clone(&cluster));
        let origin = Origin::Accepted {
            at_ns: clock::mono(),
            unauthenticated_slot: Some(unauthenticated_slot),
        };
        spawn_isolated(admit(broker, cluster, stream, address, origin), || {});
    }
}

/// Serves an accepted connection, which is a route or a raft channel.
async fn admit(
    broker: Arc<Broker>,
    cluster: Arc<Cluster>,
    mut stream: TcpStream,
    address: SocketAddr,
    origin: Origin,
) {
    let settings = cluster.begin_handshake();
    if cluster.tls.load().is_none() {
        let mut info = Vec::new();
        cluster
            .info(&broker, stream.local_addr().ok(), settings.pool_size)
            .encode(&mut info);
        // If the connection is closed already, the task notices that.
        let _lost = stream.write_all(&info).await;
    }
    task::serve(broker, cluster, stream, address, origin, settings).await;
}

/// Dials a gossiped server, unless it is already connected or being dialled.
pub(super) fn discover(broker: &Arc<Broker>, cluster: &Arc<Cluster>, info: &RouteInfo) {
    let Some(url) = RouteUrl::parse(&info.ip) else {
        return;
    };
    let is_known = info.server_id == broker.id || cluster.members.lock().contains(&info.server_id);
    if is_known || !cluster.dialling.lock().insert(info.server_id.clone()) {
        return;
    }
    let (broker, cluster) = (Arc::clone(broker), Arc::clone(cluster));
    let id = info.server_id.clone();
    tokio::spawn(async move {
        let source = UrlSource::Gossip { id: id.clone() };
        reconnect_loop(broker, Arc::clone(&cluster), url, source).await;
        cluster.dialling.lock().remove(&id);
    });
}

/// The servers reached through one URL. A host name may resolve to several.
#[derive(Debug, Default)]
struct Targets {
    /// Server ids by the address that was dialled.
    ids: BTreeMap<SocketAddr, String>,
    resolved_at: Option<Instant>,
}

impl Targets {
    /// Addresses of the servers that are connected.
    fn connected(&self, cluster: &Cluster) -> Vec<SocketAddr> {
        let connected = self.ids.iter().filter(|(_, id)| cluster.has_route_to(id));
        connected.map(|(address, _)| *address).collect()
    }

    /// Returns the next slot to fill, with the address if it belongs to the pool of a connected server.
    fn next(
        &self,
        cluster: &Cluster,
        url: &RouteUrl,
        source: &UrlSource,
    ) -> Option<(Slot, Option<SocketAddr>)> {
        let members = cluster.members.lock();
        let connected = || self.ids.iter().filter(|(_, id)| members.contains(id));
        let incomplete =
            connected().find_map(|(address, id)| Some((members.next_empty_slot(id)?, Some(*address))));
        if incomplete.is_some() {
            return incomplete;
        }
        let is_stale = self.resolved_at.is_none_or(|at| at.elapsed() >= RESOLVE_INTERVAL);
        let is_due = connected().next().is_none() || (dial::is_host_name(&url.host) && is_stale);
        match source {
            // A gossiped server may have been replaced by another one at the same address.
            UrlSource::Gossip { id } if connected().next().is_none() => {
                Some((members.next_empty_slot(id)?, None))
            }
            UrlSource::Gossip { .. } => None,
            UrlSource::Configured => is_due.then_some((Slot::Pool(0), None)),
        }
    }

    /// Connects to `pinned`, or else to an address of `url` that is neither this server nor a connected one. Returns
    /// `None` if there is no such address.
    async fn dial(
        &mut self,
        cluster: &Cluster,
        url: &RouteUrl,
        pinned: Option<SocketAddr>,
    ) -> std::io::Result<Option<TcpStream>> {
        let mut addresses = Vec::from_iter(pinned);
        if pinned.is_none() {
            let resolved = dial::resolve(&url.address()).await;
            self.resolved_at = Some(Instant::now());
            addresses = resolved?;
            let (connected, listener) = (self.connected(cluster), cluster.listening.get());
            addresses
                .retain(|to| !connected.contains(to) && listener.is_none_or(|at| !dial::is_own(*to, *at)));
        }
        if addresses.is_empty() {
            return Ok(None);
        }
        natterjack_net::debug!("Trying to connect to route on {}", url.address());
        let stream = dial::connect_any(addresses, CONNECT_TIMEOUT).await;
        if let Some(address) = pinned.filter(|_| stream.is_err()) {
            // The name may resolve to other addresses by now.
            self.ids.remove(&address);
        }
        stream.map(Some)
    }

    /// Records that `address` leads to the server `id`.
    fn record(&mut self, cluster: &Cluster, address: SocketAddr, id: String) {
        self.ids.retain(|_, id| cluster.has_route_to(id));
        if self.ids.insert(address, id).is_none() {
            // The name's other addresses are tried at once: otherwise its servers could form separate groups.
            self.resolved_at = None;
        }
    }

    /// Closes the routes of a URL that is no longer configured.
    fn close(&self, cluster: &Cluster) {
        let is_ours = |route: &Arc<Route>| {
            route.is_solicited && route.is_configured && self.ids.values().any(|id| *id == route.remote_id)
        };
        for route in cluster.routes().into_iter().filter(is_ours) {
            route.conn.close(CloseReason::RouteRemoved);
        }
    }
}

impl Cluster {
    /// Whether all servers behind the configured route `url` are connected and cannot hold JetStream replicas.
    pub fn has_no_jetstream(&self, url: &RouteUrl) -> bool {
        let ids = self.ids_by_url.lock().get(&url.address()).cloned();
        let members = self.members.lock();
        let has_no_raft = |id: &String| {
            let mut infos = members.remotes().map(|remote| &remote.info);
            infos.any(|info| info.server_id == *id && info.nj_raft.is_empty())
        };
        ids.is_some_and(|ids| ids.iter().all(has_no_raft))
    }
}

/// Maintains all routes to the servers at `url`. Returns if `url` is this server's own IP address, or belongs to a
/// gossiped server that is gone. A configured host name is retried forever, since its addresses may change.
pub(super) async fn reconnect_loop(
    broker: Arc<Broker>,
    cluster: Arc<Cluster>,
    url: RouteUrl,
    source: UrlSource,
) {
    let is_configured = source == UrlSource::Configured;
    let mut targets = Targets::default();
    let (mut attempts, mut churn) = (Attempts::default(), Churn::new());
    loop {
        if is_configured && !cluster.config.load().routes.contains(&url) {
            cluster.ids_by_url.lock().remove(&url.address());
            return targets.close(&cluster);
        }
        let settings = cluster.begin_handshake();
        // Registered before the check, so that a route that closes in between is not missed.
        let changed = cluster.changed.notified();
        let Some((slot, pinned)) = targets.next(&cluster, &url, &source) else {
            let _timed_out = timeout(RETRY_DELAY, changed).await;
            continue;
        };
        let mut delay = RETRY_DELAY;
        let mut retries = cluster.current().connect_retries;
        let outcome = match targets.dial(&cluster, &url, pinned).await {
            Ok(Some(stream)) => handshake(
                &broker,
                &cluster,
                stream,
                &url,
                slot.clone(),
                is_configured,
                settings,
            )
            .await
            .map(Some),
            other => other.map(|_| None),
        };
        attempts.begin();
        match outcome {
            Ok(None | Some((_, DialOutcome::SelfConnect)))
                if !is_configured || !dial::is_host_name(&url.host) =>
            {
                return;
            }
            Ok(None) => (attempts.count, delay) = (0, OWN_NAME_RETRY_DELAY),
            // This server reached itself through NAT or a load balancer. Each such attempt is logged, so back off.
            Ok(Some((_, DialOutcome::SelfConnect))) => delay = attempts.backoff(),
            Ok(Some((address, DialOutcome::Established(id) | DialOutcome::Duplicate(id)))) => {
                targets.record(&cluster, address, id);
                if is_configured {
                    let ids = targets.ids.values().cloned().collect();
                    cluster.ids_by_url.lock().insert(url.address(), ids);
                }
                attempts.on_connected();
                sleep(churn.record((address, slot), Instant::now())).await;
                continue;
            }
            Ok(Some((_, DialOutcome::Lost))) => {
                // The server is online, so retry: a reload on either side aborts handshakes.
                retries = retries.max(1);
                // The remote server may have closed this route in favour of its own, which then exists at once or not
                // at all.
                if attempts.count == 1 {
                    delay = Duration::ZERO;
                }
            }
            // Not every address of a name needs to have a server, as with `localhost` and IPv6.
            Err(_) if pinned.is_none() && !targets.connected(&cluster).is_empty() => attempts.count = 0,
            Err(error) if attempts.should_log(&broker) => log_dial_error(attempts.count, &url, &error),
            Err(_) => {}
        }
        if !is_configured && attempts.count > retries {
            return;
        }
        if cluster.current().connect_backoff {
            delay = attempts.backoff();
        }
        // A route from that server cuts the delay short.
        wait_to_retry(delay, &cluster.changed).await;
    }
}

fn log_dial_error(attempt: u32, url: &RouteUrl, error: &std::io::Error) {
    let (address, error) = (url.address(), dial_error_text(error));
    tracing::error!("Error trying to connect to route (attempt {attempt}): dial tcp {address}: {error}");
}

/// Starts a route on `stream`, and returns its remote address with the outcome of the handshake.
async fn handshake(
    broker: &Arc<Broker>,
    cluster: &Arc<Cluster>,
    stream: TcpStream,
    url: &RouteUrl,
    slot: Slot,
    is_configured: bool,
    settings: HandshakeSettings,
) -> std::io::Result<(SocketAddr, DialOutcome)> {
    let address = stream.peer_addr()?;
    let (sender, receiver) = oneshot::channel();
    let origin = Origin::Dialled {
        url: url.clone(),
        slot,
        is_configured,
        outcome_tx: Some(sender),
    };
    spawn_isolated(
        task::serve(
            Arc::clone(broker),
            Arc::clone(cluster),
            stream,
            address,
            origin,
            settings,
        ),
        || {},
    );
    Ok((address, receiver.await.unwrap_or(DialOutcome::Lost)))
}
