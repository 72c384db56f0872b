//! Raft channels between clusters. They use the handshake and authentication of gateways, but connect to every server
//! of the other cluster, not just one.

use std::io;
use std::sync::Arc;

use natterjack_config::cluster::RouteUrl;
use natterjack_proto::route::{RouteConnect, RouteInfo};
use tokio::net::TcpStream;

use super::{Gateways, outbound};
use crate::broker::Broker;
use crate::conn::CloseReason;
use crate::link::raft_channel::{Identity, Path};
use crate::link::{Refused, ServerLink};

/// Most JetStream servers read from one `INFO`.
const PEERS_MAX: usize = 256;

/// Runs the gateway handshake with the server at `url` of `cluster`, up to that server's INFO.
///
/// # Errors
/// The handshake fails, or the server belongs to another cluster.
pub async fn begin_handshake(
    broker: &Arc<Broker>,
    stream: TcpStream,
    cluster: &str,
    url: &RouteUrl,
) -> io::Result<(ServerLink, RouteInfo)> {
    let gateways = broker.gateways.get().ok_or(io::ErrorKind::NotConnected)?;
    let address = stream.peer_addr()?;
    let mut link = gateways.open_link(broker, stream, address);
    let info = outbound::await_info(broker, gateways, &mut link, cluster, url).await?;
    gateways.on_reachable(broker, cluster);
    if info.nj_raft.is_empty() {
        return Err(io::Error::other(format!(
            "server {:?} has no JetStream",
            info.server_name
        )));
    }
    Ok((link, info))
}

/// Requests a raft channel on `link`, which [`begin_handshake`] has opened, with the gateway credentials.
pub fn request(broker: &Broker, link: &ServerLink, cluster: &str, url: &RouteUrl) {
    let Some(gateways) = broker.gateways.get() else {
        return;
    };
    let mut connect = outbound::build_connect(broker, gateways, cluster, url);
    connect.nj_raft_name.clone_from(&broker.name);
    let mut line = Vec::new();
    connect.encode(&mut line);
    link.send(&line);
}

/// Serves the raft channel that the authenticated `connect` requested.
pub(super) async fn serve(
    broker: &Broker,
    link: &mut ServerLink,
    connect: RouteConnect,
) -> Result<(), Refused> {
    let refused = || Refused::with_error("JetStream is not enabled", CloseReason::ProtocolViolation);
    let peers = broker.peers.get().ok_or_else(refused)?;
    let caller = Identity {
        id: connect.name,
        name: connect.nj_raft_name,
        cluster: connect.gateway,
    };
    Arc::clone(peers).serve_channel(link.detach(), caller).await;
    Ok(())
}

impl Gateways {
    /// Registers the JetStream servers in another cluster's `info` as raft peers. `dialled` is the URL of the outbound
    /// gateway that received `info`. It is `None` for an inbound gateway, whose servers open their channels themselves.
    pub(super) fn register_peers(&self, broker: &Broker, info: &RouteInfo, dialled: Option<&RouteUrl>) {
        let has_peers = !info.nj_raft.is_empty() || !info.nj_peers.is_empty();
        if self.known.lock().set_has_peers(&info.gateway, has_peers) && broker.has_jetstream() {
            tracing::info!(
                "Cluster {:?} runs a separate JetStream: only mirrors and sources reach its streams",
                info.gateway
            );
        }
        let Some(peers) = broker.peers.get() else { return };
        let urls = self.known.lock().servers(&info.gateway);
        let paths = |likely: &str| {
            dialled.map_or_else(Vec::new, |dialled| paths(&info.gateway, &urls, likely, dialled))
        };
        if !info.nj_raft.is_empty() {
            Arc::clone(peers).on_discovered(
                &info.server_name,
                paths(&dialled.map(RouteUrl::address).unwrap_or_default()),
            );
        }
        for (name, address) in info.nj_peers.iter().take(PEERS_MAX) {
            Arc::clone(peers).on_discovered(name, paths(address));
        }
    }
}

/// The paths to one server of `cluster`: its `likely` address first, then all other `urls`, since port mapping may put
/// the server behind any of them. URLs without credentials use those of `dialled`.
fn paths(cluster: &str, urls: &[RouteUrl], likely: &str, dialled: &RouteUrl) -> Vec<Path> {
    let mut urls = urls.to_vec();
    urls.sort_by_key(|url| url.address() != likely);
    let path = |mut url: RouteUrl| {
        if url.user.is_none() {
            (url.user, url.password) = (dialled.user.clone(), dialled.password.clone());
        }
        let cluster = cluster.to_owned();
        Path::Gateway { url, cluster }
    };
    urls.into_iter().map(path).collect()
}
