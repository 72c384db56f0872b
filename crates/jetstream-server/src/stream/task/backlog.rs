//! Updates a stream's backpressure from the bytes that wait for the disk, a quorum or a republish target.

use super::{Log, StreamTask};

/// Bytes of committed entries that the leader's own disk may lag behind before they count as backlog.
const UNSYNCED_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Bytes of messages that may fail to be copied to a segment before they count as backlog.
const STUCK_BYTES_MAX: usize = 32 * 1024 * 1024;

impl StreamTask {
    pub(super) fn update_backpressure(&mut self) {
        let unsynced = match &self.log {
            Log::Member(replication) if !self.is_follower => replication
                .driver
                .raft
                .log()
                .unsynced_bytes()
                .saturating_sub(UNSYNCED_BYTES_MAX),
            _ => 0,
        };
        if unsynced > 0 {
            // No event reports that the leader's disk has caught up, so poll through the upkeep.
            self.upkeep_soon();
        }
        let stuck = usize::try_from(self.group.store().stuck_bytes()).unwrap_or(usize::MAX);
        let excess = stuck.saturating_sub(STUCK_BYTES_MAX).max(unsynced);
        let backlog = &self.stream.backlog;
        backlog
            .unapplied
            .set(self.group.unapplied_bytes().saturating_add(excess));
        backlog.unlogged.set(self.group.unlogged_bytes());
        // Only republishing streams pass on backpressure. A single advisory to a stalled stream should not throttle
        // publishers.
        if let Some(backpressure) = self.outbox.dispatcher.backpressure.take()
            && backpressure.is_full()
            && self.group.stream().config().republish.is_some()
        {
            backlog.set_downstream(backpressure);
        }
    }
}
