//! Checks of JetStream's availability and of the cluster's servers.

use std::collections::BTreeMap;

use natterjack_findings::replicas::down_servers;

use super::remedy::Remedy;
use super::snapshot::{JetStream, Snapshot, Source};
use super::{Check, Finding, Level};

use crate::server::meta::MetaGroup;

const NO_LEADER_EFFECT: &str = "streams and consumers cannot be listed, created or changed";

fn jetstream(snapshot: &Snapshot) -> Vec<Finding> {
    let cause = match &snapshot.jetstream {
        JetStream::Disabled(cause) => (*cause).to_owned(),
        JetStream::Failed(error) if snapshot.info.cluster.is_empty() => {
            format!("JetStream does not respond: {error}")
        }
        JetStream::Failed(error) => {
            format!("JetStream does not respond, and the cluster may have lost its quorum: {error}")
        }
        JetStream::Unknown | JetStream::Available(_) | JetStream::NoMetaLeader => return Vec::new(),
    };
    vec![Finding::new("the account", cause)]
}

fn without_leader(group: &MetaGroup) -> Finding {
    let (online, size) = (group.responded.len() as u64, group.size);
    let cause = if online * 2 > size {
        format!("it has no meta leader, although {online} of {size} servers respond; {NO_LEADER_EFFECT}")
    } else {
        format!(
            "it has lost its quorum, with {online} of {size} servers online, and has no meta leader; {NO_LEADER_EFFECT}"
        )
    };
    Finding::new(format!("cluster {}", group.cluster.name), cause)
}

pub(super) fn meta_leader(snapshot: &Snapshot) -> Vec<Finding> {
    if matches!(snapshot.jetstream, JetStream::NoMetaLeader) {
        let cause = format!(
            "it has no meta leader, because it has lost its quorum or is electing one; {NO_LEADER_EFFECT}"
        );
        return vec![Finding::new(
            format!("cluster {}", snapshot.info.cluster).trim_end(),
            cause,
        )];
    }
    // A leader that has just lost its majority still reports itself.
    let is_lost = |group: &&MetaGroup| {
        group.cluster.leader.is_empty() || group.responded.len() as u64 * 2 <= group.size
    };
    snapshot.meta.iter().filter(is_lost).map(without_leader).collect()
}

/// The system account knows the meta group's members. Other users see the servers of their streams and consumers.
pub(super) fn offline_servers(snapshot: &Snapshot) -> Vec<Finding> {
    let mut causes: BTreeMap<&str, &str> = BTreeMap::new();
    for group in &snapshot.meta {
        causes.extend(group.offline().into_iter().map(|name| (name, "offline")));
        causes.extend(
            group
                .unresponsive()
                .into_iter()
                .map(|name| (name, "not responding")),
        );
    }
    if snapshot.meta.is_empty() {
        let groups = (snapshot.streams.iter().map(|(_, stream)| &stream.cluster))
            .chain(snapshot.consumers.iter().map(|(_, consumer)| &consumer.cluster))
            .chain(
                snapshot
                    .unavailable_streams
                    .iter()
                    .map(|(_, stream)| &stream.cluster),
            )
            .chain(
                snapshot
                    .unavailable_consumers
                    .iter()
                    .map(|(_, (_, consumer))| &consumer.cluster),
            );
        causes.extend(
            groups
                .flatten()
                .flat_map(down_servers)
                .map(|name| (name, "offline")),
        );
    }
    let finding = |(name, cause)| Finding::new(format!("server {name}"), cause);
    let mut findings: Vec<Finding> = causes.into_iter().map(finding).collect();
    // The followers of nats-server report the size of the meta group, but not its members.
    for group in snapshot
        .meta
        .iter()
        .filter(|group| group.offline().is_empty() && group.unresponsive().is_empty())
    {
        let (online, size) = (group.responded.len() as u64, group.size);
        if online < size {
            let cause = format!("only {online} of {size} servers responded");
            findings.push(Finding::new(format!("cluster {}", group.cluster.name), cause));
        }
    }
    findings
}

pub(super) const CHECKS: &[Check] = &[Check {
    name: "JetStream",
    level: Level::Problem,
    source: Source::JetStream,
    remedy: Remedy::manual(
        "JetStream needs -js or a jetstream block on the server, and `jetstream: enabled` in a named account. If it \
             has both, see the server's log.",
    ),
    find: jetstream,
}];
