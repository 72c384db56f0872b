//! Decides whether a replica may be the source of a snapshot.
//!
//! A snapshot omits damaged messages, and its receiver takes them for deleted. The sender would then repair itself from
//! that receiver, and the two would outvote the last intact replica. So a damaged replica sends a snapshot only once no
//! other voter can.

use std::collections::BTreeSet;
use std::io;

use natterjack_raft::member::ServerId;

use crate::rpc::{self, ask_all};
use crate::{LocalReplica as _, Node};

pub(super) async fn is_damaged<N: Node>(replica: &N::Replica) -> bool {
    let lost = replica.drive(|_, stream, _| stream.store().state().lost_msgs);
    lost.await.is_some_and(|count| count > 0)
}

/// Whether this server can send a complete snapshot of `group`, or may be able to once its replica is open.
pub(crate) async fn may_be_intact<N: Node>(node: &N, group: u64) -> bool {
    match node.replica(group) {
        Some(replica) => replica.needs_snapshot().is_none() && !is_damaged::<N>(&replica).await,
        None => node.local_id(group).is_some(),
    }
}

/// Fails unless every other voter has confirmed that it has no intact replica, or was removed from the cluster.
pub(super) async fn require_no_intact_peer<N: Node>(
    node: &N,
    group: u64,
    replica: &N::Replica,
) -> io::Result<()> {
    let cluster = node.meta().status().members.all();
    let voters = replica.raft_status().members.voters.into_iter().flatten();
    let others: BTreeSet<ServerId> = voters
        .filter(|id| *id != node.me() && cluster.contains(id))
        .collect();
    let replies = ask_all(node, &(&others & &node.online()), &rpc::MayBeIntact { group }).await;
    if others.iter().all(|id| replies.get(id) == Some(&false)) {
        return Ok(());
    }
    Err(io::Error::other(
        "the peer has damaged messages, and another replica may still have them",
    ))
}
