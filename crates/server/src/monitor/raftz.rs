//! `/raftz`: the raft groups with a member on this server, as those members see them.

use hyper::StatusCode;
use natterjack_jetstream_server::{ClusterNode, consumer_group_name};
use natterjack_jsapi::{GoTime, Nanos};
use natterjack_net::format::extend;
use natterjack_peers::{Member, Peer};
use natterjack_raft::member::{ServerId, Status, server_key};
use natterjack_store::LogIndex;
use serde_json::{Map, Value, json};

use super::query::Query;
use crate::server::Server;

/// Name of the meta group.
const META_NAME: &str = "_meta_";

fn index(at: Option<LogIndex>) -> u64 {
    at.map_or(0, |at| at.0)
}

/// Adds the applied index of `member` to the `page` of its group.
fn add_applied(page: &mut Value, status: &Status, member: &Member) {
    let committed = index(status.committed);
    // The driver may have applied more entries since the status was taken.
    let applied = index(member.applied_state().at.map(|at| at.index)).min(committed);
    page["applied"] = applied.into();
    page["ipq_apply_len"] = (committed - applied).into();
}

/// Describes one raft group. Log sizes in bytes are not known per group, since all groups share one journal. A failure
/// gets no `wal_error`, since Go programs that use nats-server's types cannot decode a response that has one.
fn group(me: ServerId, status: &Status, since: Option<GoTime>, peers: &[Peer], system: &str) -> Value {
    let members = status.members.all();
    let voters = status
        .members
        .voters
        .last()
        .map_or(0, std::collections::BTreeSet::len);
    let state = match (status.leads, &status.failure, status.leader) {
        (_, Some(_), _) => "CLOSED",
        (true, ..) => "LEADER",
        (_, _, Some(leader)) if leader != me => "FOLLOWER",
        _ => "CANDIDATE",
    };
    let mut page = json!({
        "id": server_key(me),
        "state": state,
        "size": members.len(),
        "quorum_needed": voters / 2 + 1,
        "committed": index(status.committed),
        "applied": index(status.committed),
    });
    if status.is_recovering || status.members.learners.contains(&me) {
        page["observer"] = true.into();
    }
    if status.needs_snapshot.is_some() {
        // A member applies nothing until it has installed the snapshot.
        page["paused"] = true.into();
        page["catching_up"] = true.into();
    }
    if let Some(leader) = status.leader {
        page["leader"] = server_key(leader).into();
        // A follower stores its leader's vote as its own.
        page["voted_for"] = server_key(leader).into();
    }
    if let Some(since) = since {
        page["leader_since"] = since.to_string().into();
    }
    let (first, last) = (index(status.purged) + 1, index(status.last));
    let uncommitted = last.saturating_sub(index(status.committed));
    let others = members.into_iter().filter(|id| *id != me).map(|id| {
        let peer = peers.iter().find(|peer| peer.id == id);
        let name = peer.map_or_else(String::new, |peer| peer.name.clone());
        let mut other = json!({"name": name, "known": true});
        if let Some(matched) = status.matched.get(&id) {
            other["last_replicated_index"] = index(*matched).into();
        }
        if let Some(peer) = peer {
            let last_seen_ns = i64::try_from(peer.last_seen.as_nanos()).unwrap_or(i64::MAX);
            other["last_seen"] = Nanos(last_seen_ns).to_string().into();
        }
        (server_key(id), other)
    });
    let rest = json!({
        "ever_had_leader": status.term > 0,
        "term": status.term,
        "pterm": status.term,
        "pindex": last,
        "system_account": true,
        "traffic_account": system,
        "ipq_proposal_len": if status.leads { uncommitted } else { 0 },
        "ipq_apply_len": 0,
        "wal": {
            "messages": (last + 1).saturating_sub(first),
            "first_seq": first,
            "last_seq": last,
            "consumer_count": 0,
        },
        "peers": others.collect::<Map<String, Value>>(),
    });
    if let Value::Object(page) = &mut page {
        extend(page, rest);
    }
    page
}

