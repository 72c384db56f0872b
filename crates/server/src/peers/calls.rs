//! Calls between servers: sends them on an open channel, and dispatches received ones to a group's member or a topic's
//! handler.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use natterjack_cluster::membership::{identity, quorum};
use natterjack_raft::member::{ServerId, Transport, Way};
use tokio::time::timeout;

use super::frames::{Call, Item};
use super::{Ask, Handler, PeerTransport, Peers, Topic};

/// Timeout for the reply of a topic's handler.
const ASK_MAX: Duration = Duration::from_secs(5);
/// Timeout for the reply of a raft member. The first append of a term can take four syncs.
const RAFT_CALL_MAX: Duration = Duration::from_secs(12);
/// Added to both timeouts for each MiB of the request.
const PER_MIB: Duration = Duration::from_secs(1);

fn time_limit(call: &Item) -> Duration {
    let base = if matches!(call, Item::Raft(_)) {
        RAFT_CALL_MAX
    } else {
        ASK_MAX
    };
    base + PER_MIB * u32::try_from(call.body_len() >> 20).unwrap_or(0)
}

fn away() -> io::Error {
    io::Error::new(io::ErrorKind::NotConnected, "the server is not connected")
}

fn late() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "the server did not reply in time")
}

impl Peers {
    /// Sends a request to the handler of its topic on server `to`, which may be this server. Completes within 15 s for
    /// a request of up to 8 MiB.
    pub(crate) async fn ask(&self, to: ServerId, what: Ask) -> io::Result<Bytes> {
        let call = Call {
            to: u64::from(what.topic as u8),
            body: what.body,
            cluster_id: self.cluster_id(),
        };
        if to == self.me {
            let answer = timeout(ASK_MAX, self.answer(to, Item::Ask(call)));
            return answer.await.map_err(|_| late())?;
        }
        self.call(to, Way::Bulk, Item::Ask(call)).await
    }

    /// Registers the handler of `topic`.
    pub(crate) fn answering(&self, topic: Topic, handler: Handler) {
        let topic = u64::from(topic as u8);
        self.handlers.lock().insert(topic, Arc::new(handler));
    }

    /// Whether a channel of this `kind` is open for calls to `to`.
    pub(super) fn is_connected(&self, to: ServerId, way: Way) -> bool {
        self.sessions.lock().for_calls(to, way).is_some()
    }

    async fn call(&self, to: ServerId, way: Way, item: Item) -> io::Result<Bytes> {
        let session = self.sessions.lock().for_calls(to, way);
        let Some(session) = session else {
            self.unreachable.lock().insert(to);
            return Err(away());
        };
        let answer = timeout(time_limit(&item), session.call(item));
        answer.await.map_err(|_| late())?
    }

    /// Handles a call from server `from`.
    pub(super) async fn answer(&self, from: ServerId, item: Item) -> io::Result<Bytes> {
        let limit = time_limit(&item);
        match item {
            Item::Raft(call) | Item::Ask(call) if identity::conflict(self.cluster_id(), call.cluster_id) => {
                Err(io::Error::other("the server belongs to another cluster"))
            }
            Item::Raft(Call { to, body, .. }) => {
                let seat = self.seats.lock().get(&to).cloned();
                let seat = seat.ok_or_else(|| io::Error::other("the raft group has no member on this server"))?;
                // Limit calls per group, so that a stuck group rejects calls instead of queueing them.
                let _place = seat.room.try_acquire().map_err(io::Error::other)?;
                let answer = timeout(limit, seat.member.answer_from(from, body));
                answer.await.map_err(|_| late())?
            }
            Item::Ask(Call { to, body, .. }) => {
                let handler = self.handlers.lock().get(&to).cloned();
                let handler = handler.ok_or_else(|| io::Error::other("no handler for this topic"))?;
                handler(from, body).await
            }
            _ => Err(io::Error::other("the frame is not a call")),
        }
    }
}

impl Transport for PeerTransport {
    async fn call(&self, to: ServerId, request: Bytes, way: Way) -> io::Result<Bytes> {
        if let Some(answer) = self.peers.answer_for_lost(to, self.group, &request) {
            return answer;
        }
        let call = Call {
            to: self.group,
            body: request,
            cluster_id: self.peers.cluster_id(),
        };
        self.peers.call(to, way, Item::Raft(call)).await
    }

    fn is_recovery_managed(&self) -> bool {
        natterjack_cluster::driver::is_stream(self.group) && quorum::manages_recovery(&self.peers.all())
    }
}
