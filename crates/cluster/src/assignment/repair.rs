//! The meta leader's repair of assignments.
//!
//! A periodic task compares each assignment with the cluster's membership and the stream's replica count. It replaces
//! removed servers, adds servers to under-replicated streams, and drops surplus ones. On request, [`recreate`] also
//! restarts a stream of which no server has a replica.
//!
//! Each repair is a single meta entry, so it is atomic, and a new meta leader continues from the meta state alone. The
//! periodic task skips a stream while an operator request is changing assignments, or if the assignment has changed
//! since it was read.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use natterjack_jsapi::errors;
use natterjack_raft::member::ServerId;
use natterjack_store::seeded;
use rand::seq::SliceRandom as _;
use tokio::sync::RwLockWriteGuard;

use super::placement::{choose, choose_near, reserving};
use super::{by_preference, moves};
use crate::registry::{Assigned, Entry};
use crate::rpc::{self, ask_all};
use crate::runtime::{AsyncRuntime as _, sleep};
use crate::{Node, Notice};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Number of polling rounds between attempts to refill under-replicated streams.
const REFILL_ROUNDS: u64 = 4;
/// Maximum number of streams that are repaired in one round.
const STREAMS_MAX: usize = 100;

pub(crate) async fn run<N: Node>(node: Weak<N>) {
    for round in 0_u64.. {
        sleep::<N::Rt>(POLL_INTERVAL).await;
        let Some(node) = node.upgrade() else { return };
        if !node.meta().is_leader() {
            continue;
        }
        let cluster = node.meta().status().members.all();
        for assigned in sample(&*node, |assigned| !assigned.members.is_subset(&cluster)) {
            let _retried_later = replace_removed(&*node, &assigned, &cluster).await;
        }
        if round % REFILL_ROUNDS == 0 && !seeded::has("never-refilled") {
            refill_all(&*node, &cluster).await;
            for assigned in sample(&*node, |assigned| {
                assigned.members.len() > configured_replicas(assigned)
            }) {
                let _retried_later = shrink(&*node, &assigned).await;
            }
        }
    }
}

fn configured_replicas(assigned: &Assigned) -> usize {
    usize::try_from(assigned.config.num_replicas).unwrap_or(0).max(1)
}

/// Returns a random sample of the `wanted` streams, so that streams which cannot be repaired do not starve the rest.
fn sample<N: Node>(node: &N, wanted: impl Fn(&Assigned) -> bool) -> Vec<Arc<Assigned>> {
    let mut streams: Vec<_> = node
        .meta()
        .read(|registry| registry.streams().filter(|s| wanted(s)).cloned().collect());
    streams.shuffle(&mut N::Rt::thread_rng());
    streams.truncate(STREAMS_MAX);
    streams
}

/// Locks out requests that change assignments. Returns `None` if one is running, or if `assigned` is outdated.
fn lock_unchanged<'a>(node: &'a impl Node, assigned: &Assigned) -> Option<RwLockWriteGuard<'a, ()>> {
    let guard = node.meta().assigning.try_write().ok()?;
    (*node.meta().assigned(assigned.group)? == *assigned).then_some(guard)
}

async fn assign<N: Node>(node: &N, assigned: &Assigned, servers: &[ServerId]) -> Option<u64> {
    let _unchanged = lock_unchanged(node, assigned)?;
    node.meta()
        .commit(&assigned.placed_on(servers), errors::STREAM_NOT_FOUND)
        .await
        .ok()
}

/// Returns `kept` plus as many of the missing servers as can be found, or `None` if none can.
async fn add_servers<N: Node>(
    node: &N,
    assigned: &Assigned,
    kept: &[ServerId],
    excluded: &[ServerId],
) -> Option<Vec<ServerId>> {
    let mut config = reserving(node, &assigned.account, &assigned.config);
    while usize::try_from(config.num_replicas).is_ok_and(|count| count > kept.len()) {
        match choose(node, &config, kept, excluded).await {
            Ok(servers) if kept.iter().all(|id| servers.contains(id)) => return Some(servers),
            _ => config.num_replicas -= 1,
        }
    }
    None
}

