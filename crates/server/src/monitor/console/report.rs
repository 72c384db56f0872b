//! Builds this server's report for the console, from the monitoring pages and the local streams.

use std::collections::{HashMap, HashSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt as _};
use natterjack_broker::broker::Broker;
use natterjack_cluster::registry::Assigned;
use natterjack_console::exchange::Wanted;
use natterjack_console::report::{
    self, Assignment, CLIENTS_MAX, CLOSED_CLIENTS_MAX, CONSUMERS_MAX, Consumer, Link, MQTT_ENTRIES_MAX,
    Member, Meta, Replica, Report, STREAMS_MAX, from_page, subset,
};
use natterjack_console::view::Audience;
use natterjack_findings::capacity;
use natterjack_findings::server::certificates;
use natterjack_jetstream_server::ClusterNode;
use natterjack_jetstream_server::stream::Stream;
use natterjack_net::spawn::run_blocking;
use natterjack_raft::member::{ServerId, server_key};
use tokio::time::{Instant, timeout_at};

use crate::monitor::query::Query;
use crate::monitor::{findingz, healthz, json_page, metrics, slowz};
use crate::server::Server;

/// How long the tasks of the local streams may take to answer. A hung disk must not hide the rest of the report.
const STREAMS_TIMEOUT: Duration = Duration::from_secs(5);
/// How many streams are asked at a time.
const CONCURRENT_STREAMS: usize = 32;
/// Number of clients or streams from which listing them must not hold up other tasks.
const MANY: usize = 500;

pub(super) async fn build(server: &Server, wanted: &Wanted) -> Report {
    let deadline = Instant::now() + STREAMS_TIMEOUT;
    let mut report = run_blocking(server.broker.connection_count() > MANY, || core_report(server));
    let jetstream = server.jetstream();
    let node = jetstream
        .as_ref()
        .and_then(|jetstream| jetstream.cluster_node())
        .map(Arc::as_ref);
    report.meta = node.map(|node| meta(node, wanted, wanted.collector == server.broker.id));
    // The leaders' reports may be hidden from the viewer.
    let lists_all = wanted.collector == server.broker.id && wanted.audience != Audience::System;
    let stands_in = |leader: &str| lists_all || leader.is_empty() || wanted.unreported.contains(leader);
    report.server.tiers = metrics::tiers::requests(server);
    let mut asking = Vec::<BoxFuture<'_, (Replica, bool)>>::new();
    for account in jetstream.iter().flat_map(|jetstream| jetstream.accounts()) {
        let (name, label) = (account.account.name.to_string(), account.account.tag());
        for stream in account.streams() {
            let (replica, own_name) = (replica(node, &name, &stream), &*server.broker.name);
            let stands_in = stands_in(&replica.group.leader);
            asking.push(Box::pin(async move {
                let mut replica = replica;
                let details = async {
                    add_details(&mut replica, &stream, node, own_name, stands_in).await;
                    add_failures(&mut replica.consumers, &stream).await;
                };
                let is_complete = timeout_at(deadline, details).await.is_ok();
                (replica, is_complete)
            }));
        }
        if label != name {
            report.account_labels.insert(name, label);
        }
    }
    report.is_partial |= asking.len() > STREAMS_MAX;
    asking.truncate(STREAMS_MAX);
    let replicas = async {
        let mut answers = pin!(stream::iter(asking).buffer_unordered(CONCURRENT_STREAMS));
        let mut room = CONSUMERS_MAX;
        while let Some((mut replica, is_complete)) = answers.next().await {
            report.is_partial |= !is_complete || replica.consumers.len() > room;
            replica.consumers.truncate(room);
            room -= replica.consumers.len();
            report.replicas.push(replica);
        }
    };
    let query = Query::parse(&format!("limit={CONSUMERS_MAX}"));
    let slow = timeout_at(deadline, slowz::page(server, &query));
    let ((), slow, examination) = tokio::join!(replicas, slow, findingz::examine(server));
    if let Some(mqtt) = server.mqtt.get() {
        match timeout_at(deadline, mqtt.list(MQTT_ENTRIES_MAX)).await {
            Ok(rows) => report.mqtt = rows.iter().map(from_page).collect(),
            Err(_) => report.is_partial = true,
        }
        report.is_partial |= report.mqtt.len() >= MQTT_ENTRIES_MAX;
    }
    match slow {
        Ok(Ok(page)) => report.slow = from_page(&page),
        _ => report.is_partial = true,
    }
    report.is_partial |= examination.is_partial;
    (report.findings, report.accounts) = (Some(examination.findings), examination.accounts);
    report.recording = wanted
        .needs_recording
        .then(|| server.console.recording.lock().clone());
    report
}

