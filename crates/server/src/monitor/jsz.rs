//! `/jsz`: JetStream.

use std::sync::Arc;

use natterjack_jsapi::GoTime;
use natterjack_jsapi::account::{AccountInfo, ApiStats};
use natterjack_jsapi::cluster::InGroup;
use natterjack_raft::member::server_key;
use serde_json::{Map, Value, json};

use super::query::Query;
use super::{Refusal, bad, embed, extend, varz, with_id};
use crate::jetstream::stream::Stream;
use crate::jetstream::{JsAccount, MetaGroup, members_of};
use crate::server::Server;

/// Error for a `leader-only` request to a server that is not the meta leader.
const NOT_LEADER: &str = "filtered response: not leader";

/// The optional sections that the query requests.
#[derive(Clone, Copy)]
#[expect(clippy::struct_excessive_bools, reason = "each is an option of the page")]
struct Show {
    streams: bool,
    consumers: bool,
    config: bool,
    raft: bool,
    /// Only streams that this server leads.
    led: bool,
}

/// A clustered stream: the meta group that assigned it, and its raft group.
#[derive(Clone, Copy)]
struct Listed<'a> {
    list: &'a MetaGroup,
    /// Number of the stream's raft group.
    group: u64,
}

/// Adds the consumers of `stream`; `clustered` is set in a cluster.
async fn consumers(stream: &Stream, listed: Option<Listed<'_>>, show: Show, detail: &mut Value) {
    let (mut shown, mut raft_groups) = (Vec::new(), Vec::new());
    for (mut seen, since) in stream.seen_consumers_since().await {
        // Tools add up the backlog of all servers, so only the one that serves the consumer reports it.
        if listed.is_some() && since.is_none() {
            seen.info.num_pending = 0;
        }
        let mut one = embed(&seen.info);
        if let Some(Listed { list, group }) = listed {
            let mut of = list.of_seen(group, &seen);
            if !of.raft_group.is_empty() {
                of.leader_since = since;
                raft_groups.push(json!({"name": seen.info.name, "raft_group": of.raft_group}));
            }
            one = embed(&InGroup::new(seen.info, &of));
        }
        if !show.config
            && let Some(fields) = one.as_object_mut()
        {
            fields.shift_remove("config");
        }
        shown.push(one);
    }
    if !shown.is_empty() {
        detail["consumer_detail"] = shown.into();
    }
    if show.raft && !raft_groups.is_empty() {
        detail["consumer_raft_groups"] = raft_groups.into();
    }
}

async fn stream(server: &Server, stream: &Stream, show: Show) -> Value {
    let mut detail = json!({
        "name": stream.name,
        "created": stream.created.to_string(),
        "cluster": {"leader": server.name},
    });
    let jetstream = server.jetstream();
    let (mut raft_group, mut listed) = (None, None);
    if let Some(group) = jetstream.as_ref().and_then(|jetstream| jetstream.group()) {
        let of = group.held.group_of(stream).unwrap_or_default();
        listed = Some(Listed {
            list: group,
            group: of,
        });
        detail["cluster"] = embed(&group.of_stream(of));
        let assigned = group.read(|registry| registry.group(of).cloned());
        raft_group = assigned
            .filter(|_| show.raft)
            .map(|assigned| assigned.raft_group());
    }
    if show.config {
        detail["config"] = embed(&*stream.config());
    }
    detail["state"] = embed(&*stream.state.lock());
    if show.consumers {
        consumers(stream, listed, show, &mut detail).await;
    }
    let config = stream.config();
    if config.mirror.is_some() || !config.sources.is_empty() {
        let (mirror, sources) = stream.origins().await;
        if let Some(mirror) = mirror {
            detail["mirror"] = embed(&mirror);
        }
        if !sources.is_empty() {
            detail["sources"] = sources.iter().map(embed).collect();
        }
    }
    if let Some(name) = raft_group {
        detail["stream_raft_group"] = name.into();
    }
    detail
}

/// The usage of `accounts`. In a cluster it is that of all servers, to which their limits apply.
async fn usage(server: &Server, accounts: &[Arc<JsAccount>]) -> Vec<AccountInfo> {
    let jetstream = server.jetstream();
    match jetstream.as_ref().and_then(|jetstream| jetstream.group()) {
        Some(group) => group.account_infos(accounts).await,
        None => accounts.iter().map(|account| account.info()).collect(),
    }
}

/// The details of one account.
async fn account(server: &Server, account: &JsAccount, info: AccountInfo, show: Show) -> Value {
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
        "api": embed(&ApiStats { level: 0, ..info.api }),
    });
    if show.streams {
        let mut details = Vec::new();
        for one in account.streams() {
            if show.led && !one.serves() {
                continue;
            }
            details.push(stream(server, &one, show).await);
        }
        if !details.is_empty() {
            detail["stream_detail"] = details.into();
        }
    }
    detail
}

