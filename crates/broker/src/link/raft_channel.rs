//! The part of raft channels that routes and gateways need: they discover JetStream servers and authenticate their
//! channels, then hand both to the peer transport through [`PeerHooks`].

use std::fmt::Debug;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use natterjack_config::cluster::RouteUrl;
use natterjack_net::clock;
use natterjack_proto::route::RouteInfo;

use crate::conn::CloseReason;
use crate::link::{HandshakeOp, Refused, ServerLink};

/// Timeout for opening a channel, which takes up to six round trips, a DNS lookup and a password check.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(15);

/// All tunnel subjects. Links to other JetStream systems deny them, including links to nats-server.
pub(crate) const TUNNEL_SUBJECTS: &str = "$NRG.NJ.>";

/// Implemented by the transport between JetStream servers.
pub trait PeerHooks: Debug + Send + Sync {
    /// The address for raft channels, if routes or gateways reach this server at `host` and `port`.
    fn advertised_address(&self, host: &str, port: u16) -> String;

    /// The port of `cluster.raft`.
    fn raft_port(&self) -> Option<u16>;

    /// Number of online JetStream servers in `cluster`, including this one.
    fn online_servers(&self, cluster: &str) -> usize;

    /// Whether the JetStream server `name` was online, and has fallen silent.
    fn is_silent(&self, name: &str) -> bool;

    /// Records that a route or gateway announced the server `name`, and dials it by `paths`.
    fn on_discovered(self: Arc<Self>, name: &str, paths: Vec<Path>);

    /// Serves `link`, on which `caller` has logged in and requested a raft channel.
    fn serve_channel(self: Arc<Self>, link: ServerLink, caller: Identity) -> BoxFuture<'static, ()>;

    /// Moves the stream leaders of `account` to other servers, until the guard is dropped.
    fn mark_hub_lost(self: Arc<Self>, account: &str) -> Box<dyn Send>;
}

/// The server at the other end of a connection, as established by the route or gateway handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The server's id, which is new at each start.
    pub id: String,
    pub name: String,
    pub cluster: String,
}

impl Identity {
    /// The server of `cluster` that sent `info`.
    pub fn new(info: &RouteInfo, cluster: &str) -> Self {
        Self {
            id: info.server_id.clone(),
            name: info.server_name.clone(),
            cluster: cluster.to_owned(),
        }
    }
}

/// A way to open a raft channel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Path {
    /// Connect to `address`, with the credentials of the route to `url`.
    Route { url: RouteUrl, address: String },
    /// Connect as a gateway to `url` of `cluster`.
    Gateway { url: RouteUrl, cluster: String },
    /// Open a tunnel to a leaf node.
    Tunnel(Identity),
}

impl Path {
    /// Host and port, or the name of a leaf node.
    pub fn address(&self) -> String {
        match self {
            Self::Route { address, .. } => address.clone(),
            Self::Gateway { url, .. } => url.address(),
            Self::Tunnel(server) => format!("leaf node {:?}", server.name),
        }
    }
}

/// Reads the next INFO from a dialled server.
///
/// # Errors
/// The server's `-ERR`, or the reason why the connection closed.
pub async fn next_info(link: &mut ServerLink) -> io::Result<RouteInfo> {
    let deadline = clock::mono() + u64::try_from(HANDSHAKE_TIMEOUT.as_nanos()).unwrap_or(0);
    let timed_out = Refused::silent(CloseReason::AuthenticationTimeout);
    match link.read_handshake_op(deadline, &timed_out).await? {
        HandshakeOp::Info(json) => RouteInfo::parse(&json).map_err(io::Error::other),
        HandshakeOp::Error(text) => Err(io::Error::other(text)),
        HandshakeOp::Connect(_) | HandshakeOp::Other => {
            Err(Refused::silent(CloseReason::ProtocolViolation).into())
        }
    }
}
