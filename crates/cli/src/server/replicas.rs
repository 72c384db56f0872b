//! `server stream-check` and `server consumer-check`: compares the replica state reported by each server. Read-only.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::bail;
use natterjack_jsapi::cluster::{ClusterInfo, PeerInfo};
use natterjack_jsapi::consumer::{ConsumerInfo, SequenceInfo};
use serde_json::{Deserializer, Value, json};

use super::jsz::{self, StreamDetail};
use super::system::{gather, request_one};
use crate::files;
use crate::session::Session;
use crate::view::{Cell, Table};

/// Maximum number of accounts requested from a server.
const ACCOUNTS_MAX: u32 = 100_000;
/// Status of a replica that matches all other replicas.
const IN_SYNC: &str = "IN SYNC";

/// A server's replica of a stream, or of a consumer.
#[derive(Debug)]
struct Replica<'a> {
    stream: &'a StreamDetail<'a>,
    consumer: Option<&'a ConsumerInfo>,
}

/// All replicas of one stream or consumer.
type Group<'a> = Vec<Replica<'a>>;

fn leader_of(cluster: Option<&ClusterInfo>) -> &str {
    cluster.map_or("", |cluster| &cluster.leader)
}

const fn sequences(position: &SequenceInfo) -> [u64; 2] {
    [position.stream_seq, position.consumer_seq]
}

impl<'a> Replica<'a> {
    const fn server(&self) -> &'a str {
        self.stream.server
    }

    /// The replica's cluster info, as its server sees it.
    fn cluster(&self) -> Option<&'a ClusterInfo> {
        self.consumer
            .map_or(&self.stream.info.cluster, |consumer| &consumer.cluster)
            .as_ref()
    }

    fn leader(&self) -> &'a str {
        leader_of(self.cluster())
    }

    fn followers(&self) -> impl Iterator<Item = &'a PeerInfo> {
        self.cluster().into_iter().flat_map(|cluster| &cluster.replicas)
    }

    fn raft_group(&self) -> &'a str {
        match self.cluster() {
            Some(cluster) if !cluster.raft_group.is_empty() => &cluster.raft_group,
            _ => self.stream.raft_group(self.consumer),
        }
    }

    /// Adds the differences between this replica and `other` to `found`.
    fn compare(&self, other: &Self, found: &mut BTreeSet<&'static str>) {
        let has_two_leaders = if let (Some(own), Some(others)) = (self.consumer, other.consumer) {
            if sequences(&own.delivered) != sequences(&others.delivered) {
                found.insert("UNSYNCED:DELIVERED");
            }
            if sequences(&own.ack_floor) != sequences(&others.ack_floor) {
                found.insert("UNSYNCED:ACK_FLOOR");
            }
            self.cluster().is_some() && other.cluster().is_some()
        } else {
            let (own, others) = (&self.stream.info.state, &other.stream.info.state);
            if own.messages != others.messages && own.bytes != others.bytes
                || (own.first_seq, own.last_seq) != (others.first_seq, others.last_seq)
            {
                found.insert("UNSYNCED");
            }
            !self.leader().is_empty() && !other.leader().is_empty()
        };
        if has_two_leaders && self.leader() != other.leader() {
            found.insert("MULTILEADER");
        }
    }

    /// The status of this replica within its group, with the labels of the official `nats` CLI.
    fn state(&self, group: &Group<'_>) -> String {
        let mut found = BTreeSet::new();
        for other in group {
            self.compare(other, &mut found);
        }
        if let Some(consumer) = self.consumer {
            let last = self.stream.info.state.last_seq;
            if consumer.delivered.stream_seq > last {
                found.insert("UNSYNCED:DELIVERED_AHEAD_OF_STREAM_SEQ");
            }
            if consumer.ack_floor.stream_seq > last {
                found.insert("UNSYNCED:ACKFLOOR_AHEAD_OF_STREAM_SEQ");
            }
        }
        if self.cluster().is_none() {
            found.insert("NO_CLUSTER");
        } else if self.leader().is_empty() {
            found.insert("LEADERLESS");
        } else if self.server() == self.leader() && self.followers().any(|peer| peer.name == self.leader()) {
            found.insert("LEADER_IS_FOLLOWER");
        }
        if found.is_empty() {
            return IN_SYNC.to_owned();
        }
        found.into_iter().collect::<Vec<_>>().join(",")
    }

    /// The server name, with `*` if it is the leader.
    fn node(&self) -> Cell {
        let name = self.server();
        let star = if name == self.leader() { "*" } else { "" };
        Cell::new(format!("{name}{star}"), name)
    }

    /// The other replicas, as this one sees them.
    fn peers(&self) -> String {
        let peers = self
            .followers()
            .map(|peer| format!("{}(current={},offline={})", peer.name, peer.current, peer.offline));
        peers.collect::<Vec<_>>().join(" ")
    }

    fn stream_cells(&self, state: String) -> Vec<Cell> {
        let of = &self.stream.info.state;
        vec![
            self.stream.name.into(),
            self.raft_group().into(),
            self.stream.account.into(),
            self.node(),
            of.messages.into(),
            Cell::bytes(of.bytes),
            of.num_subjects.into(),
            of.num_deleted.into(),
            of.consumer_count.into(),
            of.first_seq.into(),
            of.last_seq.into(),
            state.into(),
            self.leader().into(),
            self.peers().into(),
        ]
    }

    fn consumer_cells(&self, consumer: &ConsumerInfo, state: String) -> Vec<Cell> {
        let position = |position| {
            let [stream, own] = sequences(position);
            Cell::new(format!("{stream} | {own}"), json!([stream, own]))
        };
        vec![
            Cell::from(&consumer.name),
            self.stream.name.into(),
            self.raft_group().into(),
            self.stream.account.into(),
            self.node(),
            position(&consumer.delivered),
            position(&consumer.ack_floor),
            consumer.num_ack_pending.into(),
            consumer.num_redelivered.into(),
            consumer.num_waiting.into(),
            consumer.num_pending.into(),
            state.into(),
            self.leader().into(),
            leader_of(self.stream.info.cluster.as_ref()).into(),
            self.peers().into(),
        ]
    }
}