/// The `/jsz` details of the account `name`.
pub(crate) async fn of_account(server: &Server, name: &str, query: &Query) -> Result<Value, Refusal> {
    if server.jetstream().is_none() {
        return Err(bad("jetstream not enabled".to_owned()));
    }
    let mut page = page(server, query).await?;
    match page.pointer_mut("/account_details/0") {
        Some(detail) => Ok(detail.take()),
        None if server.accounts.get(name).is_some() => {
            Err(bad(format!("account {name:?} not jetstream enabled")))
        }
        None => Err(bad(format!("account {name:?} not found"))),
    }
}

/// The last snapshot of the meta state, and the changes since.
fn snapshot(group: &MetaGroup) -> Value {
    let saving = group.saving();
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
    let group = jetstream.group()?;
    let (status, peers) = (group.status(), group.peers.all());
    let members = status.members.all();
    let mut cluster = Map::new();
    cluster.insert("name".into(), group.cluster().into());
    // A leader without a quorum is not reported.
    let decides = group.is_current() || group.peers.is_rescuing();
    if let Some(leader) = status.leader.filter(|_| decides) {
        let name = peers
            .iter()
            .find(|peer| peer.id == leader)
            .map(|peer| peer.name.as_str());
        cluster.insert("leader".into(), name.unwrap_or_default().into());
        cluster.insert("peer".into(), server_key(leader).into());
    }
    let size = members.len();
    let others = members_of(members, Some(group.peers.me()), &status, &peers);
    let others: Vec<Value> = others.iter().map(embed).collect();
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
    let pending: usize = accounts.iter().map(|account| account.requests_waiting()).sum();
    let infos: usize = accounts.iter().map(|account| account.infos_waiting()).sum();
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
fn off(server: &Server) -> Value {
    let mut page = Map::new();
    let stats = json!({
        "memory": 0, "storage": 0, "reserved_memory": 0, "reserved_storage": 0, "accounts": 0, "ha_assets": 0,
        "api": embed(&ApiStats::default()),
    });
    extend(&mut page, stats);
    let rest = json!({
        "disabled": true, "config": {"max_memory": 0, "max_storage": 0},
        "streams": 0, "consumers": 0, "messages": 0, "bytes": 0, "total": 0,
    });
    extend(&mut page, with_id(server, rest));
    page.into()
}

/// Whether the request is `leader-only`, and this server is not the meta leader.
pub(crate) fn is_for_leader(server: &Server, query: &Query) -> Result<bool, Refusal> {
    let leads = server
        .jetstream()
        .is_some_and(|jetstream| jetstream.group().is_none_or(|group| group.leads()));
    Ok(query.switch("leader-only")? && !leads)
}

/// Builds `/jsz`.
pub(crate) async fn page(server: &Server, query: &Query) -> Result<Value, Refusal> {
    let show = Show {
        streams: query.switch("streams")? || query.switch("consumers")?,
        consumers: query.switch("consumers")?,
        config: query.switch("config")?,
        raft: query.switch("raft")?,
        led: query.switch("stream-leader-only")?,
    };
    if is_for_leader(server, query)? {
        return Err(bad(NOT_LEADER.to_owned()));
    }
    if let Some(jetstream) = server.jetstream() {
        jetstream.shown().await;
    }
    let Some((config, stats)) = varz::jetstream(server) else {
        return Ok(off(server));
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
        if stream.serves() {
            // A consumer is counted on its stream's leader, even if another server serves it.
            led_streams += 1;
            led_consumers += state.consumer_count;
        }
    }
    let mut page = Map::new();
    extend(&mut page, stats);
    extend(&mut page, with_id(server, json!({"config": config})));
    page.insert("limits".into(), varz::jetstream_limits(server));
    page.insert("streams".into(), streams.into());
    if show.raft {
        page.insert("streams_leader".into(), led_streams.into());
    }
    page.insert("consumers".into(), consumers.into());
    if show.raft {
        page.insert("consumers_leader".into(), led_consumers.into());
    }
    extend(&mut page, json!({"messages": messages, "bytes": bytes}));
    if let Some(cluster) = meta_cluster(server) {
        page.insert("meta_cluster".into(), cluster);
    }
    let total = enabled.len();
    if let Some(wanted) = query.text("acc") {
        enabled.retain(|account| &*account.account.name == wanted);
    } else if show.streams || query.switch("accounts")? {
        let limit = usize::try_from(limit).ok().filter(|limit| *limit > 0);
        let offset = usize::try_from(offset).unwrap_or(0);
        enabled.drain(..offset.min(total));
        enabled.truncate(limit.unwrap_or(total));
    } else {
        enabled.clear();
    }
    let mut details = Vec::new();
    for (one, info) in enabled.iter().zip(usage(server, &enabled).await) {
        details.push(account(server, one, info, show).await);
    }
    if !details.is_empty() {
        page.insert("account_details".into(), details.into());
    }
    page.insert("total".into(), total.into());
    Ok(Value::Object(page))
}
