//! The state machine of a single-member group, and its adapter for openraft.

use std::fmt::Debug;
use std::io;
use std::sync::Arc;

use futures_util::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use parking_lot::Mutex;

use crate::compat::log_store::LogStore;
use crate::compat::types::{Command, LogId, Membership, Snapshot, SnapshotMeta, Types};

/// A state machine: applying the same commands in the same order gives the same state everywhere.
#[deprecated(note = "part of `RaftGroup`; use `Member`")]
pub trait Machine: Send + Debug + 'static {
    /// Applies a committed command and returns the response for its proposer. Cannot fail.
    fn apply(&mut self, command: &[u8]) -> Vec<u8>;

    /// Serializes the complete state.
    fn snapshot(&self) -> Vec<u8>;

    /// Restores the state of a snapshot.
    fn restore(&mut self, snapshot: &[u8]);
}

#[derive(Debug)]
struct Inner<M> {
    machine: M,
    applied: Option<LogId>,
    membership: Membership,
}

impl<M: Machine> Inner<M> {
    fn install(&mut self, meta: &SnapshotMeta, data: &[u8]) {
        self.machine.restore(data);
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
    }
}

/// Adapter of a machine for openraft.
#[derive(Debug)]
pub(crate) struct MachineAdapter<M> {
    inner: Arc<Mutex<Inner<M>>>,
    log: LogStore,
}

impl<M> Clone for MachineAdapter<M> {
    fn clone(&self) -> Self {
        Self {
            inner: Arc::clone(&self.inner),
            log: self.log.clone(),
        }
    }
}

impl<M: Machine> MachineAdapter<M> {
    /// Restores `machine` from the last snapshot; openraft applies later entries again.
    pub(crate) fn new(machine: M, log: LogStore) -> Self {
        let mut inner = Inner {
            machine,
            applied: None,
            membership: Membership::default(),
        };
        if let Some((meta, data)) = &log.0.lock().snapshot {
            inner.install(meta, data);
        }
        Self {
            inner: Arc::new(Mutex::new(inner)),
            log,
        }
    }

    /// Calls `read` with the state machine.
    pub(crate) fn with<T>(&self, read: impl FnOnce(&M) -> T) -> T {
        read(&self.inner.lock().machine)
    }

    fn apply_one(&self, (entry, responder): EntryResponder<Types>) {
        let answer = {
            let mut inner = self.inner.lock();
            inner.applied = Some(entry.log_id);
            match &entry.payload {
                EntryPayload::Normal(command) => Command(inner.machine.apply(&command.0)),
                EntryPayload::Membership(membership) => {
                    inner.membership = Membership::new(Some(entry.log_id), membership.clone());
                    Command::default()
                }
                EntryPayload::Blank => Command::default(),
            }
        };
        if let Some(responder) = responder {
            responder.send(answer);
        }
    }
}

impl<M: Machine> RaftSnapshotBuilder<Types> for MachineAdapter<M> {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let (meta, snapshot) = {
            let inner = self.inner.lock();
            let meta = SnapshotMeta {
                last_log_id: inner.applied,
                last_membership: inner.membership.clone(),
            };
            (meta, inner.machine.snapshot())
        };
        let (stored_meta, data) = (meta.clone(), snapshot.clone());
        self.log
            .durably(move |saved, done| saved.put_snapshot(stored_meta, data, done))
            .await?;
        Ok(Snapshot { meta, snapshot })
    }
}

impl<M: Machine> RaftStateMachine<Types> for MachineAdapter<M> {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, Membership), io::Error> {
        let inner = self.inner.lock();
        Ok((inner.applied, inner.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some(entry) = entries.next().await {
            self.apply_one(entry?);
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Vec<u8>) -> Result<(), io::Error> {
        let (stored_meta, data) = (meta.clone(), snapshot.clone());
        self.log
            .durably(move |saved, done| saved.put_snapshot(stored_meta, data, done))
            .await?;
        self.inner.lock().install(meta, &snapshot);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let stored = self.log.0.lock().snapshot.clone();
        Ok(stored.map(|(meta, snapshot)| Snapshot { meta, snapshot }))
    }
}
