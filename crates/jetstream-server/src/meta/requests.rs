//! RPCs between servers about streams and consumers, and their handlers. All other RPCs belong to the control plane in
//! `natterjack-cluster`.
//!
//! Requests travel as JSON. The quoted names, the field names and the variant names are the wire format and must not
//! change.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use natterjack_broker::operator;
use natterjack_cluster::reconcile::recovery::LocalCopy;
use natterjack_cluster::reconcile::snapshots;
use natterjack_cluster::rpc::{self, EFFECT_TIMEOUT, Envelope, Inspect, Rpc};
use natterjack_cluster::{dispatch, requests};
use natterjack_jetstream::meta::Entry;
use natterjack_jsapi::stream::StreamConfig;
use natterjack_jsapi::{ApiError, json};
use natterjack_net::clock;
use natterjack_peers::Topic;
use natterjack_raft::member::ServerId;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::super::JetStream;
use super::cluster_info;
use super::consumer_names::{Cursor, NameUpdates};
use super::group::MetaGroup;
use super::handover::HandoverRequest;
use crate::reconcile::divergence::ReplicaDigest;
use crate::reconcile::local_replicas::OpenReplica;

/// Initial interval of polling for the effect of a request.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

requests! {
    /// Asks a stream's leader to send the stream info to the client at `reply`, once meta log entry `index` has taken
    /// effect.
    pub(crate) SendInfo = "Served" { account: String, reply: String, group: u64, index: u64, change: StreamChange } -> Option<String>;
    /// Waits until the receiver has removed its replica of the stream that meta log entry `index` deleted.
    pub(crate) AwaitDeleted = "Gone" { group: u64, index: u64 } -> bool;
    /// Asks a stream's leader to validate a config in JSON. The reply is an API error in JSON, or empty if the config
    /// is valid.
    pub(crate) CheckConfig = "Check" { group: u64, config: String } -> Option<String>;
    /// Returns the infos of those `groups` that the receiver leads, or responds for while they have no quorum.
    pub(crate) StreamInfos = "Infos" { groups: Vec<u64> } -> Vec<(u64, String)>;
    /// Returns the usage of those streams of an account that the receiver leads.
    pub(crate) AccountUsage = "Uses" { account: String } -> UsageReport;
    /// The same for several accounts, in the given order.
    pub(crate) AccountsUsage = "UsesOfAll" { accounts: Vec<String> } -> Vec<UsageReport>;
    /// An API request that a stream's leader forwards to the server that serves the consumer.
    pub(crate) ConsumerRequest = "Consumer" {
        group: u64,
        consumer: String,
        /// The subject without the API prefix, and the body.
        request: (String, String),
        /// The applied index of the stream's leader, which the reply must reflect.
        #[serde(default)]
        applied: u64,
    } -> Option<String>;
    /// Returns the names and infos of the given consumers, which the receiver serves.
    pub(crate) ConsumerInfos = "Consumers" { group: u64, names: Vec<String>, #[serde(default)] applied: u64 } -> Vec<(String, String)>;
    /// A step in the handover of a stream or consumer.
    pub(crate) Handover = "Handover" { group: u64, request: HandoverRequest } -> Option<bool>;
    /// Asks the leader of a consumer's own raft group to transfer the leadership.
    pub(crate) YieldConsumer = "Yield" { group: u64, consumer: u32, to: ServerId } -> ();
    /// Asks the meta leader to add a consumer's tombstone. The reply is `false` if it existed already.
    pub(crate) AddTombstone = "Doom" { group: u64, consumer: String } -> Option<bool>;
    /// Returns the meta leader's tombstones for a stream: consumer names with their log indexes.
    pub(crate) Tombstones = "Doomed" { group: u64 } -> Option<BTreeMap<String, u64>>;
    /// Asks the meta leader to drop a stream's tombstones up to log index `upto`.
    pub(crate) DropTombstones = "Bury" { group: u64, upto: u64 } -> Option<bool>;
    /// Asks the meta leader to record durable consumers. The reply is the entry's index.
    pub(crate) RecordDurables = "Durables" { group: u64, changes: Vec<(String, Option<String>)> } -> Option<u64>;
    /// Returns the consumer names that have changed since the cursor, for the streams that the receiver leads.
    pub(crate) ChangedNames = "ConsumerNames" { since: Cursor } -> NameUpdates;
    pub(crate) ReplicaContent = "Content" { group: u64 } -> Option<ReplicaDigest>;
    /// Returns the group ids and sizes of the streams that the receiver leads for accounts with storage limits.
    pub(crate) StreamSizes = "Sizes" -> Vec<(u64, u64)>;
    /// Asks the receiver to fetch an account that a client has logged in to on the sender.
    pub(crate) FetchAccount = "Fetch" { account: String } -> ();
    /// Returns the receiver's accounts that have JetStream enabled.
    pub(crate) Accounts = "Accounts" -> Vec<String>;
}

/// The change that a [`SendInfo`] reports, which selects the response type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum StreamChange {
    Created,
    /// The stream was restored, or an identical one existed already.
    Existing,
    /// The config or the peers changed.
    Updated,
    #[serde(rename = "Returned")]
    MoveCancelled,
}

