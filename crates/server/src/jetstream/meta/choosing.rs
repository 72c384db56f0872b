//! Chooses servers for streams, by this server's knowledge of the others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::join_all;
use natterjack_jetstream::meta::Assigned;
use natterjack_jetstream::meta::placement::{Candidate, Reasons, Wanted, place};
use natterjack_jsapi::stream::{Storage, StreamConfig};
use natterjack_jsapi::{ApiError, errors};
use natterjack_raft::member::ServerId;

use super::group::MetaGroup;
use super::questions::Question;
use crate::peers::Peer;

/// `config` without the cluster that its placement names. That name counts when a stream is created or gets another
/// placement; a move may take the stream elsewhere afterwards.
fn in_any_cluster(config: &StreamConfig) -> StreamConfig {
    let mut config = config.clone();
    if let Some(placement) = &mut config.placement {
        placement.cluster.clear();
    }
    config
}

impl MetaGroup {
    /// The stream that a request asks to move, or to move back.
    ///
    /// # Errors
    /// 10035 for an unknown account, 10059 for an unknown stream.
    pub(crate) fn stream_to_move(&self, account: &str, name: &str) -> Result<Arc<Assigned>, ApiError> {
        match self.read(|registry| registry.stream(account, name).cloned()) {
            Some(assigned) => Ok(assigned),
            None if self.host.accounts().get(account).is_none() => Err(errors::NO_ACCOUNT),
            None => Err(errors::STREAM_NOT_FOUND),
        }
    }

    /// New servers for a stream of this configuration: in the cluster that it names, else in `cluster`, that of the requester,
    /// or in any other one if that has too few. `server` is the requester's, if it is known.
    ///
    /// # Errors
    /// As [`Self::choose`].
    pub(crate) async fn choose_near(
        &self,
        cluster: Option<&str>,
        server: Option<ServerId>,
        config: &StreamConfig,
    ) -> Result<Vec<ServerId>, ApiError> {
        let has_servers = |cluster: &&str| self.peers.all().iter().any(|peer| peer.cluster == *cluster);
        let own = self.cluster();
        let cluster = cluster.filter(has_servers).unwrap_or(&own);
        let placement = config.placement.as_ref();
        let is_named = placement.is_some_and(|placement| !placement.cluster.is_empty());
        match self.choose_in(cluster, server, config, &[], &[]).await {
            Ok(chosen) => Ok(chosen),
            Err(reasons) if is_named => Err(reasons.error()),
            Err(reasons) => self.choose_outside(cluster, config, &reasons).await,
        }
    }

    /// Servers for a stream that moves off the server `gone`: those in `keep` and a replacement in their cluster, or else new
    /// ones in another cluster, even if the configuration names the present one.
    ///
    /// # Errors
    /// As [`Self::choose`].
    pub(crate) async fn choose_for_move(
        &self,
        config: &StreamConfig,
        keep: &[ServerId],
        gone: ServerId,
    ) -> Result<Vec<ServerId>, ApiError> {
        let config = in_any_cluster(config);
        let cluster = self.cluster_of(keep, &[gone]).unwrap_or_else(|| self.cluster());
        match self.choose_in(&cluster, None, &config, keep, &[gone]).await {
            Ok(chosen) => Ok(chosen),
            Err(reasons) => self.choose_outside(&cluster, &config, &reasons).await,
        }
    }

    /// Servers in the first other cluster that has enough suitable ones, after `cluster` refused the stream for `reasons`.
    ///
    /// # Errors
    /// That refusal if there is none, or if `cluster` lacks servers that are only offline: a second of silence must not put a
    /// stream into another region for good.
    async fn choose_outside(
        &self,
        cluster: &str,
        config: &StreamConfig,
        reasons: &Reasons,
    ) -> Result<Vec<ServerId>, ApiError> {
        if reasons.has_offline() {
            return Err(reasons.error());
        }
        let peers = self.peers.all().into_iter();
        let mut others: BTreeSet<String> = peers.map(|peer| peer.cluster).collect();
        // A server that was announced and never reached has no cluster.
        others.retain(|other| !other.is_empty() && other != cluster);
        for other in &others {
            if let Ok(chosen) = self.choose_in(other, None, config, &[], &[]).await {
                return Ok(chosen);
            }
        }
        Err(reasons.error())
    }

