//! Sets the stream's gates to the memory that waits for the disk, a quorum or another stream.

use super::{Log, StreamTask};

/// Size of committed entries that a leader's own disk may lack before they count as unapplied, bytes.
const UNSYNCED_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Size of messages whose copy to a segment may fail before they count as unapplied, bytes.
const STUCK_BYTES_MAX: usize = 32 * 1024 * 1024;

impl StreamTask {
    /// Updates the gates.
    pub(super) fn note_backlog(&mut self) {
        let unsynced = match &self.log {
            Log::Member(part) if !self.follows => part
                .driver
                .raft
                .log()
                .unsynced_bytes()
                .saturating_sub(UNSYNCED_BYTES_MAX),
            _ => 0,
        };
        if unsynced > 0 {
            // No event reports that the leader's own disk has caught up.
            self.upkeep_soon();
        }
        let stuck = usize::try_from(self.group.store().stuck_bytes()).unwrap_or(usize::MAX);
        let applied = stuck.saturating_sub(STUCK_BYTES_MAX).max(unsynced);
        let backlog = &self.stream.backlog;
        backlog
            .unapplied
            .set(self.group.unapplied_bytes().saturating_add(applied));
        backlog.unlogged.set(self.group.unlogged_bytes());
        // Only republished messages hold publishers: a single advisory for a stalled stream should not.
        if let Some(gate) = self.wire.lane.gate.take()
            && gate.is_full()
            && self.group.stream().config().republish.is_some()
        {
            backlog.set_downstream(gate);
        }
    }
}
