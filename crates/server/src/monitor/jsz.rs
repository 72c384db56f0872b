//! `/jsz`: JetStream.

use std::sync::Arc;

use natterjack_broker::broker::Broker;
use natterjack_jetstream_server::stream::Stream;
use natterjack_jetstream_server::{ClusterNode, JsAccount, MetaGroup, peer_infos};
use natterjack_jsapi::GoTime;
use natterjack_jsapi::account::{AccountInfo, ApiStats};
use natterjack_jsapi::cluster::InGroup;
use natterjack_net::format::{extend, to_json};
use natterjack_raft::member::server_key;
use serde_json::{Map, Value, json};

use super::query::Query;
use super::{HttpError, bad_request, varz, with_server_id};
use crate::server::Server;

/// Error for a `leader-only` request to a server that is not the meta leader.
const NOT_LEADER: &str = "filtered response: not leader";

/// The optional sections that the query requests.
#[derive(Clone, Copy)]
#[expect(clippy::struct_excessive_bools, reason = "each is an option of the page")]
struct Include {
    streams: bool,
    consumers: bool,
    config: bool,
    raft: bool,
    /// Only streams that this server leads.
    leader_only: bool,
}

impl Include {
    fn parse(query: &Query) -> Result<Self, HttpError> {
        Ok(Self {
            streams: query.flag("streams")? || query.flag("consumers")?,
            consumers: query.flag("consumers")?,
            config: query.flag("config")?,
            raft: query.flag("raft")?,
            leader_only: query.flag("stream-leader-only")?,
        })
    }
}

/// A clustered stream: the meta group that assigned it, and its raft group.
#[derive(Clone, Copy)]
struct Clustered<'a> {
    node: &'a ClusterNode,
    /// Number of the stream's raft group.
    group: u64,
}

/// Adds the consumers of `stream`; `clustered` is set in a cluster.
async fn consumers(stream: &Stream, clustered: Option<Clustered<'_>>, include: Include, detail: &mut Value) {
    let (mut entries, mut raft_groups) = (Vec::new(), Vec::new());
    for (mut consumer, since) in stream.known_consumers_with_since().await {
        // Tools add up the backlog of all servers, so only the one that serves the consumer reports it.
        if clustered.is_some() && since.is_none() {
            consumer.info.num_pending = 0;
        }
        let mut entry = to_json(&consumer.info);
        if let Some(Clustered { node, group }) = clustered {
            let mut cluster = node.view().known_consumer_group_info(group, &consumer);
            if !cluster.raft_group.is_empty() {
                cluster.leader_since = since;
                raft_groups.push(json!({"name": consumer.info.name, "raft_group": cluster.raft_group}));
            }
            entry = to_json(&InGroup::new(consumer.info, &cluster));
        }
        if !include.config
            && let Some(fields) = entry.as_object_mut()
        {
            fields.shift_remove("config");
        }
        entries.push(entry);
    }
    if !entries.is_empty() {
        detail["consumer_detail"] = entries.into();
    }
    if include.raft && !raft_groups.is_empty() {
        detail["consumer_raft_groups"] = raft_groups.into();
    }
}

async fn stream(server: &Server, stream: &Stream, include: Include) -> Value {
    let mut detail = json!({
        "name": stream.name,
        "created": stream.created.to_string(),
        "cluster": {"leader": server.broker.name},
    });
    let jetstream = server.jetstream();
    let (mut raft_group, mut clustered) = (None, None);
    if let Some(node) = jetstream.as_ref().and_then(|jetstream| jetstream.cluster_node()) {
        let number = node.local_replicas.group_of(stream).unwrap_or_default();
        clustered = Some(Clustered { node, group: number });
        detail["cluster"] = to_json(&node.view().stream_group_info(number));
        let assigned = node.meta.read(|registry| registry.group(number).cloned());
        raft_group = assigned
            .filter(|_| include.raft)
            .map(|assigned| assigned.raft_group());
    }
    if include.config {
        detail["config"] = to_json(&*stream.config());
    }
    detail["state"] = to_json(&*stream.state.lock());
    if include.consumers {
        consumers(stream, clustered, include, &mut detail).await;
    }
    let config = stream.config();
    if config.mirror.is_some() || !config.sources.is_empty() {
        let (mirror, sources) = stream.source_infos().await;
        if let Some(mirror) = mirror {
            detail["mirror"] = to_json(&mirror);
        }
        if !sources.is_empty() {
            detail["sources"] = sources.iter().map(to_json).collect();
        }
    }
    if let Some(name) = raft_group {
        detail["stream_raft_group"] = name.into();
    }
    detail
}