/// Groups replicas by account, stream and consumer name. The consumer name is empty for streams.
fn groups<'a>(streams: &'a [StreamDetail<'a>], for_consumers: bool) -> BTreeMap<[&'a str; 3], Group<'a>> {
    let mut groups: BTreeMap<_, Group<'_>> = BTreeMap::new();
    for stream in streams {
        let consumers = stream.consumers.iter().filter(|_| for_consumers).map(Some);
        for consumer in consumers.chain((!for_consumers).then_some(None)) {
            let key = [
                stream.account,
                stream.name,
                consumer.map_or("", |consumer| &consumer.name),
            ];
            groups.entry(key).or_default().push(Replica { stream, consumer });
        }
    }
    for group in groups.values_mut() {
        group.sort_by_key(Replica::server);
    }
    groups
}

/// Returns JSZ responses from an archive, from standard input, or from the servers.
async fn fetch_jsz(session: &Session, for_consumers: bool) -> anyhow::Result<Vec<Value>> {
    let args = &session.args;
    if args.is_on("stdin") {
        let text = files::read_stdin()?;
        let read = Deserializer::from_str(&text).into_iter::<Value>();
        return Ok(read.collect::<Result<_, _>>()?);
    }
    let request = json!({
        "accounts": true, "streams": true, "consumer": for_consumers, "raft": true, "limit": ACCOUNTS_MAX
    });
    let responses = gather(session, "$SYS.REQ.SERVER.PING.JSZ", &request).await?;
    super::meta::warn_of_offline(&responses);
    if let Some(expected) = args.count("expected")?.filter(|n| *n > responses.len() as u64) {
        let received = responses.len();
        session
            .out
            .status(format_args!("{received} of {expected} servers responded"))?;
    }
    Ok(responses)
}

/// Requests the HEALTHZ status of `replica` from its server.
async fn health(session: &Session, replica: &Replica<'_>) -> anyhow::Result<String> {
    let mut request = json!({"account": replica.stream.account_id, "stream": replica.stream.name});
    if let Some(consumer) = replica.consumer {
        request["consumer"] = consumer.name.as_str().into();
    }
    let response = request_one(session, replica.stream.server_id, "HEALTHZ", request).await?;
    let [status, error] = ["status", "error"].map(|key| response["data"][key].as_str().unwrap_or_default());
    Ok(format!("{status} {error}").trim_end().to_owned())
}

