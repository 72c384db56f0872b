//! The legacy raft handshake, for rolling upgrades from servers that do not announce `nj_raft_channels`. These
//! connections use the route or gateway port, but support only `cluster.tls` and `cluster.authorization`, and carry
//! calls in one direction: from the dialling server.
//!
//! ```text
//!   dialler:   NATTERJACK
//!   acceptor:  INFO {…} if the port sends it first, +OK if TLS comes first; then TLS if the cluster has it, and HTTP/2
//! ```
//!
//! This server dials a legacy connection only to a server that announced one on a route or gateway. It accepts one only
//! from a server that it has dialled in this way, identified by its random incarnation number. So the handshake is
//! disabled whenever no server of that version is running.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use natterjack_auth::password;
use natterjack_config::cluster::RouteUrl;
use natterjack_config::options::Secret;
use natterjack_proto::route::RouteInfo;
use natterjack_raft::member::Way;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::metadata::{MetadataMap, MetadataValue};

use super::accept::{self, Caller};
use super::channel::Channel;
use super::frames::Hello;
use super::session::Role;
use super::upgrade::Identity;
use super::{GREETING_MAX, Peers, client, dial};
use crate::server::Server;
use crate::tls::Endpoint;
use crate::unauthenticated::Slot;

/// The opening line. Neither a NATS protocol line nor TLS starts with its first byte.
const CALL: &[u8; 12] = b"NATTERJACK\r\n";
/// The response if no INFO has been sent.
const READY: &[u8] = b"+OK\r\n";
/// Maximum length of the response line.
const ANSWER_BYTES_MAX: u64 = 1 << 20;
/// gRPC metadata key for the cluster's user and password.
const LOGIN: &str = "login-bin";

/// Whether the server that sent `info` has JetStream and supports only the legacy handshake.
pub(crate) fn is_needed_for(info: &RouteInfo) -> bool {
    !info.nj_raft.is_empty() && !info.nj_raft_channels
}

/// A connection to a route or gateway port that has not logged in yet.
#[derive(Debug)]
pub(crate) struct Arrival {
    pub(crate) stream: TcpStream,
    pub(crate) address: SocketAddr,
    pub(crate) counted: Slot,
}

/// Sends `greeting`, which may be empty, and waits up to `limit` for the first byte. Serves a legacy connection until
/// it closes. Returns any other connection with nothing consumed.
pub(crate) async fn divert(
    server: &Server,
    mut arrival: Arrival,
    greeting: &[u8],
    limit: Duration,
) -> Option<Arrival> {
    // If the connection is closed already, the caller notices that.
    let _lost = arrival.stream.write_all(greeting).await;
    let Some(peers) = server.peers.get() else {
        return Some(arrival);
    };
    let mut first = [0];
    let peeked = timeout(limit, arrival.stream.peek(&mut first)).await;
    if !matches!(peeked, Ok(Ok(1))) || first != CALL[..1] {
        return Some(arrival);
    }
    let address = arrival.address;
    if let Err(error) = Box::pin(serve(peers, arrival, greeting.is_empty())).await {
        tracing::debug!("{address} - Legacy raft connection refused: {error}");
    }
    None
}

/// Serves a legacy connection. `needs_ok` means that no INFO was sent on it.
async fn serve(peers: &Arc<Peers>, arrival: Arrival, needs_answer: bool) -> io::Result<()> {
    let Arrival {
        mut stream,
        address,
        counted,
    } = arrival;
    let mut call = [0; CALL.len()];
    timeout(GREETING_MAX, stream.read_exact(&mut call)).await??;
    if call != *CALL || peers.sessions.lock().legacy_servers().next().is_none() {
        return Err(io::Error::other("no connected server uses the legacy handshake"));
    }
    stream.set_nodelay(true)?;
    if needs_answer {
        stream.write_all(READY).await?;
    }
    let (caller, peers) = (Caller::Legacy(counted), Arc::clone(peers));
    match peers.legacy_tls() {
        Some(tls) => {
            accept::serve(
                peers,
                tls.accept_stream(stream).await?,
                address.to_string(),
                caller,
            )
            .await
        }
        None => accept::serve(peers, stream, address.to_string(), caller).await,
    }
    Ok(())
}