/// The usage of `accounts`. In a cluster it is that of all servers, to which their limits apply.
pub(super) async fn usage(server: &Server, accounts: &[Arc<JsAccount>]) -> Vec<AccountInfo> {
    let jetstream = server.jetstream();
    match jetstream.as_ref().and_then(|jetstream| jetstream.cluster_node()) {
        Some(node) => node.usage().account_infos(accounts).await,
        None => accounts.iter().map(|account| account.info()).collect(),
    }
}

/// The details of one account.
async fn account(server: &Server, account: &JsAccount, info: AccountInfo, include: Include) -> Value {
    let mut detail = json!({
        "name": account.account.tag(),
        "id": &*account.account.name,
        "memory": info.memory,
        "storage": info.storage,
        // nats-server reports an unlimited reservation as -1 cast to unsigned.
        "reserved_memory": info.limits.max_memory.cast_unsigned(),
        "reserved_storage": info.limits.max_storage.cast_unsigned(),
        "accounts": 0,
        "ha_assets": 0,
        "api": to_json(&ApiStats { level: 0, ..info.api }),
    });
    if include.streams {
        let mut details = Vec::new();
        for js_stream in account.streams() {
            if include.leader_only && !js_stream.is_leader() {
                continue;
            }
            details.push(stream(server, &js_stream, include).await);
        }
        if !details.is_empty() {
            detail["stream_detail"] = details.into();
        }
    }
    detail
}

/// The `/jsz` details of the account `name`.
pub(crate) async fn account_page(server: &Server, name: &str, query: &Query) -> Result<Value, HttpError> {
    if !server.broker.has_jetstream() {
        return Err(bad_request("jetstream not enabled".to_owned()));
    }
    let mut page = page(server, query).await?;
    match page.pointer_mut("/account_details/0") {
        Some(detail) => Ok(detail.take()),
        None if server.broker.accounts.get(name).is_some() => {
            Err(bad_request(format!("account {name:?} not jetstream enabled")))
        }
        None => Err(bad_request(format!("account {name:?} not found"))),
    }
}

/// The last snapshot of the meta state, and the changes since.
fn snapshot(group: &MetaGroup) -> Value {
    let saving = group.snapshot_stats();
    let mut snapshot = json!({
        "pending_entries": saving.changes,
        "pending_size": saving.bytes,
        "last_time": saving.last.unwrap_or(GoTime::ZERO).to_string(),
    });
    if saving.last.is_some() {
        snapshot["last_duration"] = u64::try_from(saving.took.as_nanos()).unwrap_or(u64::MAX).into();
    }
    snapshot
}

/// The meta group, in a cluster.
pub(crate) fn meta_cluster(server: &Server) -> Option<Value> {
    let jetstream = server.jetstream()?;
    let group = jetstream.meta_group()?;
    let (status, peers) = (group.status(), group.peers.all());
    let members = status.members.all();
    let mut cluster = Map::new();
    cluster.insert("name".into(), group.cluster_name().into());
    // A leader without a quorum is not reported.
    let has_quorum = group.is_current() || group.peers.is_rescuing();
    if let Some(leader) = status.leader.filter(|_| has_quorum) {
        let name = peers
            .iter()
            .find(|peer| peer.id == leader)
            .map(|peer| peer.name.as_str());
        cluster.insert("leader".into(), name.unwrap_or_default().into());
        cluster.insert("peer".into(), server_key(leader).into());
    }
    let size = members.len();
    let others = peer_infos(members, Some(group.peers.me()), &status, &peers);
    let others: Vec<Value> = others.iter().map(to_json).collect();
    cluster.insert("replicas".into(), others.into());
    let voters = status
        .members
        .voters
        .iter()
        .map(std::collections::BTreeSet::len)
        .max();
    let rest = json!({
        "cluster_size": size, "quorum_needed": voters.unwrap_or(0) / 2 + 1,
    });
    extend(&mut cluster, rest);
    if group.peers.is_rescuing() {
        cluster.insert("rescue".into(), true.into());
    }
    let accounts = jetstream.accounts();
    let pending: usize = accounts.iter().map(|account| account.queued_requests()).sum();
    let infos: usize = accounts
        .iter()
        .map(|account| account.queued_info_requests())
        .sum();
    // More requests may have arrived between the two counts.
    let infos = infos.min(pending);
    let rest = json!({
        "pending": pending, "pending_requests": pending - infos, "pending_infos": infos,
        "snapshot": snapshot(group),
    });
    extend(&mut cluster, rest);
    Some(cluster.into())
}

