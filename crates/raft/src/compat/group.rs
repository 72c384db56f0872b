//! A single-member raft group over openraft, which handles elections, commits and snapshots.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use natterjack_store::Log;
use openraft::impls::BasicNode;
use openraft::{Config, Raft, SnapshotPolicy};
use parking_lot::Mutex;

use crate::compat::log_store::LogStore;
use crate::compat::machine::{Machine, MachineAdapter};
use crate::compat::network::NoNetwork;
use crate::compat::saved::Saved;
use crate::compat::types::{Command, NodeId, Types};

/// Number of entries after which a snapshot is made and the log purged.
const SNAPSHOT_ENTRIES: u64 = 1_000;
/// Longest wait for a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a group failed to start.
#[derive(Debug, thiserror::Error)]
#[deprecated(note = "part of `RaftGroup`; use `Member`")]
pub enum StartError {
    /// The log cannot be read.
    #[error("the group's log cannot be read: {0}")]
    Log(#[from] io::Error),
    /// openraft returned an error.
    #[error("raft: {0}")]
    Raft(String),
}

/// Why a command was not committed.
#[derive(Debug, thiserror::Error)]
#[error("raft: {0}")]
#[deprecated(note = "part of `RaftGroup`; use `Member`")]
pub struct WriteError(String);

/// One member of a raft group.
#[deprecated(note = "use `Member`")]
pub struct RaftGroup<M: Machine> {
    raft: Raft<Types, MachineAdapter<M>>,
    machine: MachineAdapter<M>,
}

impl<M: Machine> Debug for RaftGroup<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RaftGroup").finish_non_exhaustive()
    }
}

impl<M: Machine> RaftGroup<M> {
    /// Starts member `id` of a single-member group on `log`, and waits until it is the leader. `machine` must be empty:
    /// it is restored from the snapshot and the log.
    ///
    /// # Errors
    /// [`StartError`].
    pub async fn start(id: NodeId, log: Log, machine: M) -> Result<Self, StartError> {
        let saved = Saved::open(log)?;
        let fresh = saved.vote.is_none() && saved.last().is_none();
        let log = LogStore(Arc::new(Mutex::new(saved)));
        let machine = MachineAdapter::new(machine, log.clone());
        let config = Config {
            cluster_name: "natterjack".into(),
            snapshot_policy: SnapshotPolicy::LogsSinceLast(SNAPSHOT_ENTRIES),
            max_in_snapshot_log_to_keep: 0,
            ..Config::default()
        };
        let config = config.validate().map_err(|e| StartError::Raft(e.to_string()))?;
        let raft = Raft::new(id, Arc::new(config), NoNetwork, log, machine.clone())
            .await
            .map_err(|e| StartError::Raft(e.to_string()))?;
        if fresh {
            let members = BTreeMap::from([(id, BasicNode::default())]);
            raft.initialize(members)
                .await
                .map_err(|e| StartError::Raft(e.to_string()))?;
        }
        raft.wait(Some(LEADER_TIMEOUT))
            .current_leader(id, "the only member leads")
            .await
            .map_err(|e| StartError::Raft(e.to_string()))?;
        Ok(Self { raft, machine })
    }

    /// Proposes a command, and returns the state machine's response once the command is committed and applied.
    ///
    /// # Errors
    /// [`WriteError`]. The command may or may not have been committed.
    pub async fn propose(&self, command: Vec<u8>) -> Result<Vec<u8>, WriteError> {
        let written = self
            .raft
            .client_write(Command(command))
            .await
            .map_err(|e| WriteError(e.to_string()))?;
        Ok(written.data.0)
    }

    /// Waits until all previously committed entries are applied locally.
    ///
    /// # Errors
    /// [`WriteError`] when this member is not the leader.
    pub async fn read_barrier(&self) -> Result<(), WriteError> {
        self.raft
            .ensure_linearizable(openraft::raft::ReadPolicy::ReadIndex)
            .await
            .map(|_| ())
            .map_err(|e| WriteError(e.to_string()))
    }

    /// Calls `read` with the state machine.
    pub fn with<T>(&self, read: impl FnOnce(&M) -> T) -> T {
        self.machine.with(read)
    }

    /// Makes a snapshot now and waits for it.
    ///
    /// # Errors
    /// [`WriteError`].
    pub async fn snapshot(&self) -> Result<(), WriteError> {
        let fail = |e: String| WriteError(e);
        self.raft
            .trigger()
            .snapshot()
            .await
            .map_err(|e| fail(e.to_string()))?;
        self.raft
            .wait(Some(LEADER_TIMEOUT))
            .metrics(|m| m.snapshot.is_some(), "a snapshot exists")
            .await
            .map(|_| ())
            .map_err(|e| fail(e.to_string()))
    }

    /// Stops this member. Its log remains on disk.
    pub async fn stop(&self) {
        let _ended = self.raft.shutdown().await;
    }
}

#[cfg(test)]
mod tests;
