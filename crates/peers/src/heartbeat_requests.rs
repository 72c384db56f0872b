//! Decides when a follower that may have missed an update asks its leader for a heartbeat. After a restart every group
//! is in that state, so repeated requests back off.

use std::time::Duration;

use natterjack_store::LogIndex;

const BACKOFF_MIN: Duration = Duration::from_millis(250);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// A member's last log index and its commit index.
type Progress = (Option<LogIndex>, Option<LogIndex>);

#[derive(Debug, Default)]
pub(super) struct HeartbeatRequests {
    /// The progress at the last check, if the member may have been stale then.
    stale: Option<Progress>,
    due: Duration,
    backoff: Duration,
}

impl HeartbeatRequests {
    /// Whether to send a request now. `stale` is the member's progress if it may be stale. A member that has progressed
    /// since the last check needs none.
    pub(super) fn is_due(&mut self, now: Duration, stale: Option<Progress>) -> bool {
        if stale.is_none() || stale != self.stale {
            *self = Self {
                stale,
                ..Self::default()
            };
            return false;
        }
        if now < self.due {
            return false;
        }
        self.backoff = (self.backoff * 2).clamp(BACKOFF_MIN, BACKOFF_MAX);
        self.due = now + self.backoff;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks every 50 ms for 3 s, and returns the times of the requests in milliseconds.
    fn requests(committed_at: impl Fn(u64) -> Option<u64>) -> Vec<u64> {
        let mut requests = HeartbeatRequests::default();
        let stale = |ms| committed_at(ms).map(|index| (None, Some(LogIndex(index))));
        let is_due = |ms: &u64| requests.is_due(Duration::from_millis(*ms), stale(*ms));
        (0..3000).step_by(50).filter(is_due).collect()
    }

    #[test]
    fn requests_back_off_until_the_member_progresses() {
        assert_eq!(requests(|_| Some(1)), [50, 300, 800, 1800, 2800]);
        assert_eq!(requests(|ms| Some(ms / 2500)), [50, 300, 800, 1800, 2550, 2800]);
    }

    #[test]
    fn a_current_or_progressing_member_sends_none() {
        assert_eq!(requests(|_| None), [0; 0]);
        assert_eq!(requests(Some), [0; 0]);
    }
}
