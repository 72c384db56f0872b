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
use std::sync::Arc;

use natterjack_auth::password;
use natterjack_broker::link::raft_channel::{HANDSHAKE_TIMEOUT, Identity, LEGACY_PREAMBLE, NewConnection};
use natterjack_config::cluster::RouteUrl;
use natterjack_config::options::Secret;
use natterjack_net::tls::Endpoint;
use natterjack_raft::member::Channel;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::time::timeout;
use tonic::metadata::{MetadataMap, MetadataValue};

use super::accept::{self, Caller};
use super::{client, dial};
use crate::Peers;
use crate::channel::RaftChannel;
use crate::frames::Hello;
use crate::session::Role;

/// The response if no INFO has been sent.
const READY: &[u8] = b"+OK\r\n";
/// Maximum length of the response line.
const RESPONSE_BYTES_MAX: u64 = 1 << 20;
/// gRPC metadata key for the cluster's user and password.
const LOGIN_METADATA_KEY: &str = "login-bin";

/// Serves a legacy connection. `needs_ok` means that no INFO was sent on it.
pub(crate) async fn serve(peers: &Arc<Peers>, connection: NewConnection, needs_ok: bool) -> io::Result<()> {
    let NewConnection {
        mut stream,
        address,
        unauthenticated_slot,
    } = connection;
    let mut preamble = [0; LEGACY_PREAMBLE.len()];
    timeout(HANDSHAKE_TIMEOUT, stream.read_exact(&mut preamble)).await??;
    if preamble != *LEGACY_PREAMBLE || peers.sessions.lock().legacy_servers().next().is_none() {
        return Err(io::Error::other("no connected server uses the legacy handshake"));
    }
    stream.set_nodelay(true)?;
    if needs_ok {
        stream.write_all(READY).await?;
    }
    let (caller, peers) = (Caller::Legacy(unauthenticated_slot), Arc::clone(peers));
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
    kind: Channel,
) -> io::Result<RaftChannel> {
    let mut stream = dial::connect(address).await?;
    stream.set_nodelay(true)?;
    stream.write_all(LEGACY_PREAMBLE).await?;
    let mut stream = BufReader::new(stream);
    let mut response = Vec::new();
    let mut limited = (&mut stream).take(RESPONSE_BYTES_MAX);
    limited.read_until(b'\n', &mut response).await?;
    if response.last() != Some(&b'\n') {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let channel = match peers.legacy_tls().zip(peers.cluster.as_ref()) {
        Some((tls, cluster)) => {
            let url = RouteUrl::parse(address).ok_or(io::ErrorKind::InvalidInput)?;
            let name = cluster.tls_name(&url.host, url.port);
            let stream = tls.connect_stream(stream.into_inner(), &name).await;
            let stream = stream.inspect_err(|_| cluster.tls_names.reject(&url))?;
            client::open(peers, stream, server, kind, Role::LegacyDialled).await?
        }
        None => client::open(peers, stream, server, kind, Role::LegacyDialled).await?,
    };
    if kind == Channel::Quick {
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
            LOGIN_METADATA_KEY,
            MetadataValue::from_bytes(format!("{user}\0{password}").as_bytes()),
        );
    }

    /// Whether a request has the cluster's user and password.
    pub(super) fn passes_legacy_login(&self, metadata: &MetadataMap) -> bool {
        let Some(cluster) = &self.cluster else {
            return false;
        };
        let options = cluster.current();
        let login = metadata
            .get_bin(LOGIN_METADATA_KEY)
            .and_then(|login| login.to_bytes().ok());
        let login = login.unwrap_or_default();
        let login = std::str::from_utf8(&login).unwrap_or_default();
        let (user, secret) = login.split_once('\0').unwrap_or_default();
        let is_valid = |expected: Option<&str>, given| {
            expected.is_none_or(|expected| password::matches(expected, given))
        };
        let expected = options.password.as_ref().map(Secret::expose);
        is_valid(options.user.as_deref(), user) & is_valid(expected, secret)
    }

    /// Returns the identity of the server that sent `hello`, if this server has a legacy channel dialled to it.
    pub(crate) fn legacy_caller(&self, hello: &Hello) -> Option<Identity> {
        let sessions = self.sessions.lock();
        let mut servers = sessions.legacy_servers();
        let known = servers.find(|known| known.incarnation == hello.incarnation)?;
        Some(Identity {
            id: known.server_id.clone(),
            name: known.name.clone(),
            cluster: known.cluster.clone(),
        })
    }
}