/// The parts of the report that need no JetStream.
fn core_report(server: &Server) -> Report {
    let page = |path: &str, query: &str| {
        let page = json_page(server, path, &Query::parse(query));
        page.and_then(Result::ok).unwrap_or_default()
    };
    let connz = page("/connz", &format!("auth=true&limit={CLIENTS_MAX}"));
    let closed = page(
        "/connz",
        &format!("auth=true&state=closed&sort=stop&limit={CLOSED_CLIENTS_MAX}"),
    );
    let varz = page("/varz", "");
    let mut report = Report {
        server: from_page(&varz),
        closed_clients: from_page(&closed["connections"]),
        clients: from_page(&connz["connections"]),
        links: report::links(&page("/routez", ""), &page("/gatewayz", ""), &page("/leafz", "")),
        is_partial: connz["total"] != connz["num_connections"],
        ..Report::default()
    };
    let broker = &server.broker;
    report.server.cluster_name = match broker.gateways.get() {
        Some(gateways) => gateways.name().to_owned(),
        None => broker.cluster_name(),
    };
    mark_unrestricted(broker, &mut report.links);
    report.server.domain.clone_from(&broker.options.jetstream.domain);
    report.server.usage = [capacity::of_server(&varz), capacity::reserved(&varz)].concat();
    let certificates = certificates(&varz).into_iter();
    report.server.certificates = certificates
        .map(|(listener, end)| (listener.to_owned(), end.to_string()))
        .collect();
    report.server.health_error = healthz::failure(server).unwrap_or_default();
    report
}

/// Marks the leaf node connections for which this server sets no permissions.
fn mark_unrestricted(broker: &Broker, links: &mut [Link]) {
    let Some(leafnodes) = broker.leafnodes.get() else {
        return;
    };
    let (leafs, remotes) = (leafnodes.links(), leafnodes.remotes());
    let restricted = leafs
        .iter()
        .filter(|leaf| leaf.conn.state.lock().permissions.is_some());
    let restricted: HashSet<[&str; 2]> = restricted
        .map(|leaf| [&*leaf.remote_name, &leaf.account.name])
        .collect();
    let denying = remotes
        .iter()
        .filter(|remote| !remote.deny_imports.is_empty() || !remote.deny_exports.is_empty());
    let denying: HashSet<&str> = denying.map(|remote| remote.local_account()).collect();
    for link in links
        .iter_mut()
        .filter(|link| matches!(&*link.kind, "leaf" | "hub"))
    {
        link.is_unrestricted =
            !restricted.contains(&[&*link.remote, &link.account]) && !denying.contains(&*link.account);
    }
}

