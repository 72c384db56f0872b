//! Logs and publishes cluster advisories: elected leaders, lost quorums, lost data, server removal and rescue.

use std::sync::Arc;

use natterjack_cluster::registry::Assigned;
use natterjack_jetstream::Effects as _;
use natterjack_jsapi::advisory::{self, ADVISORY_PREFIX};
use natterjack_jsapi::cluster::PeerInfo;
use natterjack_jsapi::json::write::ObjectWriter;
use natterjack_net::clock;
use natterjack_raft::member::{Members, ServerId, server_key};
use natterjack_subject::names::nuid;

use super::super::JetStream;
use super::super::host::publish_advisory;
use super::super::stream::Stream;
use super::cluster_info::{consumer_replica_count, peer_infos};
use crate::reconcile::local_replicas::OpenReplica;
use crate::reconcile::node::ClusterNode;
use crate::stream::outbox::Outbox;

/// Subject of the advisory about a new meta leader, in the system account.
const DOMAIN_LEADER_SUBJECT: &str = "$JS.EVENT.ADVISORY.DOMAIN.LEADER_ELECTED";

fn event(kind: &str, fields: impl FnOnce(&mut ObjectWriter<'_>)) -> Vec<u8> {
    advisory::event(kind, &nuid(&mut rand::random), clock::wall(), fields)
}

/// Announces that a stream has lost all or part of its only copy, in its account and in the system account.
pub(crate) fn data_lost(node: &ClusterNode, stream: &Assigned, reason: &str) {
    node.losses.record(stream, reason);
    let subject = format!("{ADVISORY_PREFIX}STREAM.DATA_LOST.{}", stream.config.name);
    let body = event("stream_data_lost", |o| {
        o.text("account", &stream.account);
        o.text("stream", &stream.config.name);
        o.text("reason", reason);
        o.omit("domain", &node.host.options().jetstream.domain);
    });
    if let Some(account) = node.host.broker.accounts.get(&stream.account) {
        let mut outbox = Outbox::new(&node.host, &account);
        outbox.advisory(subject.as_bytes(), &body);
        outbox.dispatcher.flush();
    }
    publish_advisory(&node.host, &subject, || body);
}

/// An event of a stream's or consumer's raft group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AdvisoryKind {
    /// This server became the leader.
    Elected,
    /// A majority of the peers is offline.
    QuorumLost,
}

/// A stream or one of its consumers, with its peers.
struct Asset<'a> {
    stream: &'a Stream,
    consumer: Option<&'a str>,
    replicas: &'a [PeerInfo],
}

impl Asset<'_> {
    /// Publishes an advisory in the stream's account, and a copy with the account's name in the system account.
    fn announce(&self, node: &ClusterNode, outbox: &mut Outbox, advisory_kind: AdvisoryKind) {
        let (account, host) = (Arc::clone(&outbox.dispatcher.account), &node.host);
        let (asset_type, name) = match self.consumer {
            Some(consumer) => ("CONSUMER", format!("{}.{consumer}", self.stream.name)),
            None => ("STREAM", self.stream.name.clone()),
        };
        let event_name = match advisory_kind {
            AdvisoryKind::Elected => "LEADER_ELECTED",
            AdvisoryKind::QuorumLost => "QUORUM_LOST",
        };
        let body = |with_account: bool| {
            event(&format!("{asset_type}_{event_name}").to_ascii_lowercase(), |o| {
                if with_account {
                    o.text("account", &account.name);
                }
                o.text("stream", &self.stream.name);
                if let Some(consumer) = self.consumer {
                    o.text("consumer", consumer);
                }
                if advisory_kind == AdvisoryKind::Elected {
                    o.text("leader", host.name());
                }
                o.list("replicas", self.replicas);
                o.omit("domain", &host.options().jetstream.domain);
            })
        };
        let subject = format!("{ADVISORY_PREFIX}{asset_type}.{event_name}.{name}");
        if outbox.wants_advisory(subject.as_bytes()) {
            outbox.advisory(subject.as_bytes(), &body(false));
        }
        publish_advisory(host, &subject, || body(true));
    }
}

fn replicas_of(node: &ClusterNode, stream: &Stream) -> Vec<PeerInfo> {
    let status = stream.raft_status();
    peer_infos(status.members.all(), None, &status, &node.peers.all())
}

/// Publishes a consumer advisory. It lists the peers of the consumer's own raft group, or else those of the stream.
fn announce_consumer(
    node: &ClusterNode,
    outbox: &mut Outbox,
    stream: &Stream,
    name: &str,
    advisory_kind: AdvisoryKind,
) {
    let servers = match stream.consumer_group(name) {
        Some(own_group) => {
            let status = stream.consumer_raft_status(Some(&own_group));
            peer_infos(own_group.servers, None, &status, &node.peers.all())
        }
        None => replicas_of(node, stream),
    };
    let asset = Asset {
        stream,
        consumer: Some(name),
        replicas: &servers,
    };
    asset.announce(node, outbox, advisory_kind);
}