/// Replaces the removed servers of a stream. Without replacements the stream has fewer replicas until it is refilled.
async fn replace_removed<N: Node>(node: &N, assigned: &Assigned, cluster: &BTreeSet<ServerId>) -> Option<()> {
    if moves::is_still_at_origin(node, assigned).await {
        let _unchanged = lock_unchanged(node, assigned)?;
        return moves::return_to_origin(node, assigned).await.ok();
    }
    let (kept, removed): (Vec<ServerId>, Vec<ServerId>) =
        assigned.members.iter().partition(|id| cluster.contains(id));
    let servers = match add_servers(node, assigned, &kept, &removed).await {
        Some(servers) => servers,
        None if !kept.is_empty() => kept,
        // The stream's whole cluster is gone.
        None => {
            let mut config = reserving(node, &assigned.account, &assigned.config);
            config.num_replicas = 1;
            choose_near(node, None, &config).await.ok()?
        }
    };
    assign(node, assigned, &servers).await.map(drop)
}

async fn refill_all<N: Node>(node: &N, cluster: &BTreeSet<ServerId>) {
    let under_replicated = sample(node, |s| {
        s.members.len() < configured_replicas(s).min(cluster.len())
    });
    if under_replicated.is_empty() {
        return;
    }
    let mut available = ask_all(node, cluster, &rpc::TakesReplicas).await;
    available.retain(|_, accepts| *accepts);
    let available: BTreeSet<ServerId> = available.into_keys().collect();
    for assigned in under_replicated {
        if !available.is_subset(&assigned.members) {
            let excluded = Vec::from_iter(&(cluster - &available) - &assigned.members);
            let _retried_later = refill(node, &assigned, &excluded).await;
        }
    }
}

async fn refill<N: Node>(node: &N, assigned: &Assigned, excluded: &[ServerId]) -> Option<()> {
    let kept = Vec::from_iter(assigned.members.iter().copied());
    let servers = add_servers(node, assigned, &kept, excluded).await?;
    // An earlier change has to finish first.
    let leader = rpc::ask_leader(
        node,
        assigned,
        &rpc::Voters {
            group: assigned.group,
        },
    )
    .await;
    leader.filter(|(_, voters)| *voters == assigned.members)?;
    assign(node, assigned, &servers).await?;
    tracing::info!(
        "Stream '{} > {}' has {} of {} replicas: adding {}",
        assigned.account,
        assigned.config.name,
        kept.len(),
        configured_replicas(assigned),
        servers.len() - kept.len()
    );
    Some(())
}

/// Drops the surplus servers of an interrupted scale-up, whose meta leader failed before it committed the new
/// configuration.
async fn shrink<N: Node>(node: &N, assigned: &Assigned) -> Option<u64> {
    let (leader, _) = rpc::ask_leader(
        node,
        assigned,
        &rpc::Voters {
            group: assigned.group,
        },
    )
    .await?;
    let mut servers = by_preference(node, assigned, leader);
    servers.truncate(configured_replicas(assigned));
    assign(node, assigned, &servers).await
}

/// Recreates a stream under a new group, from the longest copy that awaits import, or else empty.
pub(crate) async fn recreate<N: Node>(node: &N, request: rpc::Recreate) -> Option<bool> {
    let rpc::Recreate { group, placed } = request;
    let assigned = node.meta().assigned(group)?;
    let (account, name) = (&assigned.account, &assigned.config.name);
    let imports = rpc::ImportLastSeq {
        account: account.clone(),
        name: name.clone(),
    };
    let imports = ask_all(node, &node.meta().status().members.all(), &imports).await;
    let import = imports
        .into_iter()
        .filter_map(|(id, last_seq)| Some((last_seq?, id)))
        .max();
    let servers = import.map_or_else(
        || by_preference(node, &assigned, assigned.preferred),
        |(_, id)| vec![id],
    );
    let entry = Entry::Recreate {
        group,
        placed,
        preferred: *servers.first()?,
        members: servers.into_iter().collect(),
    };
    for entry in [Entry::before_recreation(group), entry] {
        node.meta().commit(&entry, errors::STREAM_NOT_FOUND).await.ok()?;
    }
    let from = if import.is_some() {
        "from an imported copy"
    } else {
        "without messages"
    };
    tracing::error!(
        "Stream '{account} > {name}' is recreated {from}: no server of the cluster has a replica with data"
    );
    node.notify(Notice::Recreated(&assigned));
    Some(true)
}
