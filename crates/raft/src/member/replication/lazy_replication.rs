//! Lazy replication: followers that the quorum does not need receive several entries in one call and one sync. A commit
//! still waits for the same number of disks, and competes with less other work for CPU and I/O.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use crate::member::log::body::{Members, ServerId};
use crate::member::types::RaftLogId;

/// Shared by all connections of a leader.
#[derive(Debug, Default)]
pub(crate) struct LazyReplication {
    is_enabled: AtomicBool,
    /// The last entry that was sent to each follower while it was responding promptly.
    prompt: Mutex<BTreeMap<ServerId, RaftLogId>>,
}

impl LazyReplication {
    pub(crate) fn set(&self, is_enabled: bool) {
        self.is_enabled.store(is_enabled, Ordering::Relaxed);
    }

    /// Whether `append` may be delayed, because its entries were already sent to prompt followers that form a quorum
    /// with the leader. Otherwise it is sent now, and its follower counts towards that quorum if it is prompt.
    pub(super) fn may_delay(&self, append: &PendingAppend<'_>) -> bool {
        if !self.is_enabled.load(Ordering::Relaxed) {
            return false;
        }
        let mut prompt = self.prompt.lock();
        let has_entries =
            |id| id == append.leader || prompt.get(&id).is_some_and(|sent| *sent >= append.last);
        if append.members.has_quorum(|id| id != append.to && has_entries(id)) {
            return true;
        }
        if append.is_prompt {
            prompt.insert(append.to, append.last);
        }
        false
    }
}

/// Entries that are about to be sent to a follower.
pub(crate) struct PendingAppend<'a> {
    pub(super) members: &'a Members,
    pub(super) leader: ServerId,
    pub(super) to: ServerId,
    pub(super) last: RaftLogId,
    /// Whether the follower is likely to respond before the delay of the other followers ends.
    pub(super) is_prompt: bool,
}
