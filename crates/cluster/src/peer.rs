//! A server with JetStream, as its peers see it.

use std::collections::BTreeSet;
use std::time::Duration;

use natterjack_raft::member::ServerId;

/// The protocol level of version 0.1.3. A server below it is refused.
pub const LEVEL_MIN: u32 = 9;
/// The protocol level from which settings may have weeks, fractions of days and groups of digits.
pub const LEVEL_UNITS: u32 = 10;
/// The protocol level from which a leader confirms the reads of its followers.
pub const LEVEL_READS: u32 = 11;
/// The protocol level from which replicas take message ids, schedules and positions in sources from a restore.
pub const LEVEL_RESTORES: u32 = 12;

/// Another server with JetStream, or this one.
#[derive(Debug, Clone, Default)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "independent facts from its heartbeat"
)]
pub struct Peer {
    pub id: ServerId,
    pub name: String,
    pub cluster: String,
    pub tags: Vec<String>,
    /// Whether a heartbeat has arrived recently.
    pub is_online: bool,
    /// Time since its last heartbeat as a server of this cluster. Zero for this server.
    pub last_seen: Duration,
    pub has_jetstream: bool,
    /// Whether its disk is full or hangs, or its link is slow.
    pub should_not_lead: bool,
    /// Accounts whose streams it should not lead, because it cannot reach their leaf node hub.
    pub lost_hubs: BTreeSet<String>,
    /// Its protocol level, or 0 if no heartbeat has arrived yet.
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
