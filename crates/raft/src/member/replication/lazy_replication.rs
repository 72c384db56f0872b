//! Lazy replication: while a group is busy, followers that the quorum does not need receive several entries in one call
//! and one sync. A commit still waits for the same number of disks, and competes with less other work for CPU and I/O.
//!
//! If a needed follower fails, a commit waits for the delay once. That follower then stops counting as prompt.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::member::log::body::{Members, ServerId};
use crate::member::types::RaftLogId;

/// Shortest delay of a request.
pub(super) const DELAY_MIN: Duration = Duration::from_millis(2);
/// Longest delay of a request.
const DELAY_MAX: Duration = Duration::from_millis(50);
/// The delay of entries in response times of the needed followers, which is about the number of calls that are merged.
const MERGE_FACTOR: u32 = 32;
/// Timeout for an expected response or entry, as a multiple of the response time.
const OVERDUE_FACTOR: u32 = 8;

/// Returns how long entries may wait while followers that respond within `response_time` commit them.
fn merge_delay(response_time: Duration) -> Duration {
    (response_time * MERGE_FACTOR).clamp(DELAY_MIN, DELAY_MAX)
}

/// Returns how long to wait for a follower's response, or for the entry that a publisher sends after it.
pub(super) fn overdue_after(response_time: Duration) -> Duration {
    (response_time * OVERDUE_FACTOR).clamp(DELAY_MIN, DELAY_MAX)
}

/// What was last sent to a follower that responds promptly.
#[derive(Debug, Clone, Copy)]
struct Sent {
    last: RaftLogId,
    response_time: Duration,
}

/// Shared by all connections of a leader.
#[derive(Debug, Default)]
pub(crate) struct LazyReplication {
    is_enabled: AtomicBool,
    prompt: Mutex<BTreeMap<ServerId, Sent>>,
}

impl LazyReplication {
    pub(crate) fn set(&self, is_enabled: bool) {
        self.is_enabled.store(is_enabled, Ordering::Relaxed);
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::Relaxed)
    }

    /// Returns a delay for `append` if its entries were already sent to prompt followers that form a quorum with the
    /// leader, and that are not much slower than this one. Otherwise it is sent now, and its follower counts towards
    /// that quorum if it is prompt.
    pub(super) fn delay(&self, append: &PendingAppend<'_>) -> Option<Duration> {
        let mut prompt = self.prompt.lock();
        let slowest = append.response_time * 2;
        let counts = |sent: &Sent| sent.last >= append.last && sent.response_time <= slowest;
        let has_entries = |id| id == append.leader || prompt.get(&id).is_some_and(counts);
        if append.members.has_quorum(|id| id != append.to && has_entries(id)) {
            let needed = prompt.values().filter(|sent| counts(sent));
            let response_time = needed.map(|sent| sent.response_time).max();
            return Some(merge_delay(response_time.unwrap_or_default()));
        }
        if append.is_prompt {
            let (last, response_time) = (append.last, append.response_time);
            prompt.insert(append.to, Sent { last, response_time });
        }
        None
    }
}

/// Entries that are about to be sent to a follower.
pub(crate) struct PendingAppend<'a> {
    pub(super) members: &'a Members,
    pub(super) leader: ServerId,
    pub(super) to: ServerId,
    pub(super) last: RaftLogId,
    /// The follower's average time to store entries.
    pub(super) response_time: Duration,
    /// Whether none of the follower's unanswered requests is overdue or was delayed.
    pub(super) is_prompt: bool,
}
