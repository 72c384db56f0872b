//! Logs and publishes cluster advisories: elected leaders, lost quorums, lost data, server removal and rescue.

use std::sync::Arc;

use natterjack_jetstream::Effects as _;
use natterjack_jetstream::meta::Assigned;
use natterjack_jsapi::advisory::{self, ADVISORY_PREFIX};
use natterjack_jsapi::cluster::PeerInfo;
use natterjack_jsapi::json::write::ObjectWriter;
use natterjack_raft::member::{Members, server_key};
use natterjack_subject::names::nuid;

use super::super::JetStream;
use super::super::host::advise;
use super::super::stream::Stream;
use super::super::wire::Wire;
use super::group::MetaGroup;
use super::held::Replica;
use super::infos::{copies, replicas};
use crate::clock;

/// Subject of the advisory about a new meta leader, in the system account.
const DOMAIN: &str = "$JS.EVENT.ADVISORY.DOMAIN.LEADER_ELECTED";

fn event(kind: &str, fields: impl FnOnce(&mut ObjectWriter<'_>)) -> Vec<u8> {
    advisory::event(kind, &nuid(&mut rand::random), clock::wall(), fields)
}

/// Announces that a stream has lost all or part of its only copy, in its account and in the system account.
pub(super) fn data_lost(meta: &MetaGroup, stream: &Assigned, reason: &str) {
    let subject = format!("{ADVISORY_PREFIX}STREAM.DATA_LOST.{}", stream.config.name);
    let body = event("stream_data_lost", |o| {
        o.text("account", &stream.account);
        o.text("stream", &stream.config.name);
        o.text("reason", reason);
        o.omit("domain", &meta.host.options().jetstream.domain);
    });
    if let Some(account) = meta.host.accounts().get(&stream.account) {
        let mut wire = Wire::new(&meta.host, &account);
        wire.advisory(subject.as_bytes(), &body);
        wire.lane.flush();
    }
    advise(&meta.host, &subject, || body);
}

/// An event of a stream's or consumer's raft group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum News {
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
    fn announce(&self, meta: &MetaGroup, wire: &mut Wire, news: News) {
        let (account, host) = (Arc::clone(&wire.lane.account), &meta.host);
        let (what, name) = match self.consumer {
            Some(consumer) => ("CONSUMER", format!("{}.{consumer}", self.stream.name)),
            None => ("STREAM", self.stream.name.clone()),
        };
        let happened = match news {
            News::Elected => "LEADER_ELECTED",
            News::QuorumLost => "QUORUM_LOST",
        };
        let body = |with_account: bool| {
            event(&format!("{what}_{happened}").to_ascii_lowercase(), |o| {
                if with_account {
                    o.text("account", &account.name);
                }
                o.text("stream", &self.stream.name);
                if let Some(consumer) = self.consumer {
                    o.text("consumer", consumer);
                }
                if news == News::Elected {
                    o.text("leader", host.name());
                }
                o.list("replicas", self.replicas);
                o.omit("domain", &host.options().jetstream.domain);
            })
        };
        let subject = format!("{ADVISORY_PREFIX}{what}.{happened}.{name}");
        if wire.wants_advisory(subject.as_bytes()) {
            wire.advisory(subject.as_bytes(), &body(false));
        }
        advise(host, &subject, || body(true));
    }
}

fn replicas_of(meta: &MetaGroup, stream: &Stream) -> Vec<PeerInfo> {
    let status = stream.replicas();
    replicas(status.members.all(), None, &status, &meta.peers.all())
}

/// Publishes a consumer advisory. It lists the peers of the consumer's own raft group, or else those of the stream.
fn announce_consumer(meta: &MetaGroup, wire: &mut Wire, stream: &Stream, name: &str, news: News) {
    let servers = match stream.consumer_group(name) {
        Some(own) => {
            let status = stream.status_of(Some(&own));
            replicas(own.servers, None, &status, &meta.peers.all())
        }
        None => replicas_of(meta, stream),
    };
    let asset = Asset {
        stream,
        consumer: Some(name),
        replicas: &servers,
    };
    asset.announce(meta, wire, news);
}

/// Announces that this server became the leader of a replicated stream.
pub(super) fn stream_elected(meta: &MetaGroup, replica: &Replica) {
    let asset = Asset {
        stream: &replica.stream,
        consumer: None,
        replicas: &replicas_of(meta, &replica.stream),
    };
    if asset.replicas.len() > 1 {
        let mut wire = replica.account.wire();
        asset.announce(meta, &mut wire, News::Elected);
        wire.lane.flush();
    }
}

