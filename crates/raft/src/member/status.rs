//! A member's view of itself and its group.

use std::collections::BTreeMap;

use natterjack_store::LogIndex;

use super::{Members, ServerId};

/// A member needs a snapshot, because the leader has purged the entries that it lacks. Its driver fetches the snapshot
/// from a peer, and restarts the member from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NeedsSnapshot {
    /// The leader, which can provide the snapshot.
    pub leader: ServerId,
    /// The snapshot must include this entry.
    pub at: LogIndex,
}

/// Status of a member and its group.
#[derive(Debug, Clone, Default)]
pub struct Status {
    /// The current leader, if known.
    pub leader: Option<ServerId>,
    /// Whether this member is the leader.
    pub leads: bool,
    /// Whether the driver has been told that it leads.
    pub serves: bool,
    /// The current term.
    pub term: u64,
    /// The last entry in the log.
    pub last: Option<LogIndex>,
    /// The last purged entry.
    pub purged: Option<LogIndex>,
    /// The last committed entry that was delivered to the driver.
    pub committed: Option<LogIndex>,
    /// The latest membership in the log.
    pub members: Members,
    /// On the leader, the match index of each member.
    pub matched: BTreeMap<ServerId, Option<LogIndex>>,
    /// The error that stopped the member, if its log failed. It must be restarted from stored data.
    pub failure: Option<String>,
    /// Set if the member needs a snapshot, because the leader has purged the entries that it lacks.
    pub needs_snapshot: Option<NeedsSnapshot>,
    /// Whether the member is recovering: its disk may have lost data that peers rely on, so it does not vote until it
    /// has caught up.
    pub is_recovering: bool,
}
