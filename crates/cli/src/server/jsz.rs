//! The streams, consumers and meta group in a server's JSZ response, as the API's types.

use natterjack_jsapi::cluster::ClusterInfo;
use natterjack_jsapi::consumer::ConsumerInfo;
use natterjack_jsapi::stream::StreamInfo;
use serde_json::Value;

use crate::typed::{lenient, list};

/// A server's replica of a stream.
#[derive(Debug)]
pub(super) struct StreamDetail<'a> {
    pub(super) server: &'a str,
    pub(super) server_id: &'a str,
    pub(super) account: &'a str,
    pub(super) account_id: &'a str,
    pub(super) name: &'a str,
    /// Its configuration is empty unless that was requested.
    pub(super) info: StreamInfo,
    pub(super) consumers: Vec<ConsumerInfo>,
    json: &'a Value,
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

impl<'a> StreamDetail<'a> {
    /// The raft group of the stream or one of its consumers, for servers that do not name it in the cluster info.
    pub(super) fn raft_group(&self, consumer: Option<&ConsumerInfo>) -> &'a str {
        let Some(consumer) = consumer else {
            return text(&self.json["stream_raft_group"]);
        };
        let own = list(&self.json["consumer_raft_groups"]).find(|group| group["name"] == consumer.name);
        own.map_or("", |group| text(&group["raft_group"]))
    }
}

pub(super) fn accounts(response: &Value) -> impl Iterator<Item = &Value> {
    list(&response["data"]["account_details"])
}

/// All replicas in `responses`.
pub(super) fn streams(responses: &[Value]) -> Vec<StreamDetail<'_>> {
    let mut streams = Vec::new();
    for response in responses {
        let server = &response["server"];
        for account in accounts(response) {
            streams.extend(list(&account["stream_detail"]).map(|json| StreamDetail {
                server: text(&server["name"]),
                server_id: text(&server["id"]),
                account: text(&account["name"]),
                account_id: text(&account["id"]),
                name: text(&json["name"]),
                info: lenient(json),
                consumers: list(&json["consumer_detail"]).map(lenient).collect(),
                json,
            }));
        }
    }
    streams
}

/// The meta group in the `data` of a response; `None` without clustered JetStream.
pub(crate) fn meta_group(data: &Value) -> Option<ClusterInfo> {
    Some(&data["meta_cluster"])
        .filter(|group| group.is_object())
        .map(lenient)
}

/// Whether the `data` of a response names a meta leader.
pub(super) fn has_meta_leader(data: &Value) -> bool {
    meta_group(data).is_some_and(|group| !group.leader.is_empty())
}
