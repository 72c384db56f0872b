//! Standalone streams from before this server joined a cluster. They are pending imports until the meta group has
//! assigned them.

use natterjack_jetstream::meta::{Assignment, CLUSTER_GROUP, Change, LocalEntry, META_GROUP};
use natterjack_jsapi::stream::Storage;
use natterjack_raft::member::Mark;
use natterjack_store::{GroupId, Stray};

use super::{JetStream, strays};
use crate::spawn::aside;

impl JetStream {
    /// Collects the stored standalone streams as pending imports. Quarantines the folders that cannot be identified.
    ///
    /// # Errors
    /// A message for the log, if the store cannot be read.
    pub(super) fn find_own(&self) -> Result<(), String> {
        let listed: Vec<Assignment> = self.meta.read(|meta| meta.streams().cloned().collect());
        let mut known = vec![META_GROUP];
        // A stream that is cataloged as both standalone and a replica was being imported when the server stopped.
        let is_listed = |local: &GroupId| listed.iter().any(|own| own.group == *local);
        let replicas: Vec<GroupId> = self
            .meta
            .read(|meta| meta.replicas().map(|(_, local)| local).collect());
        known.extend(replicas.iter().filter(|local| !is_listed(local)));
        let mut own = Vec::new();
        for stray in self.store.strays(&known).map_err(|e| e.to_string())? {
            if let Some(group) = self.lost_replica(&stray) {
                // The catalog has lost this replica. List it again, and it catches up from its peers.
                self.meta.change_at_start(LocalEntry::Host(group, stray.id))?;
                continue;
            }
            if is_of_several(&stray) {
                self.leave_aside(&stray, "it is a replica of an unknown group")?;
                continue;
            }
            match self.identify(&stray) {
                Ok(assignment) => own.push(assignment),
                Err(why) => self.leave_aside(&stray, &why)?,
            }
        }
        for gone in listed
            .iter()
            .filter(|listed| listed.config.storage == Storage::Memory)
        {
            // Memory streams do not survive a restart.
            self.meta.forget(Change::Delete(gone.group));
        }
        for found in own.iter().filter(|own| !is_listed(&own.group)) {
            self.meta
                .change_at_start(Change::Create(Box::new(found.clone())))?;
        }
        let mut kept = vec![META_GROUP, CLUSTER_GROUP];
        self.meta.read(|meta| {
            kept.extend(meta.streams().map(|stream| stream.group));
            kept.extend(meta.replicas().map(|(_, local)| local));
        });
        *self.own.lock() = own;
        // The journal may still have entries of removed replicas, which would pin its files forever.
        self.store.retain(&kept).map_err(|e| e.to_string())
    }

    /// Returns the raft group id of a stray folder, if it is a replica that the catalog lacks.
    fn lost_replica(&self, stray: &Stray) -> Option<u64> {
        let (group, _) = strays::read_label(&stray.label)?;
        group.filter(|group| self.meta.read(|meta| meta.replica(*group)).is_none())
    }

    /// The standalone streams that the meta group has not imported yet.
    pub(super) fn own_streams(&self) -> Vec<Assignment> {
        self.own.lock().clone()
    }

    /// The store id of the pending import that is the same stream as `other`.
    pub(super) fn own_group(&self, other: &Assignment) -> Option<GroupId> {
        let own = self.own.lock();
        own.iter()
            .find(|own| strays::is_same(own, other))
            .map(|own| own.group)
    }

    /// The last checkpointed sequence of the pending import with this account and name.
    pub(super) fn own_last_seq(&self, account: &str, name: &str) -> Option<u64> {
        let is_it = |own: &&Assignment| own.account == account && own.config.name == name;
        let id = self.own.lock().iter().find(is_it)?.group;
        Some(aside(true, || self.store.checkpointed_seq(id)).unwrap_or(0))
    }

    /// Removes a pending import from the catalog, once the meta group has durably assigned the stream.
    pub(super) async fn has_brought(&self, own: &Assignment) -> Result<(), String> {
        self.change(Change::Delete(own.group)).await?;
        self.own.lock().retain(|other| other.group != own.group);
        Ok(())
    }
}

/// Whether a stray folder is a replica, according to its label or to the members in its last checkpoint.
fn is_of_several(stray: &Stray) -> bool {
    let is_replica = strays::read_label(&stray.label).is_some_and(|(group, _)| group.is_some());
    let mark = stray.checkpoint.as_ref().map(|(_, state)| Mark::decode(state));
    let members = mark
        .and_then(|mark| mark.ok()?.1)
        .map(|mark| mark.members.all().len());
    is_replica || members.is_some_and(|members| members > 1)
}