/// Announces that this server became the leader of a replicated stream.
pub(crate) fn stream_elected(node: &ClusterNode, replica: &OpenReplica) {
    let asset = Asset {
        stream: &replica.stream,
        consumer: None,
        replicas: &replicas_of(node, &replica.stream),
    };
    if asset.replicas.len() > 1 {
        let mut outbox = replica.account.outbox();
        asset.announce(node, &mut outbox, AdvisoryKind::Elected);
        outbox.dispatcher.flush();
    }
}

/// Announces that this server now serves a consumer of `stream`.
pub(crate) fn consumer_elected(node: &ClusterNode, outbox: &mut Outbox, stream: &Stream, name: &str) {
    let (account, stream_name) = (&outbox.dispatcher.account.name, &stream.name);
    tracing::info!("JetStream cluster new consumer leader for '{account} > {stream_name} > {name}'");
    announce_consumer(node, outbox, stream, name, AdvisoryKind::Elected);
}

/// Announces that a consumer of `stream` has lost its quorum.
pub(crate) fn consumer_quorum_lost(node: &ClusterNode, outbox: &mut Outbox, stream: &Stream, name: &str) {
    let (account, stream_name) = (&outbox.dispatcher.account.name, &stream.name);
    tracing::warn!("JetStream cluster consumer '{account} > {stream_name} > {name}' has NO quorum, stalled.");
    announce_consumer(node, outbox, stream, name, AdvisoryKind::QuorumLost);
}

/// Announces the lost quorum of a stream, and of its replicated consumers unless their own group still has one.
pub(crate) async fn quorum_lost(node: &ClusterNode, replica: &OpenReplica) {
    let stream = &replica.stream;
    let consumers = stream.known_consumers().await;
    let (account, name) = (&replica.account.account.name, &stream.name);
    let mut outbox = replica.account.outbox();
    let asset = Asset {
        stream,
        consumer: None,
        replicas: &replicas_of(node, stream),
    };
    tracing::warn!("JetStream cluster stream '{account} > {name}' has NO quorum, stalled");
    asset.announce(node, &mut outbox, AdvisoryKind::QuorumLost);
    let retention = stream.config().retention;
    let online = node.peers.online_servers();
    for consumer in &consumers {
        let own_group = stream
            .consumer_group(&consumer.info.name)
            .map(|own_group| Members::voting(own_group.servers));
        let has_quorum = own_group.is_some_and(|own_group| own_group.has_quorum(|id| online.contains(&id)));
        if consumer_replica_count(&consumer.info.config, retention, asset.replicas.len()) > 1 && !has_quorum {
            consumer_quorum_lost(node, &mut outbox, stream, &consumer.info.name);
        }
    }
    outbox.dispatcher.flush();
}

/// Publishes an advisory about this server in the system account.
fn announce_server_event(
    node: &ClusterNode,
    subject: &str,
    kind: &str,
    extra_fields: impl FnOnce(&mut ObjectWriter<'_>),
) {
    let host = &node.host;
    publish_advisory(host, &format!("{ADVISORY_PREFIX}SERVER.{subject}"), || {
        event(kind, |o| {
            o.text("server", host.name());
            o.text("server_id", &host.broker.id);
            extra_fields(o);
            o.text("cluster", &node.meta.cluster_name());
            o.omit("domain", &host.options().jetstream.domain);
        })
    });
}

/// Announces that this server was removed from the cluster.
pub(crate) fn removed(node: &ClusterNode) {
    announce_server_event(node, "REMOVED", "server_removed", |_| {});
}

/// Announces that a rescue has lowered this server's quorum from `before` to `after`.
pub(crate) fn rescued(node: &ClusterNode, before: u64, after: u64) {
    announce_server_event(node, "META_RESCUE", "meta_rescue", |o| {
        o.field("prev_quorum", &before);
        o.field("new_quorum", &after);
    });
}

/// Logs a change of the meta leader. The new leader also publishes the advisory.
pub(crate) fn meta_elected(node: &ClusterNode, jetstream: &Arc<JetStream>, leader: ServerId) {
    let peers = node.peers.all();
    if leader != node.peers.me() {
        let known = peers.iter().find(|peer| peer.id == leader);
        let (name, cluster) = known.map_or_else(
            || (server_key(leader), node.meta.cluster_name()),
            |peer| (peer.name.clone(), peer.cluster.clone()),
        );
        tracing::info!("JetStream cluster new metadata leader: {name}/{cluster}");
        return;
    }
    tracing::info!("Self is new JetStream cluster metadata leader");
    let status = node.meta.status();
    publish_advisory(&jetstream.host, DOMAIN_LEADER_SUBJECT, || {
        let members = peer_infos(status.members.all(), None, &status, &peers);
        event("domain_leader_elected", |o| {
            o.text("leader", &server_key(leader));
            o.list("replicas", &members);
            o.text("cluster", &node.meta.cluster_name());
            o.omit("domain", &jetstream.host.options().jetstream.domain);
        })
    });
}