fn meta(node: &ClusterNode, wanted: &Wanted, is_collector: bool) -> Meta {
    let peers = node.peers.all();
    let member = |id: &ServerId| match peers.iter().find(|peer| peer.id == *id) {
        Some(peer) => Member {
            name: peer.name.clone(),
            cluster: peer.cluster.clone(),
            is_online: peer.is_online,
        },
        None => Member {
            name: format!("peer {}", server_key(*id)),
            ..Member::default()
        },
    };
    let assignment = |assigned: &Arc<Assigned>| {
        let members: Vec<Member> = assigned.members.iter().map(member).collect();
        let is_absent = |member: &Member| !member.is_online || wanted.unreported.contains(&member.name);
        let is_unreported = members.iter().all(is_absent);
        Assignment {
            account: assigned.account.clone(),
            config: subset(&assigned.config),
            servers: members.into_iter().map(|member| member.name).collect(),
            consumers: if is_unreported {
                node.cached_consumer_names(assigned.group)
            } else {
                Vec::new()
            },
        }
    };
    let (is_leader, is_current) = (node.meta.is_leader(), node.meta.is_current());
    let applied = node.meta.applied();
    let assignments = (is_collector || is_leader || !is_current).then(|| {
        let streams: Vec<_> = node
            .meta
            .read(|registry| registry.streams().take(STREAMS_MAX).cloned().collect());
        run_blocking(streams.len() > MANY, || streams.iter().map(assignment).collect())
    });
    Meta {
        is_leader,
        is_current,
        applied,
        members: node.meta.status().members.all().iter().map(member).collect(),
        assignments,
    }
}

/// What is known about a stream without asking its task.
fn replica(node: Option<&ClusterNode>, account: &str, stream: &Stream) -> Replica {
    let group = node.and_then(|node| {
        Some(
            node.view()
                .stream_group_info(node.local_replicas.group_of(stream)?),
        )
    });
    let state = subset(&*stream.state.lock());
    Replica {
        account: account.to_owned(),
        config: subset(&*stream.config()),
        is_leader: stream.is_leader(),
        state,
        group: group.as_ref().map(subset).unwrap_or_default(),
        ..Replica::default()
    }
}

/// Adds the stream's origins, tier and consumers. A follower lists only those that it serves, unless it `stands_in`
/// for a leader that will not report.
async fn add_details(
    replica: &mut Replica,
    stream: &Stream,
    node: Option<&ClusterNode>,
    own_name: &str,
    stands_in: bool,
) {
    let config = stream.config();
    if replica.is_leader && (config.mirror.is_some() || !config.sources.is_empty()) {
        let (mirror, sources) = stream.source_infos().await;
        replica.origins = mirror.iter().chain(&sources).map(subset).collect();
    }
    if replica.is_leader && stream.is_tiered() {
        let status = stream.tier_status(false).await;
        replica.tier = status
            .filter(|status| !status.tier.is_empty())
            .as_ref()
            .map(subset);
    }
    if !replica.is_leader && !stands_in {
        let infos = stream.consumer_infos().await;
        let served = infos
            .iter()
            .filter(|info| !info.config.direct)
            .map(|info| Consumer {
                server: own_name.to_owned(),
                ..subset(info)
            });
        replica.consumers = served.collect();
        return;
    }
    let known = stream.known_consumers_with_since().await;
    let group = node.and_then(|node| node.local_replicas.group_of(stream));
    let consumers = known.iter().map(|(view, since)| Consumer {
        server: match (since, node.zip(group)) {
            (None, Some((node, group))) => node.view().known_consumer_group_info(group, view).leader,
            _ => own_name.to_owned(),
        },
        ..subset(&view.info)
    });
    replica.consumers = run_blocking(known.len() > MANY, || consumers.collect());
}

/// Adds how many messages the `consumers` that this server serves have given up, or published as dead letters.
async fn add_failures(consumers: &mut [Consumer], stream: &Stream) {
    if consumers.is_empty() {
        return;
    }
    let all = stream.consumer_stats().await;
    let by_name: HashMap<&str, _> = all.iter().map(|stats| (&*stats.name, stats)).collect();
    for consumer in consumers {
        if let Some(stats) = by_name.get(&*consumer.name) {
            let letters = stats
                .settings
                .as_ref()
                .and_then(|status| status.dead_letters.as_ref());
            consumer.dead_letters = letters.map_or(0, |letters| letters.stored);
            consumer.given_up = stats.received.given_up;
        }
    }
}
