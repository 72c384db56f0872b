//! A server with JetStream, as the others see it.

use std::collections::BTreeSet;
use std::time::Duration;

use natterjack_raft::member::ServerId;

/// Protocol level from which servers know groups of consumers, and tombstones of consumers in the meta state.
pub const LEVEL_CONSUMERS: u32 = 2;
/// Protocol level from which servers compare their copies of a stream, for an import or a recovery.
pub const LEVEL_RECOVERY: u32 = 3;

/// Another server with JetStream, or this one.
#[derive(Debug, Clone, Default)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "independent facts from its heartbeat"
)]
pub struct Peer {
    /// Its number in groups.
    pub id: ServerId,
    /// Its name.
    pub name: String,
    /// Name of its cluster.
    pub cluster: String,
    /// Tags it is configured with.
    pub tags: Vec<String>,
    /// Whether it was heard recently.
    pub is_online: bool,
    /// How long ago it was last heard as a server of this cluster; zero for this server.
    pub last_heard: Duration,
    /// Whether its JetStream is on.
    pub has_jetstream: bool,
    /// Whether its disk is full or hangs, or its link is slow.
    pub should_not_lead: bool,
    /// Accounts whose streams others are to lead, because their hub is out of its reach.
    pub lost_hubs: BTreeSet<String>,
    /// Protocol level that it understands; 0 if it was never heard.
    pub level: u32,
    /// Whether it is a leaf node, which follows the meta group without a vote: edge sites go offline, and must not cost the hub
    /// its quorum.
    pub is_observer: bool,
}

impl Peer {
    /// Whether it is known to run a version below protocol `level`.
    pub fn is_before(&self, level: u32) -> bool {
        (1..level).contains(&self.level)
    }
}
