//! Operator requests that change the servers of a stream: move, scale, cancel, remove a peer and evacuate. They run on
//! the meta leader, and return nats-server's errors.
//!
//! A move has three stages:
//!
//! 1. The meta leader commits the new assignment. The meta state keeps the previous servers as the stream's *origin*.
//! 2. The new servers open empty replicas, and the stream's leader makes them voters once they have caught up. A leader
//!    that is no longer assigned transfers the leadership, and its successor removes it.
//! 3. Each previous server deletes its replica, once an assigned leader confirms that the group continues without it.
//!
//! This module performs only the first stage. The [reconciler](crate::reconcile) derives the others from the assignment
//! and the group's membership, so a move resumes after any crash. A cancellation assigns the stream to its origin
//! again.
//!
//! Invariant: no replica is deleted while the group may still need its vote or its data.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use natterjack_jsapi::stream::StreamConfig;
use natterjack_jsapi::{ApiError, errors};
use natterjack_raft::member::ServerId;
use natterjack_store::seeded;

use super::placement::{check_growth, choose, choose_for_move, choose_near, reserving};
use super::{by_preference, servers_of};
use crate::Node;
use crate::registry::{Assigned, Entry};
use crate::rpc::{self, ask, ask_all, ask_leader, await_leader};

/// How long to wait for a stream's leader to report its voters. A move may begin with an election.
const VOTERS_TIMEOUT: Duration = Duration::from_secs(2);

/// Servers of a stream except `leaving`.
fn others(assigned: &Assigned, leaving: ServerId) -> Vec<ServerId> {
    assigned
        .members
        .iter()
        .copied()
        .filter(|id| *id != leaving)
        .collect()
}

/// Commits a stream's new `config`, and the reassignment that it implies. `cluster` is the requester's cluster. Returns
/// the index of the meta entry.
pub async fn update<N: Node>(
    node: &N,
    assigned: &Assigned,
    config: StreamConfig,
    cluster: Option<&str>,
) -> Result<u64, ApiError> {
    // A stream that only drops its placement stays where it is.
    let is_move = config.placement.is_some() && config.placement != assigned.config.placement;
    let is_scaled = config.num_replicas != assigned.config.num_replicas;
    let replicas = usize::try_from(config.num_replicas).unwrap_or(1);
    if !is_move {
        check_growth(node, assigned, &config).await?;
    }
    // Block repairs: between the two entries of a scale-down, the stream appears to lack replicas.
    let _no_repairs = node.meta().assigning.read().await;
    if is_move || is_scaled || replicas > assigned.members.len() {
        if is_changing(node, assigned).await {
            let was_moved = |before: &BTreeSet<ServerId>| before.len() == assigned.members.len();
            let is_moving = node.meta().read(|registry| {
                registry
                    .origin(assigned.group)
                    .is_some_and(|origin| was_moved(&origin.members))
            });
            return Err(if is_move || is_moving {
                errors::STREAM_MOVE_IN_PROGRESS
            } else {
                errors::STREAM_RECONFIGURE_IN_PROGRESS
            });
        }
        match (is_move, is_scaled) {
            (true, true) => return Err(errors::STREAM_MOVE_AND_SCALE),
            (true, false) => {
                let needs = reserving(node, &assigned.account, &config);
                assign(node, assigned, &choose_near(node, cluster, &needs).await?).await?
            }
            (false, _) => scale(node, assigned, &config, replicas).await?,
        }
    }
    let entry = Entry::Configure {
        group: assigned.group,
        seen: assigned.version,
        config: Box::new(config),
    };
    node.meta().commit(&entry, errors::CLUSTER_NOT_AVAIL).await
}

