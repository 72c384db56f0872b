//! Infers from the match indexes when a leader last reached all members, so that a busy group needs no heartbeats.

use std::collections::VecDeque;
use std::time::Duration;

use natterjack_store::LogIndex;

use crate::member::Status;

/// Number of samples kept, one for each poll. They cover more than a heartbeat interval.
const POLLS_MAX: usize = 8;

/// Recent samples of the leader's last log index, with their times.
#[derive(Debug)]
pub(super) struct Contact(VecDeque<(Duration, Option<LogIndex>)>);

impl Contact {
    pub(super) const fn new() -> Self {
        Self(VecDeque::new())
    }

    /// Returns the time of an earlier poll, if all members have since acknowledged an entry that did not exist then.
    /// That entry was as good as a heartbeat at that time.
    pub(super) fn poll(&mut self, now: Duration, status: &Status) -> Option<Duration> {
        let matched = status.matched.values().copied().min().flatten();
        let mut reached_at = None;
        while let Some((at, _)) = self.0.pop_front_if(|(_, last)| *last < matched) {
            reached_at = Some(at);
        }
        if self.0.len() == POLLS_MAX {
            self.0.pop_front();
        }
        self.0.push_back((now, status.last));
        reached_at
    }
}
