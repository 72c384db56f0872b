//! Separates servers whose stores come from different cluster bootstraps: they reject each other's calls, and treat
//! each other as offline.

use std::sync::atomic::Ordering;

use natterjack_cluster::membership::identity;
use natterjack_raft::member::ServerId;

use super::Peers;

impl Peers {
    /// The id of this server's cluster, or [`identity::UNKNOWN`].
    pub(crate) fn cluster_id(&self) -> u64 {
        self.cluster_id.load(Ordering::Acquire)
    }

    pub fn set_cluster_id(&self, id: u64) {
        self.cluster_id.store(id, Ordering::Release);
    }

    /// Compares the cluster id in a heartbeat of server `from` with this server's, and logs a new conflict.
    pub(super) fn check_cluster_id(&self, from: ServerId, id: u64) {
        let is_foreign = identity::conflict(self.cluster_id(), id);
        let has_changed = self.directory.lock().set_foreign(from, is_foreign);
        if has_changed
            && is_foreign
            && let Some(conflict) = self.cluster_conflict()
        {
            tracing::error!("{conflict}");
        }
    }

    /// Returns advice for the operator if connected servers have this cluster's name but a different cluster id.
    pub fn cluster_conflict(&self) -> Option<String> {
        let names = self.directory.lock().foreign_names(&self.local.cluster);
        (!names.is_empty()).then(|| {
            format!(
                "JetStream stores of this server and of {} belong to different clusters and are kept apart: \
                 stop the servers whose streams are to be given up, move their stores away, and start them again",
                names.join(", ")
            )
        })
    }
}
