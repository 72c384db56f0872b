//! `server stream-check` and `server consumer-check`: compares the replica state reported by each server. Read-only.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::bail;
use serde_json::{Deserializer, Value, json};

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
    /// The server info from the response envelope.
    server: &'a Value,
    account: &'a Value,
    stream: &'a Value,
    /// Null for a stream.
    consumer: &'a Value,
}

/// All replicas of one stream or consumer.
type Group<'a> = Vec<Replica<'a>>;

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or_default()
}

pub(super) fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

impl<'a> Replica<'a> {
    fn server(&self) -> &'a str {
        text(&self.server["name"])
    }

    /// The replica's cluster info, as its server sees it.
    fn cluster(&self) -> &'a Value {
        if self.consumer.is_null() {
            &self.stream["cluster"]
        } else {
            &self.consumer["cluster"]
        }
    }

    fn leader(&self) -> &'a str {
        text(&self.cluster()["leader"])
    }

    fn raft_group(&self) -> &'a str {
        let named = text(&self.cluster()["raft_group"]);
        if !named.is_empty() {
            return named;
        }
        if self.consumer.is_null() {
            return text(&self.stream["stream_raft_group"]);
        }
        let mut groups = list(&self.stream["consumer_raft_groups"]);
        let own = groups.find(|group| group["name"] == self.consumer["name"]);
        own.map_or("", |group| text(&group["raft_group"]))
    }

    /// Adds the differences between this stream replica and `other` to `found`.
    fn compare_streams(&self, other: &Self, found: &mut BTreeSet<&'static str>) {
        let (own, other_state) = (&self.stream["state"], &other.stream["state"]);
        let differs = |key: &str| own[key] != other_state[key];
        if differs("messages") && differs("bytes") || differs("first_seq") || differs("last_seq") {
            found.insert("UNSYNCED");
        }
        if !self.leader().is_empty() && !other.leader().is_empty() && self.leader() != other.leader() {
            found.insert("MULTILEADER");
        }
    }

    /// Adds the differences between this consumer replica and `other` to `found`.
    fn compare_consumers(&self, other: &Self, found: &mut BTreeSet<&'static str>) {
        for (key, state) in [
            ("delivered", "UNSYNCED:DELIVERED"),
            ("ack_floor", "UNSYNCED:ACK_FLOOR"),
        ] {
            let differs = |seq: &str| self.consumer[key][seq] != other.consumer[key][seq];
            if differs("stream_seq") || differs("consumer_seq") {
                found.insert(state);
            }
        }
        if self.cluster().is_object() && other.cluster().is_object() && self.leader() != other.leader() {
            found.insert("MULTILEADER");
        }
    }

    /// The status of this replica within its group, with the labels of the official `nats` CLI.
    fn state(&self, group: &Group<'_>) -> String {
        let mut found = BTreeSet::new();
        let is_stream = self.consumer.is_null();
        for other in group {
            if is_stream {
                self.compare_streams(other, &mut found);
            } else {
                self.compare_consumers(other, &mut found);
            }
        }
        if !is_stream {
            let last = number(&self.stream["state"]["last_seq"]);
            if number(&self.consumer["delivered"]["stream_seq"]) > last {
                found.insert("UNSYNCED:DELIVERED_AHEAD_OF_STREAM_SEQ");
            }
            if number(&self.consumer["ack_floor"]["stream_seq"]) > last {
                found.insert("UNSYNCED:ACKFLOOR_AHEAD_OF_STREAM_SEQ");
            }
        }
        if self.cluster().is_null() {
            found.insert("NO_CLUSTER");
        } else if self.leader().is_empty() {
            found.insert("LEADERLESS");
        } else if list(&self.cluster()["replicas"])
            .any(|peer| self.server() == self.leader() && text(&peer["name"]) == self.leader())
        {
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
        let peers = list(&self.cluster()["replicas"]).map(|peer| {
            let name = text(&peer["name"]);
            let (current, offline) = (peer["current"] == true, peer["offline"] == true);
            format!("{name}(current={current},offline={offline})")
        });
        peers.collect::<Vec<_>>().join(" ")
    }

    fn stream_cells(&self, state: String) -> Vec<Cell> {
        let of = &self.stream["state"];
        vec![
            text(&self.stream["name"]).into(),
            self.raft_group().into(),
            text(&self.account["name"]).into(),
            self.node(),
            number(&of["messages"]).into(),
            Cell::bytes(number(&of["bytes"])),
            number(&of["num_subjects"]).into(),
            number(&of["num_deleted"]).into(),
            number(&of["consumer_count"]).into(),
            number(&of["first_seq"]).into(),
            number(&of["last_seq"]).into(),
            state.into(),
            self.leader().into(),
            self.peers().into(),
        ]
    }

    fn consumer_cells(&self, state: String) -> Vec<Cell> {
        let consumer = self.consumer;
        let sequences = |key: &str| {
            let (stream, own) = (&consumer[key]["stream_seq"], &consumer[key]["consumer_seq"]);
            let shown = format!("{} | {}", number(stream), number(own));
            Cell::new(shown, json!([number(stream), number(own)]))
        };
        vec![
            text(&consumer["name"]).into(),
            text(&self.stream["name"]).into(),
            self.raft_group().into(),
            text(&self.account["name"]).into(),
            self.node(),
            sequences("delivered"),
            sequences("ack_floor"),
            number(&consumer["num_ack_pending"]).into(),
            number(&consumer["num_redelivered"]).into(),
            number(&consumer["num_waiting"]).into(),
            number(&consumer["num_pending"]).into(),
            state.into(),
            self.leader().into(),
            text(&self.stream["cluster"]["leader"]).into(),
            self.peers().into(),
        ]
    }
}

/// Groups the replicas in JSZ responses by account, stream and consumer name. The consumer name is empty for streams.
fn groups(responses: &[Value], for_consumers: bool) -> BTreeMap<[&str; 3], Group<'_>> {
    let mut groups: BTreeMap<_, Group<'_>> = BTreeMap::new();
    for response in responses {
        for account in list(&response["data"]["account_details"]) {
            for stream in list(&account["stream_detail"]) {
                let consumers = list(&stream["consumer_detail"]).filter(|_| for_consumers);
                for consumer in consumers.chain((!for_consumers).then_some(&Value::Null)) {
                    let key = [&account["name"], &stream["name"], &consumer["name"]].map(text);
                    groups.entry(key).or_default().push(Replica {
                        server: &response["server"],
                        account,
                        stream,
                        consumer,
                    });
                }
            }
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
    let mut request = json!({"account": replica.account["id"], "stream": replica.stream["name"]});
    if !replica.consumer.is_null() {
        request["consumer"] = replica.consumer["name"].clone();
    }
    let response = request_one(session, text(&replica.server["id"]), "HEALTHZ", request).await?;
    let (status, error) = (
        text(&response["data"]["status"]),
        text(&response["data"]["error"]),
    );
    Ok(format!("{status} {error}").trim_end().to_owned())
}

/// Runs the command `path`.
pub(super) async fn run(session: &Session, path: &str) -> anyhow::Result<()> {
    let args = &session.args;
    let for_consumers = path == "server consumer-check";
    let responses = fetch_jsz(session, for_consumers).await?;
    let groups = groups(&responses, for_consumers);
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
            let mut cells = if for_consumers {
                replica.consumer_cells(state)
            } else {
                replica.stream_cells(state)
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
        let groups = groups(responses, for_consumers);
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
