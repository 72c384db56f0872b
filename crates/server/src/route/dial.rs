//! Opens routes: accepts other servers, and dials configured and gossiped ones until every slot of the pool is filled.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use natterjack_config::cluster::RouteUrl;
use natterjack_proto::route::RouteInfo;
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use super::link::Route;
use super::members::Slot;
use super::task::{self, Origin, Reached};
use super::{Begun, Cluster};
use crate::clock;
use crate::conn::CloseReason;
use crate::dial::{self, CONNECT_TIMEOUT};
use crate::listen::{Incoming, Listener};
use crate::peers::legacy::{self, Arrival};
use crate::server::Server;
use crate::server_link::worded;
use crate::spawn::contained;
use crate::unauthenticated::{self, Ports};

/// Interval at which a configured name is resolved again for further servers, while one of them is connected.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(10);
/// Delay before a name that has no address but this server's own is resolved again.
const OWN_NAME_PAUSE: Duration = Duration::from_secs(3);
/// Delay between attempts, plus a random part of [`JITTER_MS`], so that two servers do not repeatedly connect to each
/// other at the same moment.
const PAUSE: Duration = Duration::from_secs(1);
const JITTER_MS: u64 = 100;
/// Longest delay with `connect_backoff`.
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// How this server learned of a route URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Why {
    /// From the configuration. The URL is retried forever.
    Configured,
    /// From another server's gossip.
    Gossip {
        /// Id of the gossiped server.
        id: String,
    },
}

/// Accepts route connections until shutdown.
pub(crate) async fn accept(server: Arc<Server>, cluster: Arc<Cluster>, mut listener: Listener) {
    loop {
        let Incoming { stream, address, .. } = listener.next().await;
        let Some(counted) = unauthenticated::Slot::try_take(&server, Ports::Routes, address.ip()) else {
            continue;
        };
        let (server, cluster) = (Arc::clone(&server), Arc::clone(&cluster));
        let arrival = Arrival {
            stream,
            address,
            counted,
        };
        contained(admit(server, cluster, arrival), || {});
    }
}

/// Serves an accepted connection, which is a route or a raft channel.
async fn admit(server: Arc<Server>, cluster: Arc<Cluster>, arrival: Arrival) {
    let begun = cluster.begin_handshake();
    let mut info = Vec::new();
    if cluster.tls.load().is_none() {
        cluster
            .info(&server, arrival.stream.local_addr().ok(), begun.pool_size)
            .encode(&mut info);
    }
    let at_ns = clock::mono();
    let limit = Duration::from_nanos(cluster.current().auth_timeout_ns);
    if let Some(arrival) = legacy::divert(&server, arrival, &info, limit).await {
        let counted = Some(arrival.counted);
        let origin = Origin::Accepted { at_ns, counted };
        task::serve(server, cluster, arrival.stream, arrival.address, origin, begun).await;
    }
}

