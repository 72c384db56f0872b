//! What a tiered stream's leader asks other servers, and their answers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use natterjack_cluster::assignment::servers_of;
use natterjack_cluster::rpc::Rpc;
use natterjack_raft::member::ServerId;
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::JetStream;
use crate::meta::requests::{TierBytes, TierIsLocal};
use crate::reconcile::node::ClusterNode;
use crate::stream::Stream;

const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an account's usage of a tier is cached.
const USAGE_AGE_MAX: Duration = Duration::from_secs(5);

/// The bytes that accounts have in tiers, by account and tier.
#[derive(Debug, Default)]
pub(crate) struct UsageCache(Mutex<BTreeMap<(String, String), SharedUsage>>);

/// Locked while it is gathered, so that concurrent callers share one round of requests.
type SharedUsage = Arc<tokio::sync::Mutex<Usage>>;

#[derive(Debug, Default)]
struct Usage {
    gathered_at: Option<Instant>,
    /// The size of each stream's pieces, by raft group.
    bytes: BTreeMap<u64, u64>,
}

/// The replies of those `servers` that are online and answer in time.
pub(super) async fn ask_each<R: Rpc>(
    node: &ClusterNode,
    servers: &BTreeSet<ServerId>,
    request: &R,
) -> Vec<R::Reply> {
    let mut calls = Vec::new();
    for server in servers & &node.peers.online_servers() {
        calls.push(timeout(REPLY_TIMEOUT, node.send_request(server, request)));
    }
    join_all(calls).await.into_iter().flatten().flatten().collect()
}

/// Whether all other replicas of `stream` confirm that they have every message on disk.
pub(crate) async fn are_local(jetstream: &JetStream, stream: &Stream) -> bool {
    if !stream.is_replica {
        return true;
    }
    let Some(node) = jetstream.cluster_node() else {
        return false;
    };
    let group = node.local_replicas.group_of(stream);
    let Some(assigned) = group.and_then(|group| node.meta.assigned(group)) else {
        return false;
    };
    // The servers that a stream has moved from stay in the meta state and may be gone for good, so ask them only if they
    // are online.
    let mut servers = &servers_of(&**node, &assigned) & &node.peers.online_servers();
    servers.extend(&assigned.members);
    servers.extend(stream.raft_status().members.all());
    servers.remove(&node.peers.me());
    let group = assigned.group;
    let replies = ask_each(node, &servers, &TierIsLocal { group }).await;
    replies.len() == servers.len() && replies.into_iter().all(|is_local| is_local)
}

/// Handles [`TierIsLocal`].
pub(crate) fn is_local(jetstream: &JetStream, node: &ClusterNode, group: u64) -> bool {
    if let Some(replica) = node.local_replicas.get(group) {
        return replica.stream.is_tier_local();
    }
    let assigned = node.meta.assigned(group);
    assigned.is_some_and(|assigned| !assigned.members.contains(&node.peers.me()))
        && jetstream.catalog.read(|catalog| catalog.replica(group).is_none())
}

/// Handles [`TierBytes`]. A standalone stream has the group 0.
pub(crate) fn local_usage(jetstream: &JetStream, account: &str, tier: &str) -> Vec<(u64, u64)> {
    let streams = jetstream.account(account).map(|account| account.all_streams());
    let usage = |stream: Arc<Stream>| {
        let group = match jetstream.cluster_node() {
            Some(node) => node.local_replicas.group_of(&stream)?,
            None => 0,
        };
        let manifest = stream.manifest();
        let in_tier = manifest.filter(|manifest| manifest.tier == tier);
        Some((group, in_tier.map_or(0, |manifest| manifest.remote_bytes())))
    };
    streams.into_iter().flatten().filter_map(usage).collect()
}

/// The size of the pieces that the streams of `account` have in `tier`. The sizes of streams without a replica on this
/// server may be a few seconds old.
pub(crate) async fn account_bytes(jetstream: &JetStream, account: &str, tier: &str) -> u64 {
    let Some(node) = jetstream.cluster_node() else {
        let sizes = local_usage(jetstream, account, tier).into_iter();
        return sizes.map(|(_, bytes)| bytes).fold(0, u64::saturating_add);
    };
    let key = (account.to_owned(), tier.to_owned());
    let cached = Arc::clone(jetstream.tier_usage.0.lock().entry(key).or_default());
    let mut usage = cached.lock().await;
    if usage.gathered_at.is_none_or(|at| at.elapsed() >= USAGE_AGE_MAX) {
        let request = TierBytes {
            account: account.to_owned(),
            tier: tier.to_owned(),
        };
        let replies = ask_each(node, &node.peers.online_servers(), &request).await;
        let mut reported: Vec<(u64, u64)> = replies.into_iter().flatten().collect();
        // The largest report of each stream counts, and an offline stream keeps its last size.
        reported.sort_unstable();
        usage.bytes.extend(reported);
        node.meta
            .read(|registry| usage.bytes.retain(|group, _| registry.group(*group).is_some()));
        usage.gathered_at = Some(Instant::now());
    }
    usage.bytes.extend(local_usage(jetstream, account, tier));
    usage.bytes.values().copied().fold(0, u64::saturating_add)
}
