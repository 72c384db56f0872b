//! A member's view of itself and its group.

use std::collections::BTreeMap;

use natterjack_store::LogIndex;

use super::{Members, ServerId};

/// State that a member must copy, because the leader's log no longer has the entries. Its driver copies it from another
/// member, and restarts the member from there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lack {
    /// The leader, which has the state.
    pub leader: ServerId,
    /// The state must include this entry.
    pub at: LogIndex,
}

/// Status of a member and its group.
#[derive(Debug, Clone, Default)]
pub struct Status {
    /// The leader.
    pub leader: Option<ServerId>,
    /// Whether this member leads.
    pub leads: bool,
    /// Whether its driver knows that.
    pub serves: bool,
    /// The term.
    pub term: u64,
    /// The last entry in the log.
    pub last: Option<LogIndex>,
    /// Last purged entry.
    pub purged: Option<LogIndex>,
    /// Last entry passed to the driver.
    pub committed: Option<LogIndex>,
    /// The group's servers.
    pub members: Members,
    /// On the leader, the known end of each server's log.
    pub matched: BTreeMap<ServerId, Option<LogIndex>>,
    /// Why the member has ended, if its log failed. It must be restarted from stored data.
    pub failure: Option<String>,
    /// State that the member must copy, since it will not get the entries.
    pub lacks: Option<Lack>,
    /// Whether its disk may have lost data that others rely on. It does not vote until it has everything again.
    pub doubts: bool,
}