/// Dials a gossiped server, unless it is already connected or being dialled.
pub(super) fn discover(server: &Arc<Server>, cluster: &Arc<Cluster>, info: &RouteInfo) {
    let Some(url) = RouteUrl::parse(&info.ip) else {
        return;
    };
    let is_known = info.server_id == server.id || cluster.members.lock().contains(&info.server_id);
    if is_known || !cluster.pursued.lock().insert(info.server_id.clone()) {
        return;
    }
    let (server, cluster) = (Arc::clone(server), Arc::clone(cluster));
    let id = info.server_id.clone();
    tokio::spawn(async move {
        let why = Why::Gossip { id: id.clone() };
        keep(server, Arc::clone(&cluster), url, why).await;
        cluster.pursued.lock().remove(&id);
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
    fn next(&self, cluster: &Cluster, url: &RouteUrl, why: &Why) -> Option<(Slot, Option<SocketAddr>)> {
        let members = cluster.members.lock();
        let connected = || self.ids.iter().filter(|(_, id)| members.contains(id));
        let incomplete = connected().find_map(|(address, id)| Some((members.missing(id)?, Some(*address))));
        if incomplete.is_some() {
            return incomplete;
        }
        let is_stale = self.resolved_at.is_none_or(|at| at.elapsed() >= RESOLVE_INTERVAL);
        let is_due = connected().next().is_none() || (dial::is_name(&url.host) && is_stale);
        match why {
            // A gossiped server may have been replaced by another one at the same address.
            Why::Gossip { id } if connected().next().is_none() => Some((members.missing(id)?, None)),
            Why::Gossip { .. } => None,
            Why::Configured => is_due.then_some((Slot::Pool(0), None)),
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
        tracing::debug!("Trying to connect to route on {}", url.address());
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
    pub(crate) fn lacks_jetstream(&self, url: &RouteUrl) -> bool {
        let ids = self.reached.lock().get(&url.address()).cloned();
        let members = self.members.lock();
        let lacks = |id: &String| {
            let mut infos = members.remotes().map(|remote| &remote.info);
            infos.any(|info| info.server_id == *id && info.nj_raft.is_empty())
        };
        ids.is_some_and(|ids| ids.iter().all(lacks))
    }
}

/// Maintains all routes to the servers at `url`. Returns if `url` is this server's own IP address, or belongs to a
/// gossiped server that is gone. A configured host name is retried forever, since its addresses may change.
pub(super) async fn keep(server: Arc<Server>, cluster: Arc<Cluster>, url: RouteUrl, why: Why) {
    let is_configured = why == Why::Configured;
    let mut targets = Targets::default();
    let (mut failed, mut is_reconnect) = (0_u32, false);
    loop {
        if is_configured && !cluster.live.load().routes.contains(&url) {
            cluster.reached.lock().remove(&url.address());
            return targets.close(&cluster);
        }
        let begun = cluster.begin_handshake();
        let Some((slot, pinned)) = targets.next(&cluster, &url, &why) else {
            let _either = timeout(PAUSE, cluster.changed.notified()).await;
            continue;
        };
        let mut pause = PAUSE;
        let mut retries = cluster.current().connect_retries;
        let reached = match targets.dial(&cluster, &url, pinned).await {
            Ok(Some(stream)) => handshake(&server, &cluster, stream, &url, slot, is_configured, begun)
                .await
                .map(Some),
            other => other.map(|_| None),
        };
        failed = failed.saturating_add(1);
        match reached {
            Ok(None | Some((_, Reached::Oneself))) if !is_configured || !dial::is_name(&url.host) => return,
            Ok(None) => (failed, pause) = (0, OWN_NAME_PAUSE),
            // This server reached itself through NAT or a load balancer. Each such attempt is logged, so back off.
            Ok(Some((_, Reached::Oneself))) => pause = backoff(failed),
            Ok(Some((address, Reached::Ready(id) | Reached::Known(id)))) => {
                targets.record(&cluster, address, id);
                if is_configured {
                    let ids = targets.ids.values().cloned().collect();
                    cluster.reached.lock().insert(url.address(), ids);
                }
                (failed, is_reconnect) = (0, true);
                continue;
            }
            Ok(Some((_, Reached::Lost))) => {
                // The server is online, so retry: a reload on either side aborts handshakes.
                retries = retries.max(1);
                // The remote server may have closed this route in favour of its own, which then exists at once or not
                // at all.
                if failed == 1 {
                    pause = Duration::ZERO;
                }
            }
            // Not every address of a name needs to have a server, as with `localhost` and IPv6.
            Err(_) if pinned.is_none() && !targets.connected(&cluster).is_empty() => failed = 0,
            Err(error)
                if server
                    .live
                    .load()
                    .presentation
                    .reports_failure(failed, is_reconnect) =>
            {
                let (address, error) = (url.address(), worded(&error));
                tracing::error!(
                    "Error trying to connect to route (attempt {failed}): dial tcp {address}: {error}"
                );
            }
            Err(_) => {}
        }
        if !is_configured && failed > retries {
            return;
        }
        if cluster.current().connect_backoff {
            pause = backoff(failed);
        }
        pause += Duration::from_millis(rand::random::<u64>() % JITTER_MS);
        // A route from that server cuts the delay short.
        let _either = timeout(pause, cluster.changed.notified()).await;
    }
}

/// Delay after `failed` attempts, which doubles each time.
fn backoff(failed: u32) -> Duration {
    PAUSE
        .saturating_mul(1 << failed.saturating_sub(1).min(5))
        .min(PAUSE_MAX)
}

/// Starts a route on `stream`, and returns its remote address with the outcome of the handshake.
async fn handshake(
    server: &Arc<Server>,
    cluster: &Arc<Cluster>,
    stream: TcpStream,
    url: &RouteUrl,
    slot: Slot,
    is_configured: bool,
    begun: Begun,
) -> std::io::Result<(SocketAddr, Reached)> {
    let address = stream.peer_addr()?;
    let (sender, receiver) = oneshot::channel();
    let origin = Origin::Dialled {
        url: url.clone(),
        slot,
        is_configured,
        reached: Some(sender),
    };
    contained(
        task::serve(
            Arc::clone(server),
            Arc::clone(cluster),
            stream,
            address,
            origin,
            begun,
        ),
        || {},
    );
    Ok((address, receiver.await.unwrap_or(Reached::Lost)))
}
