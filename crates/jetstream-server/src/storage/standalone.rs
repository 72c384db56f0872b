//! Standalone streams from before this server joined a cluster. They are pending imports until the meta group has
//! assigned them.

use natterjack_cluster::registry::CLUSTER_GROUP;
use natterjack_jetstream::meta::{Assignment, Change, META_GROUP};
use natterjack_jsapi::stream::Storage;
use natterjack_net::spawn::run_blocking;
use natterjack_raft::member::AppliedState;
use natterjack_store::{GroupId, Stray};

use super::error::StorageError;
use super::strays;
use crate::JetStream;

impl JetStream {
    /// Collects the stored standalone streams as pending imports. Quarantines the folders that cannot be identified.
    ///
    /// # Errors
    /// The store cannot be read.
    pub(crate) fn find_standalone_streams(&self) -> Result<(), StorageError> {
        let cataloged: Vec<Assignment> = self.catalog.read(|catalog| catalog.streams().cloned().collect());
        let mut known = vec![META_GROUP];
        // A stream that is cataloged as both standalone and a replica was being imported when the server stopped.
        let is_cataloged = |local: &GroupId| cataloged.iter().any(|pending| pending.group == *local);
        let replicas: Vec<GroupId> = self
            .catalog
            .read(|catalog| catalog.replicas().map(|(_, local)| local).collect());
        known.extend(replicas.iter().filter(|local| !is_cataloged(local)));
        let mut pending = Vec::new();
        for stray in self.store.strays(&known)? {
            if let Some(group) = self.uncataloged_replica_group(&stray) {
                // The catalog has lost this replica. List it again, and it catches up from its peers.
                self.catalog.change_blocking(Change::Host(group, stray.id))?;
                continue;
            }
            if was_replicated(&stray) {
                self.quarantine(&stray, "it is a replica of an unknown group")?;
                continue;
            }
            match self.identify_stray(&stray) {
                Ok(assignment) => pending.push(assignment),
                Err(why) => self.quarantine(&stray, &why.to_string())?,
            }
        }
        for in_memory in cataloged
            .iter()
            .filter(|cataloged| cataloged.config.storage == Storage::Memory)
        {
            // Memory streams do not survive a restart.
            self.catalog.apply_unlogged(Change::Delete(in_memory.group));
        }
        for found in pending.iter().filter(|pending| !is_cataloged(&pending.group)) {
            self.catalog
                .change_blocking(Change::Create(Box::new(found.clone())))?;
        }
        let mut retained = vec![META_GROUP, CLUSTER_GROUP];
        self.catalog.read(|catalog| {
            retained.extend(catalog.streams().map(|stream| stream.group));
            retained.extend(catalog.replicas().map(|(_, local)| local));
        });
        *self.pending_imports.lock() = pending;
        // The journal may still have entries of removed replicas, which would pin its files forever.
        Ok(self.store.retain(&retained)?)
    }

    /// Returns the raft group id of a stray folder, if it is a replica that the catalog lacks.
    fn uncataloged_replica_group(&self, stray: &Stray) -> Option<u64> {
        let (group, _) = strays::read_label(&stray.label)?;
        group.filter(|group| self.catalog.read(|catalog| catalog.replica(*group)).is_none())
    }

    /// The standalone streams that the meta group has not imported yet.
    pub(crate) fn pending_imports(&self) -> Vec<Assignment> {
        self.pending_imports.lock().clone()
    }

    /// The store id of the pending import that is the same stream as `other`.
    pub(crate) fn pending_import_id(&self, other: &Assignment) -> Option<GroupId> {
        let pending = self.pending_imports.lock();
        pending
            .iter()
            .find(|pending| strays::is_same_stream(pending, other))
            .map(|pending| pending.group)
    }

    /// The last checkpointed sequence of the pending import with this account and name.
    pub(crate) fn pending_import_last_seq(&self, account: &str, name: &str) -> Option<u64> {
        let is_match = |pending: &&Assignment| pending.account == account && pending.config.name == name;
        let id = self.pending_imports.lock().iter().find(is_match)?.group;
        Some(run_blocking(true, || self.store.checkpointed_seq(id)).unwrap_or(0))
    }

    /// Removes a pending import from the catalog, once the meta group has durably assigned the stream.
    pub(crate) async fn finish_import(&self, pending: &Assignment) -> Result<(), StorageError> {
        self.update_catalog(Change::Delete(pending.group)).await?;
        self.pending_imports
            .lock()
            .retain(|other| other.group != pending.group);
        Ok(())
    }
}

/// Whether a stray folder is a replica, according to its label or to the members in its last checkpoint.
fn was_replicated(stray: &Stray) -> bool {
    let is_replica = strays::read_label(&stray.label).is_some_and(|(group, _)| group.is_some());
    let applied_state = stray
        .checkpoint
        .as_ref()
        .map(|(_, state)| AppliedState::decode(state));
    let members = applied_state
        .and_then(|applied_state| applied_state.ok()?.1)
        .map(|applied_state| applied_state.members.all().len());
    is_replica || members.is_some_and(|members| members > 1)
}
