//! Receives the requests of other servers, and passes each to the part of this server that handles it.

use std::io;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use natterjack_broker::operator;
use natterjack_cluster::dispatch;
use natterjack_cluster::reconcile::recovery::LocalCopy;
use natterjack_cluster::reconcile::snapshots;
use natterjack_cluster::registry::Entry;
use natterjack_cluster::rpc::{self, EFFECT_TIMEOUT, Envelope, Inspect};
use natterjack_jsapi::stream::StreamConfig;
use natterjack_jsapi::{ApiError, json};
use natterjack_peers::Topic;
use natterjack_raft::member::ServerId;
use natterjack_stream_task::ReplicaDigest;
use tokio::time::timeout;

use super::super::JetStream;
use super::cluster_info;
use super::requests::{
    AccountUsage, Accounts, AccountsUsage, AddTombstone, ChangedNames, CheckConfig, ConsumerInfos,
    ConsumerRequest, DropTombstones, FetchAccount, Handover, ReplicaContent, SendInfo, StreamChange,
    StreamInfos, StreamSizes, TierAct, TierBytes, TierIsLocal, TierProgress, Tombstones, YieldConsumer,
};
use crate::reconcile::local_replicas::OpenReplica;
use crate::reconcile::node::ClusterNode;
use crate::stream::requests::Query;
use crate::stream::task::TaskRequest;
use crate::tier;

/// Initial interval of polling for the effect of a request.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Registers the handlers for RPCs and snapshot requests from other servers.
pub(crate) fn register_handlers(node: &Arc<ClusterNode>) {
    let (weak, peers) = (Arc::downgrade(node), Arc::downgrade(&node.peers));
    node.peers.register_handler(
        Topic::Meta,
        Box::new(move |from, body| {
            let (node, is_removed) = (
                weak.upgrade(),
                peers.upgrade().is_some_and(|peers| peers.is_removed()),
            );
            Box::pin(async move {
                let request = Envelope::decode(&body)?;
                match node {
                    Some(node) => RequestRouter { node: &node }.handle_request(from, request).await,
                    // A removed server stops only after it has handed over all replicas. Report that, so that no
                    // recovery waits for it.
                    None if is_removed && request.is::<Inspect>() => {
                        rpc::encode_reply::<Inspect>(&Some(LocalCopy::Nothing))
                    }
                    None => Err(not_running()),
                }
            })
        }),
    );
    let weak = Arc::downgrade(node);
    node.peers.register_handler(
        Topic::Snapshot,
        Box::new(move |_, body| {
            let node = weak.upgrade();
            Box::pin(async move { snapshots::answer(&*node.ok_or_else(not_running)?, body).await })
        }),
    );
}

/// Registers a handler that passes the reports of `topic` to the task of a stream that this server leads.
pub(crate) fn register_report_handler(
    node: &Arc<ClusterNode>,
    topic: Topic,
    to_request: fn(ServerId, Bytes) -> TaskRequest,
) {
    let weak = Arc::downgrade(node);
    let handler = move |from, body: Bytes| -> BoxFuture<'static, io::Result<Bytes>> {
        let node = Weak::clone(&weak);
        Box::pin(async move {
            let (group_id, _) = body
                .split_first_chunk::<8>()
                .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "a report without a group id"))?;
            let group_id = u64::from_le_bytes(*group_id);
            let node = node.upgrade();
            let replica = node.and_then(|node| node.local_replicas.get(group_id).filter(OpenReplica::leads));
            let replica = replica.ok_or_else(|| io::Error::other("this server is not the stream leader"))?;
            replica.stream.send(to_request(from, body.slice(8..)));
            Ok(Bytes::new())
        })
    };
    node.peers.register_handler(topic, Box::new(handler));
}

/// Polls `check` at growing intervals until it returns a value or [`EFFECT_TIMEOUT`] has passed.
async fn poll_until<T>(mut check: impl FnMut() -> Option<T>) -> Option<T> {
    let started_at = Instant::now();
    while started_at.elapsed() < EFFECT_TIMEOUT {
        if let Some(found) = check() {
            return Some(found);
        }
        let wait = POLL_INTERVAL.max(started_at.elapsed() / 8);
        tokio::time::sleep(wait).await;
    }
    None
}

/// Sends a response to a client. It follows the same route as the stream's interest, so the client can publish
/// immediately.
fn respond_to_client(jetstream: &JetStream, account: &str, reply: &str, response: &str) {
    if let Some(account) = jetstream.account(account) {
        let mut outbox = account.outbox();
        outbox.send_response(reply.as_bytes(), response.as_bytes());
        outbox.dispatcher.flush();
    }
}

