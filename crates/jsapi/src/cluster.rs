//! Wire types that describe the raft group of a stream or consumer.

use crate::consumer::ConsumerInfo;
use crate::go_time::{GoTime, Nanos};
use crate::json::write::ObjectWriter;
use crate::json::{Decoding, GoFields, GoJson, Json, go_struct, to_vec};
use crate::stream::{Placement, StreamInfo};

go_struct! {
    /// One replica.
    pub struct PeerInfo: "server.PeerInfo" {
        /// Server name.
        name: String => "name", keep;
        /// Whether it has caught up.
        current: bool => "current", keep;
        /// Whether the replica is offline.
        offline: bool => "offline", omit;
        /// Time since the replica was last seen.
        active: Nanos => "active", keep;
        /// Log entries by which it lags the leader.
        lag: u64 => "lag", omit;
        /// Peer id.
        peer: String => "peer", keep;
    }
}

go_struct! {
    /// A group and its members.
    pub struct ClusterInfo: "server.ClusterInfo" {
        /// Cluster name.
        name: String => "name", omit;
        /// Raft group.
        raft_group: String => "raft_group", omit;
        /// Name of the leader.
        leader: String => "leader", omit;
        /// The other replicas.
        replicas: Vec<PeerInfo> => "replicas", omit;
    }
}

go_struct! {
    /// The full description of a raft group, as clustered servers report it. [`ClusterInfo`] is the subset that clients
    /// use.
    #[non_exhaustive]
    pub struct GroupInfo: "server.ClusterInfo" {
        /// Cluster name.
        name: String => "name", omit;
        /// Raft group.
        raft_group: String => "raft_group", omit;
        /// Name of the leader.
        leader: String => "leader", omit;
        /// When the leader was elected.
        leader_since: Option<GoTime> => "leader_since", omit;
        /// Whether replication traffic uses the system account.
        system_account: bool => "system_account", omit;
        /// The account that replication traffic uses.
        traffic_account: String => "traffic_account", omit;
        /// The other replicas.
        replicas: Vec<PeerInfo> => "replicas", omit;
        /// The membership change in progress.
        desired: Option<Desired> => "desired", omit;
    }
}

go_struct! {
    /// A move or replica count change in progress.
    pub struct Desired: "server.DesiredClusterInfo" {
        /// When it began.
        created: GoTime => "created", keep;
        /// Name of the target cluster.
        name: String => "name", omit;
        /// The target servers.
        replicas: Vec<DesiredPeer> => "replicas", omit;
        /// The settings that cancelling restores.
        origin: DesiredOrigin => "origin", keep;
        /// The current step.
        status: DesiredStatus => "status", keep;
    }
}

go_struct! {
    /// A target server of a membership change.
    pub struct DesiredPeer: "server.DesiredPeerInfo" {
        /// Server name.
        name: String => "name", keep;
        /// Peer id.
        peer: String => "peer", keep;
    }
}

go_struct! {
    /// Settings of a stream before a move.
    pub struct DesiredOrigin: "server.DesiredClusterInfoOrigin" {
        /// Its placement.
        placement: Option<Placement> => "placement", omit;
        /// Number of its replicas.
        replicas: i64 => "replicas", keep;
    }
}

go_struct! {
    /// A step of a move.
    pub struct DesiredStatus: "server.DesiredClusterInfoStatus" {
        /// A description of the step.
        description: String => "description", keep;
        /// Its kind: `quorum`, `catchup` or `membership`.
        kind: String => "type", keep;
    }
}

/// An info type with a `cluster` field.
pub trait Grouped: GoJson + GoFields {
    /// The `cluster` field.
    fn cluster(&mut self) -> &mut Option<ClusterInfo>;
}

impl Grouped for StreamInfo {
    fn cluster(&mut self) -> &mut Option<ClusterInfo> {
        &mut self.cluster
    }
}

impl Grouped for ConsumerInfo {
    fn cluster(&mut self) -> &mut Option<ClusterInfo> {
        &mut self.cluster
    }
}

/// An info whose `cluster` is encoded as a full [`GroupInfo`]. Only for responses.
#[derive(Debug, Clone, PartialEq)]
pub struct InGroup<T> {
    info: T,
    group: Vec<u8>,
}

impl<T: Grouped> InGroup<T> {
    /// `info` with `group` as its cluster.
    #[must_use]
    pub fn new(mut info: T, group: &GroupInfo) -> Self {
        *info.cluster() = Some(ClusterInfo::default());
        Self {
            info,
            group: to_vec(group),
        }
    }
}

impl<T: Grouped> GoFields for InGroup<T> {
    fn encode_fields(&self, object: &mut ObjectWriter<'_>) {
        object.embed_with(&self.info, "cluster", &self.group);
    }

    fn decode_field(&mut self, name: &str, json: &Json<'_>, cx: &mut Decoding) -> bool {
        self.info.decode_field(name, json, cx)
    }
}

impl<T: Grouped> GoJson for InGroup<T> {
    const GO_TYPE: &'static str = T::GO_TYPE;

    fn is_empty(&self) -> bool {
        false
    }

    fn encode(&self, out: &mut Vec<u8>) {
        let mut object = ObjectWriter::new(out);
        self.encode_fields(&mut object);
        object.end();
    }

    fn decode(&mut self, json: &Json<'_>, cx: &mut Decoding) {
        self.info.decode(json, cx);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_group_is_encoded_as_the_cluster_field() {
        let info = StreamInfo {
            domain: "hub".into(),
            ..StreamInfo::default()
        };
        let group = GroupInfo {
            name: "C1".into(),
            leader: "n2".into(),
            system_account: true,
            ..GroupInfo::default()
        };
        let text = String::from_utf8(to_vec(&InGroup::new(info, &group))).unwrap();
        let cluster = r#""domain":"hub","cluster":{"name":"C1","leader":"n2","system_account":true},"ts":"#;
        assert!(text.contains(cluster), "{text}");
    }
}
