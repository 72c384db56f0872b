//! Dials and redials this server's raft channels: a control channel and a bulk channel to each server with a known
//! path.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use natterjack_broker::link::raft_channel::{HANDSHAKE_TIMEOUT, Identity, Path};
use natterjack_broker::link::{dial_error_text, gateway, route};
use natterjack_proto::route::RouteInfo;
use natterjack_raft::member::{Channel, ServerId, server_id};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::client;
use super::paths::Paths;
use super::upgrade::Upgraded;
use crate::{Peers, tunnel};

/// Timeout for a TCP connection, which allows two round trips of a second. A new attempt notices a repaired network
/// sooner than retransmissions do.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay after the first failure. It grows, but a newly connected route or gateway ends the wait.
const RETRY_DELAY: Duration = Duration::from_millis(200);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);
/// Retry delay while a channel that the other server dialled carries both directions.
const SPARE_RETRY_DELAY: Duration = Duration::from_secs(30);
/// After the first failure, only one in this many is logged.
const LOG_EVERY_FAILURES: u32 = 3600;

/// Runs an open channel until it closes.
type ChannelFuture = BoxFuture<'static, ()>;

async fn connect(address: &str) -> io::Result<TcpStream> {
    natterjack_net::dial::connect(address, CONNECT_TIMEOUT).await
}

/// Keeps a channel to `peer` open for as long as this server runs.
pub(crate) async fn reconnect_loop(peers: Arc<Peers>, peer: ServerId, kind: Channel) {
    let mut failures = 0_u32;
    loop {
        let changed = peers.changed.notified();
        let failure = match open_any(&peers, peer, kind).await {
            Ok(channel) => {
                failures = 0;
                let opened_at = Instant::now();
                channel.await;
                // Otherwise redial immediately: a stopped server refuses the connection, which lets elections start
                // without a timeout.
                if opened_at.elapsed() < RETRY_DELAY {
                    sleep(RETRY_DELAY).await;
                }
                continue;
            }
            Err(failure) => failure,
        };
        let delay = if peers.is_connected(peer, kind) {
            failures = 0;
            SPARE_RETRY_DELAY
        } else {
            if let Some(why) =
                failure.filter(|_| kind == Channel::Quick && failures.is_multiple_of(LOG_EVERY_FAILURES))
            {
                tracing::warn!("Cannot reach JetStream of {why}");
            }
            failures = failures.wrapping_add(1);
            (RETRY_DELAY * failures.min(8)).min(RETRY_DELAY_MAX)
        };
        let _timed_out = timeout(delay, changed).await;
    }
}

/// Tries the paths to `peer` that are due.
///
/// # Errors
/// The address and error of the preferred path; `None` if there is no path, so that only the other server can dial.
async fn open_any(
    peers: &Arc<Peers>,
    peer: ServerId,
    kind: Channel,
) -> Result<ChannelFuture, Option<String>> {
    let candidates = with_paths(peers, peer, kind, |paths| paths.candidates(peers.now()));
    if candidates.is_empty() {
        // A server that cannot be dialled counts as stopped until it opens its channel again.
        mark_stopped(peers, peer);
    }
    let mut failure = None;
    for path in candidates {
        let opened = timeout(HANDSHAKE_TIMEOUT, Box::pin(open(peers, peer, kind, &path))).await;
        let timed_out = |_| io::Error::new(ErrorKind::TimedOut, "i/o timeout");
        let error = match opened.map_err(timed_out).flatten() {
            Ok(channel) => {
                with_paths(peers, peer, kind, |paths| paths.mark_reached(&path));
                return Ok(channel);
            }
            Err(error) => error,
        };
        if error.kind() == ErrorKind::ConnectionRefused
            && with_paths(peers, peer, kind, |paths| paths.was_last_reached(&path))
        {
            mark_stopped(peers, peer);
        }
        failure.get_or_insert_with(|| format!("{}: {}", path.address(), dial_error_text(&error)));
    }
    Err(failure)
}

fn with_paths<T: Default>(
    peers: &Peers,
    peer: ServerId,
    kind: Channel,
    access: impl FnOnce(&mut Paths) -> T,
) -> T {
    peers
        .directory
        .lock()
        .paths(peer, kind)
        .map(access)
        .unwrap_or_default()
}

/// Marks `peer` as offline without waiting for missed heartbeats, unless it still has a control channel.
fn mark_stopped(peers: &Peers, peer: ServerId) {
    if !peers.is_connected(peer, Channel::Quick) {
        peers.directory.lock().mark_stopped(peer);
    }
}

/// Opens a channel to `peer` over `path`.
async fn open(peers: &Arc<Peers>, peer: ServerId, kind: Channel, path: &Path) -> io::Result<ChannelFuture> {
    let broker = peers.broker.upgrade().ok_or(ErrorKind::NotConnected)?;
    let check = |info: &RouteInfo| {
        if server_id(&info.server_name) == peer {
            return Ok(());
        }
        Err(io::Error::other(format!("it is server {:?}", info.server_name)))
    };
    let (link, identity) = match path {
        Path::Tunnel(leaf) => {
            let channel = client::open(peers, tunnel::open(peers, leaf)?, leaf, kind).await?;
            return Ok(channel.run().boxed());
        }
        Path::Route { url, address } => {
            let (link, info) = route::channel::request(&broker, connect(address).await?, url).await?;
            check(&info)?;
            (link, Identity::new(&info, &peers.local.cluster))
        }
        Path::Gateway { url, cluster } => {
            let stream = connect(&url.address()).await?;
            let (link, info) = gateway::channel::begin_handshake(&broker, stream, cluster, url).await?;
            check(&info)?;
            gateway::channel::request(&broker, &link, cluster, url);
            (link, Identity::new(&info, cluster))
        }
    };
    let (upgraded, stream) = Upgraded::confirmed(link).await?;
    let channel = client::open(peers, stream, &identity, kind).await?;
    Ok(upgraded.run_until_closed(channel.run()).boxed())
}
