//! Decides whether a replica may be the source of a snapshot.
//!
//! A snapshot omits damaged messages, and its receiver takes them for deleted. The sender would then repair itself from
//! that receiver, and the two would outvote the last intact replica. So a damaged replica sends a snapshot only once no
//! other voter can. It serves the voter with the highest last sequence first, since that voter may have intact copies
//! of the damaged messages.

use std::collections::BTreeSet;
use std::io;

use natterjack_raft::member::ServerId;
use natterjack_store::{MsgStore, Seq};

use crate::rpc::{self, ask_all};
use crate::{LocalReplica as _, Node};

/// Whether a snapshot for a receiver with the messages up to `have` would lack any. A mark before the first message says
/// that this replica may have evicted other messages than its peers.
pub(crate) fn would_omit(store: &dyn MsgStore, have: Seq) -> bool {
    let first = store.state().first_seq;
    store
        .lost(usize::MAX)
        .iter()
        .any(|seq| *seq > have || *seq < first)
}

/// Whether this server can send a complete snapshot, or may be able to once its replica is open or has caught up.
pub(crate) async fn may_be_intact<N: Node>(node: &N, request: rpc::MayBeIntact) -> bool {
    let Some(replica) = node.replica(request.group) else {
        return node.local_id(request.group).is_some();
    };
    let state = replica.drive(|_, stream, _| stream.store().state());
    state.await.is_none_or(|state| {
        // A diverged replica requests all messages (`have` is 0). Counting it as ahead would block its own request.
        let is_ahead = state.last_seq.0 > request.have && !replica.has_diverged();
        state.lost_msgs == 0 && (is_ahead || replica.needs_snapshot().is_none())
    })
}

/// Fails unless every other voter has confirmed that it has no intact replica, or was removed from the cluster. The
/// snapshot's receiver has the messages up to `have`.
pub(super) async fn require_no_intact_peer<N: Node>(
    node: &N,
    group: u64,
    replica: &N::Replica,
    have: Seq,
) -> io::Result<()> {
    let Some(member) = replica.member() else {
        return Err(io::Error::other("the peer's replica is suspended"));
    };
    let cluster = node.meta().status().members.all();
    let voters = member.status().members.voters.into_iter().flatten();
    let others: BTreeSet<ServerId> = voters
        .filter(|id| *id != node.me() && cluster.contains(id))
        .collect();
    let request = rpc::MayBeIntact { group, have: have.0 };
    let replies = ask_all(node, &(&others & &node.online()), &request).await;
    if others.iter().all(|id| replies.get(id) == Some(&false)) {
        return Ok(());
    }
    Err(io::Error::other(
        "the peer has damaged messages, and another replica may still have them",
    ))
}