/// Announces that this server now serves a consumer of `stream`.
pub(in crate::jetstream) fn consumer_elected(meta: &MetaGroup, wire: &mut Wire, stream: &Stream, name: &str) {
    let (owner, stream_name) = (&wire.lane.account.name, &stream.name);
    tracing::info!("JetStream cluster new consumer leader for '{owner} > {stream_name} > {name}'");
    announce_consumer(meta, wire, stream, name, News::Elected);
}

/// Announces that a consumer of `stream` has lost its quorum.
pub(in crate::jetstream) fn consumer_quorum_lost(
    meta: &MetaGroup,
    wire: &mut Wire,
    stream: &Stream,
    name: &str,
) {
    let (owner, stream_name) = (&wire.lane.account.name, &stream.name);
    tracing::warn!("JetStream cluster consumer '{owner} > {stream_name} > {name}' has NO quorum, stalled.");
    announce_consumer(meta, wire, stream, name, News::QuorumLost);
}

/// Announces the lost quorum of a stream, and of its replicated consumers unless their own group still has one.
pub(super) async fn quorum_lost(meta: &MetaGroup, replica: &Replica) {
    let stream = &replica.stream;
    let consumers = stream.seen_consumers().await;
    let (owner, name) = (&replica.account.account.name, &stream.name);
    let mut wire = replica.account.wire();
    let asset = Asset {
        stream,
        consumer: None,
        replicas: &replicas_of(meta, stream),
    };
    tracing::warn!("JetStream cluster stream '{owner} > {name}' has NO quorum, stalled");
    asset.announce(meta, &mut wire, News::QuorumLost);
    let retention = stream.config().retention;
    let there = meta.peers.there();
    for seen in &consumers {
        let own = stream
            .consumer_group(&seen.info.name)
            .map(|own| Members::voting(own.servers));
        let goes_on = own.is_some_and(|own| own.has_quorum(|id| there.contains(&id)));
        if copies(&seen.info.config, retention, asset.replicas.len()) > 1 && !goes_on {
            consumer_quorum_lost(meta, &mut wire, stream, &seen.info.name);
        }
    }
    wire.lane.flush();
}

/// Publishes an advisory about this server in the system account.
fn of_server(meta: &MetaGroup, subject: &str, kind: &str, more: impl FnOnce(&mut ObjectWriter<'_>)) {
    let host = &meta.host;
    advise(host, &format!("{ADVISORY_PREFIX}SERVER.{subject}"), || {
        event(kind, |o| {
            o.text("server", host.name());
            o.text("server_id", host.id());
            more(o);
            o.text("cluster", &meta.cluster());
            o.omit("domain", &host.options().jetstream.domain);
        })
    });
}

/// Announces that this server was removed from the cluster.
pub(super) fn removed(meta: &MetaGroup) {
    of_server(meta, "REMOVED", "server_removed", |_| {});
}

/// Announces that a rescue has lowered this server's quorum from `before` to `after`.
pub(in crate::jetstream) fn rescued(meta: &MetaGroup, before: u64, after: u64) {
    of_server(meta, "META_RESCUE", "meta_rescue", |o| {
        o.field("prev_quorum", &before);
        o.field("new_quorum", &after);
    });
}

/// Logs a change of the meta leader. The new leader also publishes the advisory.
pub(super) fn meta_elected(meta: &MetaGroup, jetstream: &Arc<JetStream>) {
    let Some(leader) = meta.new_leader() else { return };
    let peers = meta.peers.all();
    if leader != meta.peers.me() {
        let known = peers.iter().find(|peer| peer.id == leader);
        let (name, cluster) = known.map_or_else(
            || (server_key(leader), meta.cluster()),
            |peer| (peer.name.clone(), peer.cluster.clone()),
        );
        tracing::info!("JetStream cluster new metadata leader: {name}/{cluster}");
        return;
    }
    tracing::info!("Self is new JetStream cluster metadata leader");
    let status = meta.status();
    advise(&jetstream.host, DOMAIN, || {
        let members = replicas(status.members.all(), None, &status, &peers);
        event("domain_leader_elected", |o| {
            o.text("leader", &server_key(leader));
            o.list("replicas", &members);
            o.text("cluster", &meta.cluster());
            o.omit("domain", &jetstream.host.options().jetstream.domain);
        })
    });
}