/// Opens a legacy channel to `server` at `address`.
pub(super) async fn open(
    peers: &Arc<Peers>,
    server: &Identity,
    address: &str,
    way: Way,
) -> io::Result<Channel> {
    let mut stream = dial::connect(address).await?;
    stream.set_nodelay(true)?;
    stream.write_all(CALL).await?;
    let mut stream = BufReader::new(stream);
    let mut answer = Vec::new();
    let mut limited = (&mut stream).take(ANSWER_BYTES_MAX);
    limited.read_until(b'\n', &mut answer).await?;
    if answer.last() != Some(&b'\n') {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let channel = match peers.legacy_tls().zip(peers.cluster.as_ref()) {
        Some((tls, cluster)) => {
            let url = RouteUrl::parse(address).ok_or(io::ErrorKind::InvalidInput)?;
            let name = cluster.certified_name(&url.host, url.port);
            let stream = tls.connect_stream(stream.into_inner(), &name).await;
            let stream = stream.inspect_err(|_| cluster.tls_names.reject(&url))?;
            client::open(peers, stream, server, way, Role::LegacyDialled).await?
        }
        None => client::open(peers, stream, server, way, Role::LegacyDialled).await?,
    };
    if way == Way::Quick {
        tracing::warn!(
            "Server {:?} runs an earlier version: until it is upgraded, only cluster.tls and cluster.authorization protect its \
             JetStream traffic",
            server.name
        );
    }
    Ok(channel)
}

impl Peers {
    fn legacy_tls(&self) -> Option<Arc<Endpoint>> {
        self.cluster.as_ref()?.tls.load_full()
    }

    /// Adds the cluster's user and password to a request.
    pub(super) fn add_legacy_login(&self, metadata: &mut MetadataMap) {
        let options = self.cluster.as_ref().map(|cluster| cluster.current());
        let options = options.unwrap_or_default();
        let user = options.user.as_deref().unwrap_or_default();
        let password = options.password.as_ref().map_or("", Secret::expose);
        metadata.insert_bin(
            LOGIN,
            MetadataValue::from_bytes(format!("{user}\0{password}").as_bytes()),
        );
    }

    /// Whether a request has the cluster's user and password.
    pub(super) fn passes_legacy_login(&self, metadata: &MetadataMap) -> bool {
        let Some(cluster) = &self.cluster else {
            return false;
        };
        let options = cluster.current();
        let login = metadata.get_bin(LOGIN).and_then(|login| login.to_bytes().ok());
        let login = login.unwrap_or_default();
        let login = std::str::from_utf8(&login).unwrap_or_default();
        let (user, secret) = login.split_once('\0').unwrap_or_default();
        let proves =
            |wanted: Option<&str>, given| wanted.is_none_or(|wanted| password::matches(wanted, given));
        let wanted = options.password.as_ref().map(Secret::expose);
        proves(options.user.as_deref(), user) & proves(wanted, secret)
    }

    /// Returns the identity of the server that sent `hello`, if this server has a legacy channel dialled to it.
    pub(super) fn legacy_caller(&self, hello: &Hello) -> Option<Identity> {
        let sessions = self.sessions.lock();
        let mut servers = sessions.legacy_servers();
        let known = servers.find(|known| known.incarnation == hello.incarnation)?;
        Some(Identity {
            id: known.server_id.clone(),
            name: known.name.clone(),
            cluster: known.cluster.clone(),
        })
    }

    /// Closes the legacy channels, so that they reconnect under the new login and certificate pins. Revalidation does
    /// not cover them.
    pub(crate) fn close_legacy_channels(&self) {
        self.sessions.lock().end(Role::is_legacy);
    }
}
