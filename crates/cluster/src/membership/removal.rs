//! Removes a server from the cluster. Streams wait for a member that is offline, but not for a removed one. So a running
//! server stays a member until the others have its data, and may be stopped at any time.

use std::sync::Arc;
use std::time::Duration;

use natterjack_jsapi::{ApiError, errors};
use natterjack_raft::member::{Members, ServerId};
use natterjack_store::seeded;

use crate::assignment::moves;
use crate::meta::MetaState;
use crate::node::Node;
use crate::registry::{Assigned, Entry};
use crate::rpc::{self, ask, ask_leader};
use crate::runtime::{AsyncRuntime, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a stream may be unable to move, because it has no leader or is assigned to a removed server.
const STALLED_TIMEOUT: Duration = Duration::from_secs(15);

/// On the meta leader, removes `server` from the cluster. If it is online, that waits until its streams have moved.
///
/// # Errors
/// 10202 while another change is in progress, or if a later request takes this one over. 10008 when this server loses the
/// leadership, and 10075 if a stream cannot move. The server is then still a member.
pub async fn remove_server<N: Node>(node: &N, server: ServerId) -> Result<(), ApiError> {
    let meta = node.meta();
    let turn = node
        .is_online(server)
        .then(|| Turn::take(node, server))
        .transpose()?;
    if let Some(turn) = &turn {
        moves::evacuate(node, server).await?;
        await_moves(turn, server).await?;
    } else {
        check_no_move(node, server).await?;
    }
    let Members {
        mut voters,
        mut learners,
    } = meta.status().members;
    let mut voters = voters.pop().unwrap_or_default();
    voters.remove(&server);
    learners.remove(&server);
    meta.membership.lock().removed.insert(server, meta.uptime());
    let rest = Members {
        voters: vec![voters],
        learners,
    };
    if meta.member().change_members(&rest).await.is_err() {
        meta.membership.lock().removed.remove(&server);
        return Err(errors::CLUSTER_SERVER_MEMBER_CHANGE_INFLIGHT);
    }
    let _may_be_offline = ask(node, server, &rpc::Removed).await;
    Ok(())
}

/// Fails if the offline `server` had the only copy of a stream that was moving off it. The request may only repeat one that
/// was meant to keep the data.
async fn check_no_move<N: Node>(node: &N, server: ServerId) -> Result<(), ApiError> {
    for assigned in moving_off(node, server) {
        if moves::is_stranded(node, &assigned).await {
            return Err(cannot_move(
                &assigned,
                "the server has stopped. Start it, or cancel the move to give up the messages",
            ));
        }
    }
    Ok(())
}

/// The streams that `server` alone had before their last change, and that are no longer assigned to it.
pub fn moving_off(node: &impl Node, server: ServerId) -> Vec<Arc<Assigned>> {
    node.meta().read(|registry| {
        let was_sole = |group| {
            registry
                .origin(group)
                .is_some_and(|origin| origin.members.iter().eq([&server]))
        };
        let moving = registry
            .streams()
            .filter(|a| !a.members.contains(&server) && was_sole(a.group));
        moving.cloned().collect()
    })
}

fn cannot_move(assigned: &Assigned, why: &str) -> ApiError {
    let (account, name) = (&assigned.account, &assigned.config.name);
    let text = format!(
        "{}: stream '{account} > {name}' cannot move: {why}",
        errors::PEER_REMAP.description
    );
    tracing::warn!("A server is not removed: {text}");
    ApiError {
        description: text.into(),
        ..errors::PEER_REMAP
    }
}

/// The running server that is being removed, and so gets no new replicas.
pub(crate) fn leaving(node: &impl Node) -> Option<ServerId> {
    node.meta().membership.lock().leaving.0
}

/// Whether `entry` gives a new replica to a server that has begun to leave, or has left, since it was chosen.
pub(crate) fn adds_departing_server<Rt: AsyncRuntime>(meta: &MetaState<Rt>, entry: &Entry) -> bool {
    let added = match entry {
        Entry::Create(assigned) => assigned.members.clone(),
        Entry::Place { group, members, .. } => match meta.assigned(*group) {
            Some(assigned) => members - &assigned.members,
            None => return false,
        },
        _ => return false,
    };
    let (leaving, members) = (meta.membership.lock().leaving.0, meta.status().members.all());
    let is_departing = |id: &ServerId| leaving == Some(*id) || !members.contains(id);
    added.iter().any(is_departing) && !seeded::has("choice-unchecked")
}

/// The right to wait for a server's streams. Two servers that leave at once would move their streams to each other.
struct Turn<'a, N: Node> {
    node: &'a N,
    number: u64,
}