fn not_running() -> io::Error {
    io::Error::other("JetStream is not running")
}

/// Handles the JSON requests of other servers.
#[derive(Clone, Copy)]
struct RequestRouter<'a> {
    node: &'a ClusterNode,
}

impl RequestRouter<'_> {
    async fn handle_request(self, from: ServerId, request: Envelope) -> io::Result<Bytes> {
        let jetstream = self.node.jetstream().map_err(io::Error::other)?;
        dispatch!(request {
            SendInfo(r) => self.info_when_applied(r.group, r.index, r.change).await.inspect(|info| respond_to_client(&jetstream, &r.account, &r.reply, info)),
            CheckConfig(r) => self.validate_config(r.group, &r.config).await,
            StreamInfos(r) => self.stream_infos(r.groups).await,
            AccountUsage(r) => self.node.usage().account_usage(&jetstream, &r.account).await,
            AccountsUsage(r) => self.node.usage().accounts_usage(&jetstream, &r.accounts),
            ConsumerRequest(r) => self.node.remote_consumers().handle_consumer_request(r).await,
            ConsumerInfos(r) => self.node.remote_consumers().local_consumer_infos(r.group, r.names, r.applied).await,
            Handover(r) => self.node.handovers().on_handover(from, r.group, r.request).await,
            YieldConsumer(r) => self.node.remote_consumers().yield_consumer(r.group, r.consumer, r.to),
            AddTombstone(r) => self.node.tombstones().commit_entry(&Entry::AddTombstone { group: r.group, consumer: r.consumer }).await,
            Tombstones(r) => self.node.tombstones().list(r.group),
            DropTombstones(r) => self.node.tombstones().commit_entry(&Entry::DropTombstones { group: r.group, upto: r.upto }).await,
            ChangedNames(r) => self.node.consumer_names.led_updates_since(self.node, r.since),
            ReplicaContent(r) => self.replica_digest(r.group).await,
            StreamSizes(_) => self.node.usage().led_stream_sizes(),
            FetchAccount(r) => operator::ensure_account(&self.node.host.broker, &r.account).await,
            Accounts(_) => jetstream.enabled_accounts(),
            TierIsLocal(r) => tier::peers::is_local(&jetstream, self.node, r.group),
            TierBytes(r) => tier::peers::local_usage(&jetstream, &r.account, &r.tier),
            TierProgress(r) => tier::progress::of_led(&jetstream, self.node, r.group, None).await,
            TierAct(r) => tier::progress::of_led(&jetstream, self.node, r.group, Some(r.action)).await,
        });
        rpc::answer(self.node, from, request).await
    }

    async fn stream_infos(self, groups: Vec<u64>) -> Vec<(u64, String)> {
        let mut infos = Vec::new();
        for group in groups {
            let responds = |replica: &OpenReplica| replica.leads() || replica.responds_without_quorum();
            if let Some(replica) = self.node.local_replicas.get(group).filter(responds)
                && let Some(info) = cluster_info::stream_list_entry(self.node, group, &replica.stream).await
            {
                infos.push((group, String::from_utf8_lossy(&info).into_owned()));
            }
        }
        infos
    }

    async fn replica_digest(self, group: u64) -> Option<ReplicaDigest> {
        self.node.local_replicas.get(group)?.digest().await
    }

    /// Returns the stream's info once meta log entry `index` has taken effect, if this server leads the stream.
    async fn info_when_applied(self, group: u64, index: u64, change: StreamChange) -> Option<String> {
        let check = || match self.node.local_replicas.get(group)? {
            replica if self.node.view().has_assigned_config(group, &replica) => Some(Some(replica)),
            replica if replica.is_led_elsewhere(self.node.peers.me()) => Some(None),
            _ => None,
        };
        let ready = async {
            self.node.meta.wait_applied(index).await;
            poll_until(check).await
        };
        let replica = timeout(EFFECT_TIMEOUT, ready).await.ok()???;
        let out = cluster_info::stream_response(self.node, group, &replica.stream, change).await?;
        String::from_utf8(out).ok()
    }

    async fn validate_config(self, group: u64, config: &str) -> Option<String> {
        let replica = self.node.local_replicas.get(group).filter(OpenReplica::leads)?;
        let config: StreamConfig = json::from_slice(config.as_bytes()).ok()?;
        let checked = replica
            .stream
            .ask(|reply| Query::CheckConfig {
                config: Box::new(config),
                reply,
            })
            .await?;
        let encode_error = |error: ApiError| {
            let mut out = Vec::new();
            error.encode(&mut out);
            String::from_utf8_lossy(&out).into_owned()
        };
        Some(checked.err().map_or_else(String::new, encode_error))
    }
}
