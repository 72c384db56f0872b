//! Upgrades a route or gateway connection to a raft channel after a successful login.
//!
//! ```text
//!   dialler:   TLS as for a route or gateway, then its CONNECT with `nj_raft_name`
//!   acceptor:  INFO; the login and checks of a route or gateway; INFO again as the confirmation, or -ERR
//!   both:      HTTP/2
//! ```

use std::io;
use std::sync::Arc;

use natterjack_broker::conn::stream::ByteStream;
use natterjack_broker::link::ServerLink;
use natterjack_broker::link::raft_channel::{Identity, next_info};
use natterjack_proto::route::RouteInfo;

use super::accept;
use crate::Peers;
use crate::error::HelloError;
use crate::frames::Hello;

/// A connection that has switched from the NATS protocol to HTTP/2. Dropping this closes it.
#[derive(Debug)]
pub(crate) struct Upgraded(ServerLink);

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

impl Peers {
    /// Serves `link`, on which `caller` has logged in as a route or gateway and requested a raft channel.
    pub async fn serve(self: &Arc<Self>, link: ServerLink, caller: Identity) {
        let label = link.conn.label();
        natterjack_net::debug!("{label} - Raft channel of server {:?} accepted", caller.name);
        let mut confirmation = Vec::new();
        RouteInfo::new(self.local.server_id.clone(), self.local.name.clone()).encode(&mut confirmation);
        link.send(&confirmation);
        if let Ok((upgraded, stream)) = Upgraded::new(link) {
            let channel = accept::serve(Arc::clone(self), stream, label, caller);
            upgraded.run_until_closed(Box::pin(channel)).await;
        }
    }
}

/// Checks that `hello` comes from the server `identity`, and sets its cluster.
pub(crate) fn bind_identity(identity: &Identity, mut hello: Hello) -> Result<Hello, HelloError> {
    if hello.name != identity.name || hello.server_id != identity.id {
        return Err(HelloError::WrongIdentity {
            claimed: hello.name,
            name: identity.name.clone(),
        });
    }
    hello.cluster.clone_from(&identity.cluster);
    Ok(hello)
}
