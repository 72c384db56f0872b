//! Separates servers whose stores come from different cluster bootstraps: they reject each other's calls, and treat
//! each other as offline.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use natterjack_cluster::membership::identity;
use natterjack_raft::member::ServerId;

use super::Peers;
use crate::frames::Heartbeat;

/// Which servers belong to a cluster that has streams.
#[derive(Debug, Default)]
pub(super) struct Claims {
    /// The members of this server's cluster, if it has streams.
    own: BTreeSet<ServerId>,
    /// The id of another cluster that claims this server, as of the last heartbeats.
    foreign: Option<u64>,
}

impl Peers {
    pub fn set_claims(&self, servers: BTreeSet<ServerId>) {
        self.claims.lock().own = servers;
    }

    pub(super) fn claims(&self, server: ServerId) -> bool {
        self.claims.lock().own.contains(&server)
    }

    /// The id of another cluster that has claimed this server since the last call.
    pub fn take_foreign_claim(&self) -> Option<u64> {
        self.claims.lock().foreign.take()
    }

    /// The id of this server's cluster, or [`identity::UNKNOWN`].
    pub(crate) fn cluster_id(&self) -> u64 {
        self.cluster_id.load(Ordering::Acquire)
    }

    pub fn set_cluster_id(&self, id: u64) {
        self.cluster_id.store(id, Ordering::Release);
    }

    /// Compares the cluster id in a heartbeat of server `from` with this server's, and logs a new conflict.
    pub(super) fn check_cluster_id(&self, from: ServerId, heartbeat: &Heartbeat) {
        let is_foreign = identity::conflict(self.cluster_id(), heartbeat.cluster_id);
        if is_foreign && heartbeat.claims_receiver {
            self.claims.lock().foreign = Some(heartbeat.cluster_id);
        }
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