/// Usage of an account on one server.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct UsageReport {
    /// Group id, bytes and number of consumers of each stream that the server leads.
    pub(crate) streams: Vec<(u64, u64, u64)>,
    /// Total and failed API requests.
    pub(crate) api: (u64, u64),
    /// For accounts with tiers: a group id, a replica count that differs from the stream's, and the number of consumers
    /// with that count.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) other_tiers: Vec<(u64, i64, u64)>,
}

/// Polls `check` at growing intervals until it returns a value or [`EFFECT_TIMEOUT`] has passed.
async fn poll_until<T>(mut check: impl FnMut() -> Option<T>) -> Option<T> {
    let started_at = Instant::now();
    while started_at.elapsed() < EFFECT_TIMEOUT {
        if let Some(found) = check() {
            return Some(found);
        }
        let wait = POLL_INTERVAL.max(started_at.elapsed() / 8);
        clock::pause(wait).await;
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

impl MetaGroup {
    /// Sends an RPC to `server`, which may be this server. Returns `None` if there is no reply.
    pub(crate) async fn send_request<R: Rpc>(&self, server: ServerId, request: &R) -> Option<R::Reply> {
        rpc::ask(self, server, request).await
    }

    /// Registers the handlers for RPCs and snapshot requests from other servers.
    pub(crate) fn register_handlers(self: &Arc<Self>) {
        let (weak, peers) = (Arc::downgrade(self), Arc::downgrade(&self.peers));
        self.peers.register_handler(
            Topic::Meta,
            Box::new(move |from, body| {
                let (meta, is_removed) = (
                    weak.upgrade(),
                    peers.upgrade().is_some_and(|peers| peers.is_removed()),
                );
                Box::pin(async move {
                    let request = Envelope::decode(&body)?;
                    match meta {
                        Some(meta) => meta.handle_request(from, request).await,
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
        let weak = Arc::downgrade(self);
        self.peers.register_handler(
            Topic::Snapshot,
            Box::new(move |_, body| {
                let meta = weak.upgrade();
                Box::pin(async move { snapshots::answer(&*meta.ok_or_else(not_running)?, body).await })
            }),
        );
    }

    async fn handle_request(&self, from: ServerId, request: Envelope) -> io::Result<Bytes> {
        let jetstream = self.jetstream().map_err(io::Error::other)?;
        dispatch!(request {
            SendInfo(r) => self.info_when_applied(r.group, r.index, r.change).await.inspect(|info| respond_to_client(&jetstream, &r.account, &r.reply, info)),
            AwaitDeleted(r) => self.wait_for_removal(r.group, r.index).await,
            CheckConfig(r) => self.validate_config(r.group, &r.config).await,
            StreamInfos(r) => self.stream_infos(r.groups).await,
            AccountUsage(r) => self.account_usage(&jetstream, &r.account).await,
            AccountsUsage(r) => self.accounts_usage(&jetstream, &r.accounts),
            ConsumerRequest(r) => self.handle_consumer_request(r).await,
            ConsumerInfos(r) => self.local_consumer_infos(r.group, r.names, r.applied).await,
            Handover(r) => self.on_handover(from, r.group, r.request).await,
            YieldConsumer(r) => self.yield_consumer(r.group, r.consumer, r.to),
            AddTombstone(r) => self.commit_tombstone_entry(&Entry::Doom { group: r.group, consumer: r.consumer }).await,
            Tombstones(r) => self.tombstones(r.group),
            DropTombstones(r) => self.commit_tombstone_entry(&Entry::Bury { group: r.group, upto: r.upto }).await,
            RecordDurables(r) => self.propose(&Entry::Durables { group: r.group, changes: r.changes }).await.map(|(index, _)| index),
            ChangedNames(r) => self.consumer_name_updates(r.since),
            ReplicaContent(r) => self.replica_digest(r.group).await,
            StreamSizes(_) => self.led_stream_sizes(),
            FetchAccount(r) => operator::ensure_account(&self.host.broker, &r.account).await,
            Accounts(_) => jetstream.enabled_accounts(),
        });
        rpc::answer(self, from, request).await
    }

    /// Waits until the local replica of `group`, which meta log entry `index` deleted, is closed.
    async fn wait_for_removal(&self, group: u64, index: u64) -> bool {
        self.wait_applied(index).await;
        let removed = poll_until(|| self.local_replicas.get(group).is_none().then_some(())).await;
        removed.is_some()
    }

    async fn stream_infos(&self, groups: Vec<u64>) -> Vec<(u64, String)> {
        let mut infos = Vec::new();
        for group in groups {
            let responds = |replica: &OpenReplica| replica.leads() || replica.responds_without_quorum();
            if let Some(replica) = self.local_replicas.get(group).filter(responds)
                && let Some(info) = cluster_info::stream_list_entry(self, group, &replica.stream).await
            {
                infos.push((group, String::from_utf8_lossy(&info).into_owned()));
            }
        }
        infos
    }

    async fn replica_digest(&self, group: u64) -> Option<ReplicaDigest> {
        self.local_replicas.get(group)?.digest().await
    }

    /// Returns the stream's info once meta log entry `index` has taken effect, if this server leads the stream.
    async fn info_when_applied(&self, group: u64, index: u64, change: StreamChange) -> Option<String> {
        let check = || match self.local_replicas.get(group)? {
            replica if self.has_assigned_config(group, &replica) => Some(Some(replica)),
            replica if replica.is_led_elsewhere(self.peers.me()) => Some(None),
            _ => None,
        };
        let ready = async {
            self.wait_applied(index).await;
            poll_until(check).await
        };
        let replica = timeout(EFFECT_TIMEOUT, ready).await.ok()???;
        let out = cluster_info::stream_response(self, group, &replica.stream, change).await?;
        String::from_utf8(out).ok()
    }

    async fn validate_config(&self, group: u64, config: &str) -> Option<String> {
        let replica = self.local_replicas.get(group).filter(OpenReplica::leads)?;
        let config: StreamConfig = json::from_slice(config.as_bytes()).ok()?;
        let checked = replica
            .stream
            .execute(move |task| task.group.check_consumers(&config))
            .await?;
        let encode_error = |error: ApiError| {
            let mut out = Vec::new();
            error.encode(&mut out);
            String::from_utf8_lossy(&out).into_owned()
        };
        Some(checked.err().map_or_else(String::new, encode_error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round_trip<R: Rpc>(json: &str) {
        let request: R = Envelope::decode(json.as_bytes()).unwrap().open().unwrap();
        assert_eq!(rpc::encode(&request).unwrap(), json);
    }

    #[test]
    fn requests_keep_their_wire_format() {
        round_trip::<SendInfo>(
            r#"{"Served":{"account":"A","reply":"r","group":1,"index":2,"change":"Created"}}"#,
        );
        round_trip::<AwaitDeleted>(r#"{"Gone":{"group":1,"index":2}}"#);
        round_trip::<CheckConfig>(r#"{"Check":{"group":1,"config":"{}"}}"#);
        round_trip::<StreamInfos>(r#"{"Infos":{"groups":[1]}}"#);
        round_trip::<AccountUsage>(r#"{"Uses":{"account":"A"}}"#);
        round_trip::<ConsumerRequest>(
            r#"{"Consumer":{"group":1,"consumer":"c","request":["a","b"],"applied":2}}"#,
        );
        round_trip::<ConsumerInfos>(r#"{"Consumers":{"group":1,"names":["c"],"applied":2}}"#);
        round_trip::<YieldConsumer>(r#"{"Yield":{"group":1,"consumer":2,"to":3}}"#);
        round_trip::<AddTombstone>(r#"{"Doom":{"group":1,"consumer":"c"}}"#);
        round_trip::<Tombstones>(r#"{"Doomed":{"group":1}}"#);
        round_trip::<DropTombstones>(r#"{"Bury":{"group":1,"upto":2}}"#);
        round_trip::<ChangedNames>(r#"{"ConsumerNames":{"since":{"run":1,"number":2}}}"#);
        round_trip::<ReplicaContent>(r#"{"Content":{"group":1}}"#);
        round_trip::<StreamSizes>(r#""Sizes""#);
        round_trip::<FetchAccount>(r#"{"Fetch":{"account":"A"}}"#);
        round_trip::<Accounts>(r#""Accounts""#);
    }
}