    /// Servers for a stream of this configuration, the one that is to lead first. Those in `keep` hold it already and stay;
    /// those in `not` are not chosen. The stream remains in their cluster.
    ///
    /// # Errors
    /// 10005, with the constraint that no server meets.
    pub(crate) async fn choose(
        &self,
        config: &StreamConfig,
        keep: &[ServerId],
        not: &[ServerId],
    ) -> Result<Vec<ServerId>, ApiError> {
        let chosen = match self.cluster_of(keep, not) {
            Some(cluster) => {
                self.choose_in(&cluster, None, &in_any_cluster(config), keep, not)
                    .await
            }
            None => self.choose_in(&self.cluster(), None, config, keep, not).await,
        };
        chosen.map_err(|reasons| reasons.error())
    }

    /// The cluster of a stream's servers, of which some stay and some leave; `None` if none of them was ever reached.
    fn cluster_of(&self, staying: &[ServerId], leaving: &[ServerId]) -> Option<String> {
        let holds = |peer: &Peer| staying.contains(&peer.id) || leaving.contains(&peer.id);
        let holders = self.peers.all().into_iter().filter(holds);
        holders
            .map(|peer| peer.cluster)
            .find(|cluster| !cluster.is_empty())
    }

    async fn choose_in(
        &self,
        cluster: &str,
        requester: Option<ServerId>,
        config: &StreamConfig,
        keep: &[ServerId],
        not: &[ServerId],
    ) -> Result<Vec<ServerId>, Reasons> {
        let free = if config.max_bytes > 0 {
            self.free(config.storage).await
        } else {
            BTreeMap::new()
        };
        let loads = self.read(natterjack_jetstream::meta::Registry::loads);
        let members = self.status().members;
        let peers = self.peers.all().into_iter();
        let known = peers.filter(|peer| !not.contains(&peer.id) && members.all().contains(&peer.id));
        let candidates: Vec<Candidate> = known
            .map(|peer| Candidate {
                free: free.get(&peer.id).copied(),
                load: loads.get(&peer.id).copied().unwrap_or_default(),
                id: peer.id,
                cluster: peer.cluster,
                tags: peer.tags,
                is_online: peer.is_online,
                has_jetstream: peer.has_jetstream,
                has_requester: requester == Some(peer.id),
            })
            .collect();
        let options = &self.host.options().jetstream;
        let wanted = Wanted {
            config,
            cluster,
            unique_tag: &options.unique_tag,
            replicated_max: usize::try_from(options.max_ha_assets).unwrap_or(0),
        };
        place(&wanted, keep, &candidates)
    }

    /// Checks that the servers of a stream have room for the larger `max_bytes` of `config`.
    ///
    /// # Errors
    /// 10047 for a file stream, 10028 for one in memory.
    pub(crate) async fn check_growth(
        &self,
        assigned: &Assigned,
        config: &StreamConfig,
    ) -> Result<(), ApiError> {
        let more = config.max_bytes.saturating_sub(assigned.config.max_bytes.max(0));
        let Some(more) = u64::try_from(more).ok().filter(|more| *more > 0) else {
            return Ok(());
        };
        let free = self.free(config.storage).await;
        let lacks = |id: &ServerId| free.get(id).is_some_and(|free| *free < more);
        match config.storage {
            _ if !assigned.members.iter().any(lacks) => Ok(()),
            Storage::File => Err(errors::STORAGE_RESOURCES_EXCEEDED),
            Storage::Memory => Err(errors::MEMORY_RESOURCES_EXCEEDED),
        }
    }

    /// Free space of each server that answers for streams of this storage, beside those that reserve theirs, bytes. One that is
    /// away is left out: a stream may be placed on it while a quorum is there.
    async fn free(&self, storage: Storage) -> BTreeMap<ServerId, u64> {
        let room_of = |id| async move {
            let (store, memory) = self.ask::<(u64, u64)>(id, &Question::Room).await?;
            Some((id, if storage == Storage::File { store } else { memory }))
        };
        let rooms = join_all(self.peers.there().into_iter().map(room_of)).await;
        let mut free: BTreeMap<ServerId, u64> = rooms.into_iter().flatten().collect();
        self.read(|registry| {
            for assigned in registry.streams().filter(|a| a.config.storage == storage) {
                let promised = u64::try_from(assigned.config.max_bytes).unwrap_or(0);
                let held = free.iter_mut().filter(|(id, _)| assigned.members.contains(id));
                held.for_each(|(_, free)| *free = free.saturating_sub(promised));
            }
        });
        free
    }
}
