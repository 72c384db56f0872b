//! openraft's type configuration for a single-member group.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Id of a server in a group.
#[deprecated(note = "use `member::ServerId`")]
pub type NodeId = u64;

/// An entry's content, opaque to raft.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[deprecated(note = "part of `RaftGroup`; use `Member`")]
pub struct Command(pub Vec<u8>);

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

impl Serialize for Command {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD_NO_PAD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Command {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        STANDARD_NO_PAD
            .decode(text)
            .map(Self)
            .map_err(serde::de::Error::custom)
    }
}

openraft::declare_raft_types!(
    /// The type configuration of [`RaftGroup`](crate::RaftGroup).
    #[deprecated(note = "part of `RaftGroup`; use `Member`")]
    pub Types:
        D = Command,
        R = Command,
        NodeId = NodeId,
        Node = openraft::impls::BasicNode,
);

pub(crate) type Entry = <Types as openraft::RaftTypeConfig>::Entry;
pub(crate) type LogId = openraft::type_config::alias::LogIdOf<Types>;
pub(crate) type Vote = openraft::type_config::alias::VoteOf<Types>;
pub(crate) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<Types>;
pub(crate) type Snapshot = openraft::type_config::alias::SnapshotOf<Types, Vec<u8>>;
pub(crate) type Membership = openraft::type_config::alias::StoredMembershipOf<Types>;
