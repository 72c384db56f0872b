//! Opens routes: accepts other servers, and connects to configured and announced ones until every slot of the pool is
//! filled.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use natterjack_config::cluster::RouteUrl;
use natterjack_proto::route::RouteInfo;
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::link::Route;
use super::members::Slot;
use super::task::{self, Origin, Reached};
use super::{Begun, Cluster};
use crate::clock;
use crate::conn::CloseReason;
use crate::listen::{Incoming, Listener};
use crate::peers::shared_port;
use crate::server::Server;
use crate::server_link::worded;
use crate::spawn::contained;
use crate::unauthenticated::{self, Ports};

/// Longest wait for a connection.
const DIAL_MAX: Duration = Duration::from_secs(1);
/// Delay between attempts, plus a random part of [`JITTER_MS`], so that two servers do not repeatedly connect to each
/// other at the same moment.
const PAUSE: Duration = Duration::from_secs(1);
const JITTER_MS: u64 = 100;
/// Longest delay with `connect_backoff`.
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// The first failed attempt is logged, and then every this many.
const REPORTS: u32 = 3600;

/// Reason for a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Why {
    /// The server is configured, and is tried forever.
    Configured,
    /// Another server announced it.
    Gossip {
        /// Its id.
        id: String,
    },
}

/// Accepts other servers until this one ends.
pub(super) async fn accept(server: Arc<Server>, cluster: Arc<Cluster>, mut listener: Listener) {
    loop {
        let Incoming { stream, address, .. } = listener.next().await;
        let Some(counted) = unauthenticated::Slot::try_take(&server, Ports::Routes, address.ip()) else {
            continue;
        };
        let (server, cluster) = (Arc::clone(&server), Arc::clone(&cluster));
        contained(admit(server, cluster, stream, address, counted), || {});
    }
}

/// Serves a server that has connected, by a route or for JetStream.
async fn admit(
    server: Arc<Server>,
    cluster: Arc<Cluster>,
    stream: TcpStream,
    address: SocketAddr,
    counted: unauthenticated::Slot,
) {
    let begun = cluster.begin_handshake();
    let mut info = Vec::new();
    if cluster.tls.load().is_none() {
        cluster
            .info(&server, stream.local_addr().ok(), begun.pool_size)
            .encode(&mut info);
    }
    let at_ns = clock::mono();
    let limit = Duration::from_nanos(cluster.current().auth_timeout_ns);
    if let Some(stream) = shared_port::sort(&server, stream, address, &info, limit).await {
        let counted = Some(counted);
        let origin = Origin::Accepted { at_ns, counted };
        task::serve(server, cluster, stream, address, origin, begun).await;
    }
}

/// Connects to an announced server, unless there is a connection.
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

/// Keeps all connections to the server at `url`. Ends if that is this server itself, or an announced one that is gone.
pub(super) async fn keep(server: Arc<Server>, cluster: Arc<Cluster>, url: RouteUrl, why: Why) {
    let mut remote = match &why {
        Why::Configured => None,
        Why::Gossip { id } => Some(id.clone()),
    };
    let mut failed = 0;
    loop {
        if why == Why::Configured && !cluster.live.load().routes.contains(&url) {
            let routes = cluster.routes().into_iter();
            let is_ours = |route: &Arc<Route>| {
                route.is_solicited && route.is_configured && Some(&route.remote_id) == remote.as_ref()
            };
            routes
                .filter(is_ours)
                .for_each(|route| route.conn.close(CloseReason::RouteRemoved));
            return;
        }
        let begun = cluster.begin_handshake();
        let slot = match &remote {
            Some(id) => cluster.members.lock().missing(id),
            None => Some(Slot::Pool(0)),
        };
        let Some(slot) = slot else {
            let _either = timeout(PAUSE, cluster.changed.notified()).await;
            continue;
        };
        let mut pause = PAUSE;
        let mut retries = cluster.current().connect_retries;
        let reached = connect(&server, &cluster, &url, slot, why == Why::Configured, begun).await;
        match reached {
            Ok(Reached::Oneself) => return,
            Ok(Reached::Ready(id) | Reached::Known(id)) => {
                remote = Some(id);
                failed = 0;
                continue;
            }
            Ok(Reached::Lost) => {
                failed += 1;
                // The server is there: a reload on either side ends handshakes.
                retries = retries.max(1);
                // The other server may have closed it in favour of its own, which is then there at once or not at all.
                if failed == 1 {
                    pause = Duration::ZERO;
                }
            }
            Err(error) => {
                failed += 1;
                if failed == 1 || failed % REPORTS == 0 {
                    let address = url.address();
                    tracing::error!(
                        "Error trying to connect to route (attempt {failed}): dial tcp {address}: {}",
                        worded(&error)
                    );
                }
            }
        }
        if why != Why::Configured && failed > retries {
            return;
        }
        if cluster.current().connect_backoff {
            pause = PAUSE.saturating_mul(1 << (failed - 1).min(5)).min(PAUSE_MAX);
        }
        pause += Duration::from_millis(rand::random::<u64>() % JITTER_MS);
        // A connection from that server ends the wait.
        let _either = timeout(pause, cluster.changed.notified()).await;
    }
}

async fn connect(
    server: &Arc<Server>,
    cluster: &Arc<Cluster>,
    url: &RouteUrl,
    slot: Slot,
    is_configured: bool,
    begun: Begun,
) -> std::io::Result<Reached> {
    let address = url.address();
    tracing::debug!("Trying to connect to route on {address}");
    let late = |_| std::io::Error::new(std::io::ErrorKind::TimedOut, "i/o timeout");
    let stream = timeout(DIAL_MAX, TcpStream::connect(&address))
        .await
        .map_err(late)??;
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
    Ok(receiver.await.unwrap_or(Reached::Lost))
}
