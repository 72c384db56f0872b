//! Replicas that have applied the log up to the same entry are in the same state. Source: this project's rule that
//! applying an entry is deterministic, without which Raft's "State Machine Safety" is useless.

use std::collections::BTreeMap;

use natterjack_raft::member::ServerId;
use natterjack_store::LogIndex;

use super::CheckResult;

/// Digests of applied state, by group and the last entry applied.
#[derive(Debug, Default)]
pub(crate) struct Digests {
    seen: BTreeMap<(u64, LogIndex), (u64, ServerId)>,
    /// The servers whose disks were damaged last. Their replicas may differ until they are repaired.
    damaged: Vec<ServerId>,
}

impl Digests {
    pub(crate) fn damage(&mut self, servers: impl Into<Vec<ServerId>>) {
        self.damaged = servers.into();
    }

    pub(crate) fn forget_after(&mut self, group: u64, kept: LogIndex) {
        self.seen.retain(|(other, at), _| *other != group || *at <= kept);
    }

    /// Records the `digest` of `server`'s state after it has applied `group`'s log up to `at`.
    pub(crate) fn applied(&mut self, group: u64, at: LogIndex, digest: u64, server: ServerId) -> CheckResult {
        if self.damaged.contains(&server) {
            return Ok(());
        }
        let (first, other) = *self.seen.entry((group, at)).or_insert((digest, server));
        if first == digest {
            return Ok(());
        }
        Err(format!(
            "group {group}: replicas on {other} and {server} differ as of entry {at}"
        ))
    }
}
