//! Upgrades a route or gateway connection to a raft channel after a successful login.
//!
//! ```text
//!   dialler:   TLS as for a route or gateway, then its CONNECT with `nj_raft_name`
//!   acceptor:  INFO; the login and checks of a route or gateway; INFO again as the confirmation, or -ERR
//!   both:      HTTP/2
//! ```

use std::io;
use std::sync::Arc;

use natterjack_proto::route::RouteInfo;

use super::frames::Hello;
use super::{HANDSHAKE_TIMEOUT, Peers, accept};
use crate::clock;
use crate::conn::CloseReason;
use crate::conn::io::stream::ByteStream;
use crate::server_link::{HandshakeOp, Refused, ServerLink};

/// The server at the other end of a connection, as established by the route or gateway handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Identity {
    /// The server's id, which is new at each start.
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) cluster: String,
}

impl Identity {
    /// The server of `cluster` that sent `info`.
    pub(crate) fn new(info: &RouteInfo, cluster: &str) -> Self {
        Self {
            id: info.server_id.clone(),
            name: info.server_name.clone(),
            cluster: cluster.to_owned(),
        }
    }

    /// Checks that `hello` comes from the server with this identity, and sets its cluster.
    pub(super) fn bind(&self, mut hello: Hello) -> Result<Hello, String> {
        if hello.name != self.name || hello.server_id != self.id {
            let (claimed, name) = (&hello.name, &self.name);
            return Err(format!(
                "server {claimed:?} is not the server {name:?} that logged in"
            ));
        }
        hello.cluster.clone_from(&self.cluster);
        Ok(hello)
    }
}

/// A connection that has switched from the NATS protocol to HTTP/2. Dropping this closes it.
#[derive(Debug)]
pub(super) struct Upgraded(ServerLink);

impl Drop for Upgraded {
    fn drop(&mut self) {
        self.0.conn.io.shutdown();
    }
}

impl Upgraded {
    /// Waits until the other server confirms the CONNECT that was sent on `link`.
    pub(super) async fn confirmed(mut link: ServerLink) -> io::Result<(Self, ByteStream)> {
        next_info(&mut link).await?;
        Self::new(link)
    }

    fn new(mut link: ServerLink) -> io::Result<(Self, ByteStream)> {
        link.flush();
        if link.conn.outbound.pending() > 0 {
            return Err(io::Error::other("the other server does not read its handshake"));
        }
        let unread = link.take_unread();
        let stream = ByteStream::new(&link.conn, unread)?;
        Ok((Self(link), stream))
    }

    /// Runs `channel` until it ends, or until a revalidation closes the connection as it would close a route.
    pub(super) async fn run_until_closed(self, channel: impl Future<Output = ()>) {
        let conn = &self.0.conn;
        let closed = async {
            while !conn.is_closed() {
                conn.outbound.wake.notified().await;
            }
        };
        tokio::select! {
            () = channel => {}
            () = closed => {}
        }
    }
}

/// Reads the next INFO from a dialled server.
///
/// # Errors
/// The server's `-ERR`, or the reason why the connection closed.
pub(crate) async fn next_info(link: &mut ServerLink) -> io::Result<RouteInfo> {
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

impl Peers {
    /// Serves `link`, on which `caller` has logged in as a route or gateway and requested a raft channel.
    pub(crate) async fn serve(self: &Arc<Self>, link: ServerLink, caller: Identity) {
        let label = link.conn.label();
        tracing::debug!("{label} - Raft channel of server {:?} accepted", caller.name);
        let mut confirmation = Vec::new();
        RouteInfo::new(self.local.server_id.clone(), self.local.name.clone()).encode(&mut confirmation);
        link.send(&confirmation);
        if let Ok((upgraded, stream)) = Upgraded::new(link) {
            let caller = accept::Caller::LoggedIn(caller);
            let channel = accept::serve(Arc::clone(self), stream, label, caller);
            upgraded.run_until_closed(Box::pin(channel)).await;
        }
    }
}
