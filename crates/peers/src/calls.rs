//! Calls between servers: sends them on an open channel, and dispatches received ones to a group's member or a topic's
//! handler.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use natterjack_cluster::membership::identity;
use natterjack_raft::member::{Channel, ServerId, Transport};
use tokio::time::timeout;

use super::frames::{Call, Item};
use super::{Handler, PeerRequest, PeerTransport, Peers, Topic};

/// Timeout for the reply of a topic's handler.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the reply of a raft member. The first append of a term can take four syncs.
const RAFT_CALL_TIMEOUT: Duration = Duration::from_secs(12);
/// Added to both timeouts for each MiB of the request.
const TIMEOUT_PER_MIB: Duration = Duration::from_secs(1);

fn call_timeout(call: &Item) -> Duration {
    let base = if matches!(call, Item::Raft(_)) {
        RAFT_CALL_TIMEOUT
    } else {
        REQUEST_TIMEOUT
    };
    base + TIMEOUT_PER_MIB * u32::try_from(call.body_len() >> 20).unwrap_or(0)
}

fn not_connected() -> io::Error {
    io::Error::new(io::ErrorKind::NotConnected, "the server is not connected")
}

fn timed_out() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "the server did not reply in time")
}

impl Peers {
    /// Sends a request to the handler of its topic on server `to`, which may be this server. Completes within 15 s for
    /// a request of up to 8 MiB.
    pub async fn request(&self, to: ServerId, request: PeerRequest) -> io::Result<Bytes> {
        let call = Call {
            to: u64::from(request.topic as u8),
            body: request.body,
            cluster_id: self.cluster_id(),
        };
        if to == self.me {
            let reply = timeout(REQUEST_TIMEOUT, self.handle_call(to, Item::Request(call)));
            return reply.await.map_err(|_| timed_out())?;
        }
        self.call(to, Channel::Bulk, Item::Request(call)).await
    }

    /// Registers the handler of `topic`.
    pub fn register_handler(&self, topic: Topic, handler: Handler) {
        let topic = u64::from(topic as u8);
        self.handlers.lock().insert(topic, Arc::new(handler));
    }

    /// Whether a channel of this `kind` is open for calls to `to`.
    pub(super) fn is_connected(&self, to: ServerId, kind: Channel) -> bool {
        self.sessions.lock().for_calls(to, kind).is_some()
    }

    async fn call(&self, to: ServerId, kind: Channel, item: Item) -> io::Result<Bytes> {
        let session = self.sessions.lock().for_calls(to, kind);
        let Some(session) = session else {
            self.unreachable.lock().insert(to);
            return Err(not_connected());
        };
        let reply = timeout(call_timeout(&item), session.call(item));
        reply.await.map_err(|_| timed_out())?
    }

    /// Handles a call from server `from`.
    pub(super) async fn handle_call(&self, from: ServerId, item: Item) -> io::Result<Bytes> {
        let limit = call_timeout(&item);
        match item {
            Item::Raft(call) | Item::Request(call)
                if identity::conflict(self.cluster_id(), call.cluster_id) =>
            {
                Err(io::Error::other("the server belongs to another cluster"))
            }
            Item::Raft(Call { to, body, .. }) => {
                let registration = self.groups.lock().wake(to);
                let registration = registration
                    .ok_or_else(|| io::Error::other("the raft group has no member on this server"))?;
                // Limit calls per group, so that a stuck group rejects calls instead of queueing them.
                let _permit = registration
                    .call_permits
                    .try_acquire()
                    .map_err(io::Error::other)?;
                let reply = timeout(limit, registration.member.answer_from(from, body));
                reply.await.map_err(|_| timed_out())?
            }
            Item::Request(Call { to, body, .. }) => {
                let handler = self.handlers.lock().get(&to).cloned();
                let handler = handler.ok_or_else(|| io::Error::other("no handler for this topic"))?;
                handler(from, body).await
            }
            _ => Err(io::Error::other("the frame is not a call")),
        }
    }
}

impl Transport for PeerTransport {
    async fn call(&self, to: ServerId, request: Bytes, kind: Channel) -> io::Result<Bytes> {
        self.peers.groups.lock().wake(self.group);
        if let Some(reply) = self.peers.reply_for_lost(to, self.group, &request) {
            return reply;
        }
        let call = Call {
            to: self.group,
            body: request,
            cluster_id: self.peers.cluster_id(),
        };
        self.peers.call(to, kind, Item::Raft(call)).await
    }

    fn is_recovery_managed(&self) -> bool {
        natterjack_cluster::driver::is_stream(self.group)
    }
}