/// Runs the command `path`.
pub(super) async fn run(session: &Session, path: &str) -> anyhow::Result<()> {
    let args = &session.args;
    let for_consumers = path == "server consumer-check";
    let responses = fetch_jsz(session, for_consumers).await?;
    let streams = jsz::streams(&responses);
    let groups = groups(&streams, for_consumers);
    let (title, mut headers) = if for_consumers {
        ("Consumers", CONSUMER_HEADERS.to_vec())
    } else {
        ("Streams", STREAM_HEADERS.to_vec())
    };
    let wants_health = args.is_on("health");
    if wants_health {
        headers.push("Health");
    }
    let mut table = Table::new(title, &headers);
    let is_wanted = |flag: &str, name: &str| args.non_empty(flag).is_none_or(|wanted| wanted == name);
    for ([_, stream, consumer], group) in &groups {
        if !is_wanted("stream", stream) || for_consumers && !is_wanted("consumer", consumer) {
            continue;
        }
        for replica in group {
            let state = replica.state(group);
            if !is_wanted("raft-group", replica.raft_group()) || args.is_on("unsynced") && state == IN_SYNC {
                continue;
            }
            let mut cells = match replica.consumer {
                Some(consumer) => replica.consumer_cells(consumer, state),
                None => replica.stream_cells(state),
            };
            if wants_health {
                cells.push(health(session, replica).await?.into());
            }
            table.row(cells);
        }
    }
    if args.is_on("csv") {
        return Ok(session
            .out
            .line(format_args!("{}", table.delimited(',').trim_end()))?);
    }
    if responses.is_empty() {
        bail!("no server responses were found");
    }
    session.out.table(&table)
}

const STREAM_HEADERS: [&str; 14] = [
    "Stream Replica",
    "Raft",
    "Account",
    "Node",
    "Messages",
    "Bytes",
    "Subjects",
    "Deleted",
    "Consumers",
    "First",
    "Last",
    "Status",
    "Leader",
    "Peers",
];

const CONSUMER_HEADERS: [&str; 15] = [
    "Consumer",
    "Stream",
    "Raft",
    "Account",
    "Node",
    "Delivered",
    "ACK Floor",
    "Ack Pending",
    "Redelivered",
    "Waiting",
    "Pending",
    "Status",
    "Leader",
    "Stream Cluster Leader",
    "Peers",
];

#[cfg(test)]
mod tests {
    use super::*;

    fn jsz_response(server: &str, leader: &str, last: u64, delivered: u64) -> Value {
        let cluster = json!({"leader": leader, "raft_group": "S-R3F-x", "replicas": []});
        let consumer = json!({
            "name": "C", "delivered": {"stream_seq": delivered, "consumer_seq": delivered},
            "ack_floor": {"stream_seq": 1, "consumer_seq": 1}, "cluster": cluster
        });
        let stream = json!({
            "name": "S", "state": {"messages": last, "bytes": last * 10, "first_seq": 1, "last_seq": last},
            "cluster": cluster, "consumer_detail": [consumer]
        });
        json!({
            "server": {"name": server, "id": server},
            "data": {"account_details": [{"name": "$G", "stream_detail": [stream]}]}
        })
    }

    fn states(responses: &[Value], for_consumers: bool) -> Vec<String> {
        let streams = jsz::streams(responses);
        let groups = groups(&streams, for_consumers);
        assert_eq!(groups.len(), 1);
        let group = groups.values().next().unwrap();
        group.iter().map(|replica| replica.state(group)).collect()
    }

    #[test]
    fn replicas_that_agree_are_in_sync() {
        let responses = [jsz_response("b", "a", 5, 3), jsz_response("a", "a", 5, 3)];
        assert_eq!(states(&responses, false), [IN_SYNC; 2]);
        assert_eq!(states(&responses, true), [IN_SYNC; 2]);
    }

    #[test]
    fn differences_have_status_labels() {
        let responses = [jsz_response("a", "a", 5, 3), jsz_response("b", "b", 4, 9)];
        assert_eq!(states(&responses, false), ["MULTILEADER,UNSYNCED"; 2]);
        assert_eq!(
            states(&responses, true),
            [
                "MULTILEADER,UNSYNCED:DELIVERED",
                "MULTILEADER,UNSYNCED:DELIVERED,UNSYNCED:DELIVERED_AHEAD_OF_STREAM_SEQ"
            ]
        );
        assert_eq!(states(&[jsz_response("a", "", 5, 3)], false), ["LEADERLESS"]);
    }
}
