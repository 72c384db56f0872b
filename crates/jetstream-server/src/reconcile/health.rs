//! Reports whether the local replicas are complete and current, for `/healthz` and for the repair of a damaged store.

use std::sync::atomic::Ordering;

use natterjack_cluster::assignment::import;
use natterjack_raft::member::Status;
use natterjack_store::Health;

use crate::JetStream;
use crate::meta::durables;
use crate::meta::group::MetaGroup;
use crate::reconcile::local_replicas::LocalReplicas;

/// Checks the local replicas against the assignments.
#[derive(Clone, Copy)]
pub struct ReplicaHealth<'a> {
    pub(crate) meta: &'a MetaGroup,
    pub(crate) local_replicas: &'a LocalReplicas,
}

impl ReplicaHealth<'_> {
    /// Number of replicated streams that are assigned to this server.
    pub fn replicated_stream_count(self) -> usize {
        let me = self.meta.peers.me();
        self.meta.read(|registry| {
            let local = registry.streams().filter(|a| a.members.contains(&me));
            local.filter(|a| a.members.len() > 1).count()
        })
    }

    /// Finds a stream assigned to this server whose replica is missing, catching up or has failed. Returns its account,
    /// its name and the reason.
    pub fn unhealthy_stream(self) -> Option<(String, String, String)> {
        let me = self.meta.peers.me();
        self.meta.read(|registry| {
            registry
                .streams()
                .filter(|assigned| assigned.members.contains(&me))
                .find_map(|assigned| {
                    let why = match self.local_replicas.get(assigned.group) {
                        None => "stream not found".to_owned(),
                        Some(replica) if replica.stream.needed_snapshot().is_some() => {
                            "stream catching up".to_owned()
                        }
                        Some(_) if durables::are_missing(registry, assigned.group) => {
                            "consumers being restored".to_owned()
                        }
                        Some(replica) => match replica.stream.raft_status() {
                            status if status.is_recovering => "stream catching up".to_owned(),
                            Status {
                                failure: Some(why), ..
                            } => format!("node write error: {why}"),
                            _ => replica.stream.catch_up_reason()?,
                        },
                    };
                    Some((assigned.account.clone(), assigned.config.name.clone(), why))
                })
        })
    }

    /// Account and name of a stream that may have lost messages which no other server has.
    pub fn stream_with_gap(self) -> Option<(String, String)> {
        let mut local = self.local_replicas.all().into_iter();
        let (group_id, _) = local.find(|(_, replica)| replica.stream.has_gap.load(Ordering::Relaxed))?;
        self.meta.read(|registry| {
            let assigned = registry.group(group_id)?;
            Some((assigned.account.clone(), assigned.config.name.clone()))
        })
    }

    /// Account and name of an imported stream that another stream keeps out of the cluster, and the reason.
    pub fn blocked_import(self, jetstream: &JetStream) -> Option<(String, String, String)> {
        jetstream.pending_imports().into_iter().find_map(|pending| {
            let why = self.meta.read(|registry| import::conflict(registry, &pending))?;
            Some((pending.account, pending.config.name, why))
        })
    }

    /// Clears the store's first `reports` damage reports once the meta state and all replicas are repaired from peers.
    pub(crate) fn clear_repaired_damage(self, jetstream: &JetStream, reports: usize) {
        let Health::Damaged(_) = jetstream.store.health() else {
            return;
        };
        let status = self.meta.status();
        let has_meta_state = !status.is_recovering
            && status.needs_snapshot.is_none()
            && status.failure.is_none()
            && !self.meta.member().has_lost_entries();
        // The meta state may be incomplete at start-up, so the catalog decides which replicas must be open.
        let mut stored = jetstream.stored_replicas().into_iter();
        let are_all_open =
            has_meta_state && stored.all(|group_id| self.local_replicas.get(group_id).is_some());
        if are_all_open
            && self.meta.is_current()
            && self.unhealthy_stream().is_none()
            && self.local_replicas.are_intact()
        {
            jetstream.store.mark_repaired(reports);
            tracing::info!(
                "JetStream finished repair: all damaged replicas were restored from other servers"
            );
        }
    }
}
