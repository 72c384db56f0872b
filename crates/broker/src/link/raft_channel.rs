//! The part of raft channels that routes and gateways need: they discover JetStream servers and authenticate their
//! channels, then hand both to the peer transport through [`PeerHooks`].

use std::fmt::Debug;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use natterjack_config::cluster::RouteUrl;
use natterjack_net::clock;
use natterjack_proto::route::RouteInfo;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::broker::Broker;
use crate::conn::CloseReason;
use crate::link::{HandshakeOp, Refused, ServerLink};
use crate::login::unauthenticated::Slot;

/// Timeout for opening a channel, which takes up to six round trips, a DNS lookup and a password check.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(15);

/// All tunnel subjects. Links to other JetStream systems deny them, including links to nats-server.
pub(crate) const TUNNEL_SUBJECTS: &str = "$NRG.NJ.>";

/// The opening line of the legacy handshake. Neither a NATS protocol line nor TLS starts with its first byte.
pub const LEGACY_PREAMBLE: &[u8; 12] = b"NATTERJACK\r\n";

/// Implemented by the transport between JetStream servers.
pub trait PeerHooks: Debug + Send + Sync {
    /// The address for raft channels, if routes or gateways reach this server at `host` and `port`.
    fn advertised_address(&self, host: &str, port: u16) -> String;

    /// The port of `cluster.raft`.
    fn raft_port(&self) -> Option<u16>;

    /// Number of online JetStream servers in `cluster`, including this one.
    fn online_servers(&self, cluster: &str) -> usize;

    /// Records that a route or gateway announced the server `name`, and dials it by `paths`.
    fn on_discovered(self: Arc<Self>, name: &str, paths: Vec<Path>);

    /// Serves `link`, on which `caller` has logged in and requested a raft channel.
    fn serve_channel(self: Arc<Self>, link: ServerLink, caller: Identity) -> BoxFuture<'static, ()>;

    /// Serves a connection that begins with [`LEGACY_PREAMBLE`]. `needs_ok` means that no INFO was sent on it.
    fn serve_legacy(
        self: Arc<Self>,
        connection: NewConnection,
        needs_ok: bool,
    ) -> BoxFuture<'static, io::Result<()>>;

    /// Closes the legacy connections, which are not revalidated, so that they have to log in again.
    fn close_legacy_channels(&self);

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
    /// Connect to `server` with the legacy handshake.
    Legacy { server: Identity, address: String },
    /// Open a tunnel to a leaf node.
    Tunnel(Identity),
}

impl Path {
    /// Host and port, or the name of a leaf node.
    pub fn address(&self) -> String {
        match self {
            Self::Route { address, .. } | Self::Legacy { address, .. } => address.clone(),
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

/// Whether the server that sent `info` has JetStream and supports only the legacy handshake.
pub fn needs_legacy_handshake(info: &RouteInfo) -> bool {
    !info.nj_raft.is_empty() && !info.nj_raft_channels
}

/// A connection to a route or gateway port that has not logged in yet.
#[derive(Debug)]
pub struct NewConnection {
    pub stream: TcpStream,
    pub address: SocketAddr,
    pub unauthenticated_slot: Slot,
}

/// Sends `greeting`, which may be empty, and waits up to `limit` for the first byte. Serves a legacy connection until
/// it closes. Returns any other connection with nothing consumed.
pub(crate) async fn divert_legacy(
    broker: &Broker,
    mut connection: NewConnection,
    greeting: &[u8],
    limit: Duration,
) -> Option<NewConnection> {
    // If the connection is closed already, the caller notices that.
    let _lost = connection.stream.write_all(greeting).await;
    let Some(peers) = broker.peers.get() else {
        return Some(connection);
    };
    let mut first = [0];
    let peeked = timeout(limit, connection.stream.peek(&mut first)).await;
    if !matches!(peeked, Ok(Ok(1))) || first != LEGACY_PREAMBLE[..1] {
        return Some(connection);
    }
    let address = connection.address;
    if let Err(error) = Arc::clone(peers)
        .serve_legacy(connection, greeting.is_empty())
        .await
    {
        natterjack_net::debug!("{address} - Legacy raft connection refused: {error}");
    }
    None
}
