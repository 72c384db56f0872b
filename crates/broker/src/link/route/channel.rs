//! Raft channels within a cluster. They use the handshake and authentication of routes.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use natterjack_config::cluster::RouteUrl;
use natterjack_net::listen;
use natterjack_proto::route::{RouteConnect, RouteInfo};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::members::Slot;
use super::task::{Origin, Task};
use crate::broker::Broker;
use crate::conn::CloseReason;
use crate::link::raft_channel::{Identity, Path, next_info};
use crate::link::{Refused, ServerLink};

/// How long a raft channel that arrives first waits for the route from the same server.
const ROUTE_TIMEOUT: Duration = Duration::from_secs(3);

/// Requests a raft channel on `stream`, with the TLS and the credentials of a route to `url`. Returns the remote
/// server's INFO.
///
/// # Errors
/// The handshake fails.
pub async fn request(
    broker: &Arc<Broker>,
    stream: TcpStream,
    url: &RouteUrl,
) -> io::Result<(ServerLink, RouteInfo)> {
    let cluster = broker.cluster.get().ok_or(io::ErrorKind::NotConnected)?;
    let origin = Origin::Dialled {
        url: url.clone(),
        slot: Slot::AllAccounts,
        is_configured: false,
        outcome_tx: None,
    };
    let (address, settings) = (stream.peer_addr()?, cluster.begin_handshake());
    let mut task = Task::new(
        Arc::clone(broker),
        Arc::clone(cluster),
        stream,
        address,
        origin,
        settings,
    );
    if !task.tls_handshake().await {
        return Err(Refused::silent(CloseReason::TlsHandshakeFailure).into());
    }
    let mut connect = task.build_connect(url);
    connect.nj_raft_name.clone_from(&broker.name);
    let mut line = Vec::new();
    connect.encode(&mut line);
    task.link.send(&line);
    let info = next_info(&mut task.link).await?;
    if !info.nj_raft_channels {
        return Err(io::Error::other("the server offers no raft channels"));
    }
    Ok((task.link.detach(), info))
}

impl Task {
    /// Registers the server that sent `info` in a route handshake as a raft peer, with the paths to reach it.
    pub(super) fn register_peer(&self, info: &RouteInfo) {
        let Some(peers) = self.broker.peers.get().filter(|_| !info.nj_raft.is_empty()) else {
            return;
        };
        let paths = match &self.origin {
            Origin::Dialled { url, .. } => {
                let has_own_port = info.nj_raft != listen::join_host_port(&info.host, info.port);
                let own_port = has_own_port.then(|| info.nj_raft.clone());
                // The URL may resolve to several servers, so the channel goes to the address that the route reached.
                let addresses = own_port.into_iter().chain([self.link.conn.address.to_string()]);
                let path = |address| Path::Route {
                    url: url.clone(),
                    address,
                };
                addresses.map(path).collect()
            }
            // The other server opens the channels.
            Origin::Accepted { .. } => Vec::new(),
        };
        Arc::clone(peers).on_discovered(&info.server_name, paths);
    }

    /// Serves the raft channel that the authenticated `connect` requested. The remote server must also have a route,
    /// which shows that it has passed all route checks.
    pub(super) async fn serve_channel(&mut self, connect: RouteConnect) -> Result<(), Refused> {
        let refused = |text| Refused::with_error(text, CloseReason::ProtocolViolation);
        let peers = self
            .broker
            .peers
            .get()
            .ok_or_else(|| refused("JetStream is not enabled"))?;
        let caller = Identity {
            id: connect.name,
            name: connect.nj_raft_name,
            cluster: self.cluster.name(),
        };
        let routed = async {
            loop {
                let changed = self.cluster.changed.notified();
                let is_caller =
                    |info: &RouteInfo| info.server_id == caller.id && info.server_name == caller.name;
                if self
                    .cluster
                    .members
                    .lock()
                    .remotes()
                    .any(|remote| is_caller(&remote.info))
                {
                    return;
                }
                changed.await;
            }
        };
        let routed = timeout(ROUTE_TIMEOUT, routed).await;
        routed.map_err(|_| refused("Rejecting raft channel of a server without a route"))?;
        Arc::clone(peers).serve_channel(self.link.detach(), caller).await;
        Ok(())
    }

    /// Refuses a route on the port of `cluster.raft`.
    pub(super) fn check_route_port(&self) -> Result<(), Refused> {
        let port = self.link.conn.io.local_address().map(|address| address.port());
        if port.is_some() && port == self.broker.peers.get().and_then(|peers| peers.raft_port()) {
            let text = "attempted to connect a route to the raft port";
            return Err(Refused::with_error(text, CloseReason::IncorrectPort));
        }
        Ok(())
    }
}