impl<'a, N: Node> Turn<'a, N> {
    fn take(node: &'a N, server: ServerId) -> Result<Self, ApiError> {
        let (leaving, number) = &mut node.meta().membership.lock().leaving;
        if *leaving.get_or_insert(server) != server {
            return Err(errors::CLUSTER_SERVER_MEMBER_CHANGE_INFLIGHT);
        }
        *number += 1;
        Ok(Self {
            node,
            number: *number,
        })
    }

    fn check(&self) -> Result<(), ApiError> {
        let meta = self.node.meta();
        if meta.membership.lock().leaving.1 != self.number {
            return Err(errors::CLUSTER_SERVER_MEMBER_CHANGE_INFLIGHT);
        }
        meta.is_leader().then_some(()).ok_or(errors::CLUSTER_NOT_AVAIL)
    }
}

impl<N: Node> Drop for Turn<'_, N> {
    fn drop(&mut self) {
        let (leaving, number) = &mut self.node.meta().membership.lock().leaving;
        leaving.take_if(|_| *number == self.number);
    }
}

/// Waits until `server` has no replica of any stream, including those that are placed on it meanwhile.
async fn await_moves<N: Node>(turn: &Turn<'_, N>, server: ServerId) -> Result<(), ApiError> {
    let (meta, mut checked) = (turn.node.meta(), None);
    loop {
        // An assignment that was chosen before the removal began may not be committed yet.
        let proposed = meta.last_proposal();
        while meta.has_pending_proposal(proposed) && !seeded::has("proposals-unawaited") {
            sleep::<N::Rt>(POLL_INTERVAL).await;
        }
        turn.check()?;
        let index = meta.applied();
        let changed: Vec<u64> = meta.read(|registry| {
            registry
                .streams()
                .filter(|a| Some(a.placed) > checked)
                .map(|a| a.group)
                .collect()
        });
        if changed.is_empty() || seeded::has("removal-unawaited") {
            return Ok(());
        }
        // The server must know its assignments before it is asked what it stores.
        let _applied = ask(turn.node, server, &rpc::AwaitApplied { index }).await;
        for group in changed {
            await_move(turn, server, group).await?;
        }
        checked = Some(index);
    }
}

/// Waits until `server` has no replica of `group`. It deletes that once the stream has continued without it.
async fn await_move<N: Node>(turn: &Turn<'_, N>, server: ServerId, group: u64) -> Result<(), ApiError> {
    let (node, meta) = (turn.node, turn.node.meta());
    let (mut led_at, mut placed_at) = (meta.uptime(), meta.uptime());
    while let Some(assigned) = meta.assigned(group) {
        turn.check()?;
        let why = if assigned.members.contains(&server) {
            let Err(error) = moves::move_elsewhere(node, &assigned, server).await else {
                continue;
            };
            error.description
        } else if ask(node, server, &rpc::Stores { group }).await == Some(false) {
            break;
        } else if !node.is_online(server) {
            "the server has stopped".into()
        } else if meta.uptime() > led_at + STALLED_TIMEOUT {
            "it has no leader".into()
        } else if meta.uptime() > placed_at + STALLED_TIMEOUT {
            // `server` may be the stream's only possible home, but no stream is assigned to it until this removal ends.
            "its new server was removed, and there is no other".into()
        } else {
            if ask_leader(node, &assigned, &rpc::Voters { group })
                .await
                .is_some()
            {
                led_at = meta.uptime();
            }
            if assigned.members.is_subset(&meta.status().members.all()) {
                placed_at = meta.uptime();
            }
            sleep::<N::Rt>(POLL_INTERVAL).await;
            continue;
        };
        return Err(cannot_move(&assigned, &why));
    }
    Ok(())
}
