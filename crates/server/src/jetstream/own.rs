//! Streams from before this server joined its cluster. They wait here until the cluster lists them.

use natterjack_jetstream::meta::{Assignment, CLUSTER_GROUP, Change, LocalEntry, META_GROUP};
use natterjack_jsapi::stream::Storage;
use natterjack_raft::member::Mark;
use natterjack_store::{GroupId, Stray};

use super::{JetStream, strays};
use crate::spawn::aside;

impl JetStream {
    /// Finds streams that only this server has. The store sets unidentified ones aside.
    ///
    /// # Errors
    /// A text for the log, when the store cannot be read.
    pub(super) fn find_own(&self) -> Result<(), String> {
        let listed: Vec<Assignment> = self.meta.read(|meta| meta.streams().cloned().collect());
        let mut known = vec![META_GROUP];
        // A stream that is also a replica was just being handed to the cluster when the server stopped.
        let is_listed = |local: &GroupId| listed.iter().any(|own| own.group == *local);
        let replicas: Vec<GroupId> = self
            .meta
            .read(|meta| meta.replicas().map(|(_, local)| local).collect());
        known.extend(replicas.iter().filter(|local| !is_listed(local)));
        let mut own = Vec::new();
        for stray in self.store.strays(&known).map_err(|e| e.to_string())? {
            if let Some(group) = self.lost_replica(&stray) {
                // The local list has lost this replica, which continues from the other servers' data.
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
            // Streams in memory end with the server.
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
        // The journal still has entries of removed replicas, which would keep its files for ever.
        self.store.retain(&kept).map_err(|e| e.to_string())
    }

    /// Group of a stored replica that is missing in the local list.
    fn lost_replica(&self, stray: &Stray) -> Option<u64> {
        let (group, _) = strays::read_label(&stray.label)?;
        group.filter(|group| self.meta.read(|meta| meta.replica(*group)).is_none())
    }

    /// Streams the cluster does not list yet.
    pub(super) fn own_streams(&self) -> Vec<Assignment> {
        self.own.lock().clone()
    }

    /// Local id of the stream from before the cluster that the cluster's `other` is.
    pub(super) fn own_group(&self, other: &Assignment) -> Option<GroupId> {
        let own = self.own.lock();
        own.iter()
            .find(|own| strays::is_same(own, other))
            .map(|own| own.group)
    }

    /// Last sequence of the stream of this name that the cluster is still to get from this server.
    pub(super) fn own_last_seq(&self, account: &str, name: &str) -> Option<u64> {
        let is_it = |own: &&Assignment| own.account == account && own.config.name == name;
        let id = self.own.lock().iter().find(is_it)?.group;
        Some(aside(true, || self.store.checkpointed_seq(id)).unwrap_or(0))
    }

    /// Notes that the cluster durably lists the stream.
    pub(super) async fn has_brought(&self, own: &Assignment) -> Result<(), String> {
        self.change(Change::Delete(own.group)).await?;
        self.own.lock().retain(|other| other.group != own.group);
        Ok(())
    }
}

/// Whether other servers had replicas of a stream at its last checkpoint.
fn is_of_several(stray: &Stray) -> bool {
    let is_replica = strays::read_label(&stray.label).is_some_and(|(group, _)| group.is_some());
    let mark = stray.checkpoint.as_ref().map(|(_, state)| Mark::decode(state));
    let members = mark
        .and_then(|mark| mark.ok()?.1)
        .map(|mark| mark.members.all().len());
    is_replica || members.is_some_and(|members| members > 1)
}