/// The response of a server without JetStream.
fn disabled_page(broker: &Broker) -> Value {
    let mut page = Map::new();
    let stats = json!({
        "memory": 0, "storage": 0, "reserved_memory": 0, "reserved_storage": 0, "accounts": 0, "ha_assets": 0,
        "api": to_json(&ApiStats::default()),
    });
    extend(&mut page, stats);
    let rest = json!({
        "disabled": true, "config": {"max_memory": 0, "max_storage": 0},
        "streams": 0, "consumers": 0, "messages": 0, "bytes": 0, "total": 0,
    });
    extend(&mut page, with_server_id(broker, rest));
    page.into()
}

/// Whether the request is `leader-only`, and this server is not the meta leader.
pub(crate) fn is_filtered_by_leader_only(server: &Server, query: &Query) -> Result<bool, HttpError> {
    let leads = server
        .jetstream()
        .is_some_and(|jetstream| jetstream.meta_group().is_none_or(|group| group.is_leader()));
    Ok(query.flag("leader-only")? && !leads)
}

/// Builds `/jsz`.
pub(crate) async fn page(server: &Server, query: &Query) -> Result<Value, HttpError> {
    let broker = &server.broker;
    let include = Include::parse(query)?;
    if is_filtered_by_leader_only(server, query)? {
        return Err(bad_request(NOT_LEADER.to_owned()));
    }
    if let Some(jetstream) = server.jetstream() {
        jetstream.wait_for_state().await;
    }
    let Some((config, stats)) = varz::jetstream(server) else {
        return Ok(disabled_page(broker));
    };
    let (offset, limit) = (query.number("offset", 0)?, query.number("limit", 0)?);
    let mut enabled = server.jetstream().map(|j| j.accounts()).unwrap_or_default();
    enabled.retain(|account| account.is_enabled());
    let (mut streams, mut consumers, mut messages, mut bytes) = (0, 0, 0, 0);
    let (mut led_streams, mut led_consumers) = (0, 0);
    for stream in enabled.iter().flat_map(|account| account.streams()) {
        let state = stream.state.lock();
        streams += 1;
        consumers += state.consumer_count;
        messages += state.messages;
        bytes += state.bytes;
        if stream.is_leader() {
            // A consumer is counted on its stream's leader, even if another server serves it.
            led_streams += 1;
            led_consumers += state.consumer_count;
        }
    }
    let mut page = Map::new();
    extend(&mut page, stats);
    extend(&mut page, with_server_id(broker, json!({"config": config})));
    page.insert("limits".into(), varz::jetstream_limits(broker));
    page.insert("streams".into(), streams.into());
    if include.raft {
        page.insert("streams_leader".into(), led_streams.into());
    }
    page.insert("consumers".into(), consumers.into());
    if include.raft {
        page.insert("consumers_leader".into(), led_consumers.into());
    }
    extend(&mut page, json!({"messages": messages, "bytes": bytes}));
    if let Some(cluster) = meta_cluster(server) {
        page.insert("meta_cluster".into(), cluster);
    }
    let total = enabled.len();
    if let Some(wanted) = query.text("acc") {
        enabled.retain(|account| &*account.account.name == wanted);
    } else if include.streams || query.flag("accounts")? {
        let limit = usize::try_from(limit).ok().filter(|limit| *limit > 0);
        let offset = usize::try_from(offset).unwrap_or(0);
        enabled.drain(..offset.min(total));
        enabled.truncate(limit.unwrap_or(total));
    } else {
        enabled.clear();
    }
    let mut details = Vec::new();
    for (js_account, info) in enabled.iter().zip(usage(server, &enabled).await) {
        details.push(account(server, js_account, info, include).await);
    }
    if !details.is_empty() {
        page.insert("account_details".into(), details.into());
    }
    page.insert("total".into(), total.into());
    Ok(Value::Object(page))
}