async fn scale<N: Node>(
    node: &N,
    assigned: &Assigned,
    config: &StreamConfig,
    replicas: usize,
) -> Result<(), ApiError> {
    let leader = ask_leader(
        node,
        assigned,
        &rpc::Voters {
            group: assigned.group,
        },
    )
    .await;
    let mut kept = by_preference(
        node,
        assigned,
        leader.as_ref().map_or(assigned.preferred, |(id, _)| *id),
    );
    let dropped = kept.split_off(replicas.min(kept.len()));
    let needs = reserving(node, &assigned.account, config);
    assign(node, assigned, &choose(node, &needs, &kept, &[]).await?).await?;
    if leader.is_none() {
        abandon(node, assigned, &dropped).await;
    }
    Ok(())
}

/// Declares those of `servers` that are offline as lost, so that a stream without a quorum can recover without them.
async fn abandon<N: Node>(node: &N, assigned: &Assigned, servers: &[ServerId]) {
    let servers: BTreeSet<ServerId> = servers
        .iter()
        .copied()
        .filter(|id| !node.is_online(*id))
        .collect();
    if !servers.is_empty() {
        ask_all(
            node,
            &node.online(),
            &rpc::Abandon {
                group: assigned.group,
                servers,
            },
        )
        .await;
    }
}

/// Whether a stream's voters still differ from its assignment.
async fn is_changing<N: Node>(node: &N, assigned: &Assigned) -> bool {
    let is_unreachable = servers_of(node, assigned).is_disjoint(&node.online());
    if node
        .meta()
        .read(|registry| registry.origin(assigned.group).is_none())
        || is_unreachable
    {
        return false;
    }
    let voters = await_leader(
        node,
        assigned,
        &rpc::Voters {
            group: assigned.group,
        },
        VOTERS_TIMEOUT,
    )
    .await;
    voters.is_some_and(|voters| voters != assigned.members)
}

/// Whether a stream waits for the offline server that had its only copy: its new servers are online, and none leads.
pub(crate) async fn is_stranded<N: Node>(node: &N, assigned: &Assigned) -> bool {
    let group = assigned.group;
    let origin = node
        .meta()
        .read(|registry| Some(Vec::from_iter(registry.origin(group)?.members.iter().copied())));
    matches!(origin.as_deref(), Some([sole]) if !node.is_online(*sole))
        && assigned.members.iter().all(|id| node.is_online(*id))
        && ask_leader(node, assigned, &rpc::Voters { group }).await.is_none()
}

/// Cancels a move or a change of replicas: the stream returns to its previous servers. Returns the entry's index.
pub async fn cancel<N: Node>(node: &N, assigned: &Assigned) -> Result<u64, ApiError> {
    let none = errors::STREAM_RECONFIGURE_NOT_IN_PROGRESS;
    if !is_changing(node, assigned).await && !is_stranded(node, assigned).await {
        return Err(none);
    }
    let _no_repairs = node.meta().assigning.read().await;
    node.meta()
        .commit(
            &Entry::Return {
                group: assigned.group,
            },
            none,
        )
        .await
}

/// Whether a stream is moving to all new servers, and still led by a previous one.
pub(super) async fn is_still_at_origin<N: Node>(node: &N, assigned: &Assigned) -> bool {
    let is_complete_move = node.meta().read(|registry| {
        registry
            .origin(assigned.group)
            .is_some_and(|origin| origin.members.is_disjoint(&assigned.members))
    });
    if !is_complete_move || seeded::has("origin-forgotten") {
        return false;
    }
    let leader = ask_leader(
        node,
        assigned,
        &rpc::Voters {
            group: assigned.group,
        },
    )
    .await;
    leader.is_some_and(|(id, _)| !assigned.members.contains(&id))
}

/// Cancels a move that has lost one of its target servers.
pub(super) async fn return_to_origin<N: Node>(node: &N, assigned: &Assigned) -> Result<(), ApiError> {
    let (account, name, group) = (&assigned.account, &assigned.config.name, assigned.group);
    node.meta()
        .commit(&Entry::Return { group }, errors::STREAM_NOT_FOUND)
        .await?;
    tracing::warn!(
        "The move of stream '{account} > {name}' is cancelled: one of its new servers was removed"
    );
    Ok(())
}

