//! The log to which a stream's task proposes entries.

use natterjack_raft::Solo;

use super::part::Part;

/// The log of a stream.
pub(in crate::jetstream) enum Log {
    /// For a stream on this server alone.
    Solo(Solo),
    /// For a replicated stream.
    Member(Box<Part>),
}

impl Log {
    /// Releases all log entries, because the stream was deleted.
    pub(in crate::jetstream) fn release(&self) {
        match self {
            Self::Solo(log) => log.release(),
            Self::Member(part) => part.driver.raft.log().log().release(),
        }
    }
}
