//! Lets followers that a quorum does not need wait for several entries, and take them in one call and one sync. A commit
//! needs the same disks as otherwise, and shares the processors and disks with less other work.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use super::body::{Members, ServerId};
use super::types::RaftLogId;

/// Shared by the connections of a leader.
#[derive(Debug, Default)]
pub(super) struct Thrift {
    is_on: AtomicBool,
    /// Last entry that each follower got while it answered promptly.
    prompt: Mutex<BTreeMap<ServerId, RaftLogId>>,
}

impl Thrift {
    pub(super) fn set(&self, is_on: bool) {
        self.is_on.store(is_on, Ordering::Relaxed);
    }

    /// Whether a follower may wait for entries, because prompt followers that make a quorum with the leader have them. If
    /// not it gets them at once, and counts for the others if it is prompt.
    pub(super) fn may_wait(&self, turn: &Turn<'_>) -> bool {
        if !self.is_on.load(Ordering::Relaxed) {
            return false;
        }
        let mut prompt = self.prompt.lock();
        let has = |id| id == turn.leader || prompt.get(&id).is_some_and(|sent| *sent >= turn.last);
        if turn.members.has_quorum(|id| id != turn.to && has(id)) {
            return true;
        }
        if turn.is_prompt {
            prompt.insert(turn.to, turn.last);
        }
        false
    }
}

/// Entries that are about to go to a follower.
pub(super) struct Turn<'a> {
    pub(super) members: &'a Members,
    pub(super) leader: ServerId,
    pub(super) to: ServerId,
    pub(super) last: RaftLogId,
    /// Whether the follower is likely to answer before the others would stop waiting.
    pub(super) is_prompt: bool,
}