/// Replaces the server `leaving` of a stream. With `may_shrink`, the stream loses a replica if there is no replacement.
async fn replace<N: Node>(
    node: &N,
    assigned: &Assigned,
    leaving: ServerId,
    may_shrink: bool,
) -> Result<(), ApiError> {
    if is_still_at_origin(node, assigned).await {
        return return_to_origin(node, assigned).await;
    }
    let staying = others(assigned, leaving);
    let needs = reserving(node, &assigned.account, &assigned.config);
    let members = match choose(node, &needs, &staying, &[leaving]).await {
        Err(_) if may_shrink && !staying.is_empty() => staying,
        chosen => chosen?,
    };
    assign(node, assigned, &members).await
}

/// Replaces one server of a stream. If that server is offline and the stream needs its replica, the stream waits for
/// it.
pub async fn evacuate_peer<N: Node>(node: &N, assigned: &Assigned, server: ServerId) -> Result<(), ApiError> {
    match replace(node, assigned, server, false).await {
        Err(error) if error != errors::CLUSTER_NOT_AVAIL => Err(errors::PEER_REMAP),
        outcome => outcome,
    }
}

/// Replaces one server of a stream. If that server is offline, its replica is abandoned.
pub async fn remove_peer<N: Node>(node: &N, assigned: &Assigned, server: ServerId) -> Result<(), ApiError> {
    evacuate_peer(node, assigned, server).await?;
    abandon(node, assigned, &[server]).await;
    Ok(())
}

/// Replaces `server` in a stream with a server that has `tags`. If its cluster has no replacement, the whole stream
/// moves to another cluster.
pub async fn move_off<N: Node>(
    node: &N,
    assigned: &Assigned,
    server: ServerId,
    tags: &[String],
) -> Result<(), ApiError> {
    if !assigned.members.contains(&server) {
        return Err(errors::CLUSTER_PEER_NOT_MEMBER);
    }
    if is_changing(node, assigned).await {
        return Err(errors::STREAM_MOVE_IN_PROGRESS);
    }
    // The tags apply to this move only.
    let mut config = assigned.config.clone();
    config
        .placement
        .get_or_insert_default()
        .tags
        .extend_from_slice(tags);
    let needs = reserving(node, &assigned.account, &config);
    let members = choose_for_move(node, &needs, &others(assigned, server), server).await?;
    assign(node, assigned, &members).await
}

/// Moves a stream off a server that is being removed: as [`evacuate`] does, or else to any other cluster.
pub(crate) async fn move_elsewhere<N: Node>(
    node: &N,
    assigned: &Assigned,
    server: ServerId,
) -> Result<(), ApiError> {
    let replaced = replace(node, assigned, server, true).await;
    if replaced.is_ok() || assigned.members.len() > 1 {
        return replaced;
    }
    let mut config = assigned.config.clone();
    config.num_replicas = 1;
    assign(
        node,
        assigned,
        &choose_for_move(node, &reserving(node, &assigned.account, &config), &[], server).await?,
    )
    .await
}

/// Moves all streams off a server. A stream without a replacement loses that replica, unless it is the last one.
pub async fn evacuate<N: Node>(node: &N, server: ServerId) -> Result<(), ApiError> {
    let _offline = ask(node, server, &rpc::Evacuated).await;
    let _no_repairs = node.meta().assigning.read().await;
    let streams: Vec<Arc<Assigned>> = node.meta().read(|registry| {
        registry
            .streams()
            .filter(|a| a.members.contains(&server))
            .cloned()
            .collect()
    });
    for assigned in streams {
        if replace(node, &assigned, server, true).await == Err(errors::CLUSTER_NOT_AVAIL) {
            return Err(errors::CLUSTER_NOT_AVAIL);
        }
    }
    Ok(())
}

/// Assigns a stream to `members`. The first is the preferred leader.
async fn assign<N: Node>(node: &N, assigned: &Assigned, members: &[ServerId]) -> Result<(), ApiError> {
    let _no_repairs = node.meta().assigning.read().await;
    node.meta()
        .commit(&assigned.placed_on(members), errors::STREAM_NOT_FOUND)
        .await
        .map(drop)
}