fn groups(node: &ClusterNode, account: &str, system: &str) -> Map<String, Value> {
    let (me, peers) = (node.peers.me(), node.peers.all());
    if account == system {
        let status = node.meta.status();
        let mut page = group(me, &status, node.meta.leader_since(), &peers, system);
        add_applied(&mut page, &status, &node.meta.member());
        return Map::from_iter([(META_NAME.to_owned(), page)]);
    }
    let replicas = node.local_replicas.all().into_iter();
    let of_account = replicas.filter_map(|(number, replica)| {
        let assigned = node.meta.read(|registry| registry.group(number).cloned())?;
        let status = Status {
            // The member is stopped during a snapshot transfer, so only the stream knows of the transfer.
            needs_snapshot: replica.stream.needed_snapshot(),
            ..replica.stream.raft_status()
        };
        let is_unreplicated = assigned.members.len() == 1 && status.members.all().len() <= 1;
        let is_wanted = assigned.account == account && !is_unreplicated;
        is_wanted.then(|| {
            let mut page = group(me, &status, replica.leads_since(), &peers, system);
            if let Some(member) = replica.stream.member() {
                add_applied(&mut page, &status, &member);
            }
            (assigned.raft_group(), page)
        })
    });
    of_account.chain(consumer_groups(node, account, system)).collect()
}

/// The raft groups of those consumers of `account` that have their own.
fn consumer_groups(node: &ClusterNode, account: &str, system: &str) -> Vec<(String, Value)> {
    let (me, peers) = (node.peers.me(), node.peers.all());
    let is_wanted = |number| {
        node.meta
            .read(|registry| registry.group(number).is_some_and(|a| a.account == account))
    };
    let mut pages = Vec::new();
    for (number, replica) in node
        .local_replicas
        .all()
        .into_iter()
        .filter(|(number, _)| is_wanted(*number))
    {
        let groups = replica.stream.consumer_groups.lock().clone();
        pages.extend(groups.into_iter().filter_map(|own| {
            let member = own.member?;
            let status = member.status();
            let mut page = group(me, &status, None, &peers, system);
            add_applied(&mut page, &status, &member);
            let name = consumer_group_name(number, &own.consumer, own.is_in_memory, own.servers.len());
            Some((name, page))
        }));
    }
    pages
}

/// Builds `/raftz`: the groups of the account `acc`, by default the system account. `group` selects one by name.
pub(crate) fn page(server: &Server, query: &Query) -> (StatusCode, Value) {
    let account = query.text("acc").filter(|account| !account.is_empty());
    let system = server.broker.system_account();
    let account = account.unwrap_or(system);
    let found = server
        .jetstream()
        .and_then(|jetstream| Some(groups(jetstream.cluster_node()?, account, system)));
    let Some(mut found) = found else {
        return (StatusCode::NOT_FOUND, json!({}));
    };
    if let Some(wanted) = query.text("group").filter(|group| !group.is_empty()) {
        found.retain(|name, _| name == wanted);
    }
    if found.is_empty() {
        return (StatusCode::OK, json!({}));
    }
    (StatusCode::OK, json!({ account: found }))
}

#[cfg(test)]
mod tests {
    use natterjack_raft::member::{Members, NeedsSnapshot};

    use super::*;

    fn status() -> Status {
        Status {
            leader: Some(1),
            last: Some(LogIndex(9)),
            committed: Some(LogIndex(6)),
            members: Members {
                learners: [3].into(),
                ..Members::voting([1, 2])
            },
            ..Status::default()
        }
    }

    fn report(me: ServerId, status: &Status) -> Value {
        group(me, status, None, &[], "SYS")
    }

    #[test]
    fn only_a_leader_has_proposals() {
        let mut status = status();
        assert_eq!(report(2, &status)["ipq_proposal_len"], 0);
        status.leads = true;
        assert_eq!(report(1, &status)["ipq_proposal_len"], 3);
    }

    #[test]
    fn members_without_a_vote_are_observers() {
        let mut status = status();
        assert!(report(2, &status).get("observer").is_none());
        assert_eq!(report(3, &status)["observer"], true);
        status.is_recovering = true;
        assert_eq!(report(2, &status)["observer"], true);
    }

    #[test]
    fn a_member_that_needs_a_snapshot_is_paused() {
        let mut status = status();
        assert!(report(2, &status).get("paused").is_none());
        status.needs_snapshot = Some(NeedsSnapshot {
            leader: 1,
            at: LogIndex(20),
        });
        assert_eq!(report(2, &status)["paused"], true);
    }
}
