//! Removes a server from the cluster. One that still runs hands its streams over, and then turns JetStream off.

use std::sync::Arc;

use natterjack_jsapi::{ApiError, errors, request};
use natterjack_raft::member::{Members, ServerId, server_key};

use super::group::MetaGroup;
use super::questions::Question;
use super::{advisories, leftovers};

impl MetaGroup {
    /// The member of the meta group that a request names; its `peer_id` counts before its `peer`.
    ///
    /// # Errors
    /// 10044 if there is none.
    pub(crate) fn named_member(&self, which: &request::Peer) -> Result<ServerId, ApiError> {
        let by_name = self.server(&which.peer).filter(|_| !which.peer.is_empty());
        let is_named = |id: &ServerId| match which.peer_id.as_str() {
            "" => by_name == Some(*id),
            key => server_key(*id) == key,
        };
        let found = self.status().members.all().into_iter().find(is_named);
        found.ok_or(errors::CLUSTER_SERVER_NOT_MEMBER)
    }

    /// Takes a server out of the meta group. Called at its leader.
    ///
    /// # Errors
    /// 10202 while another change is under way, 10008 when this server stops leading.
    pub(crate) async fn dismiss(&self, server: ServerId) -> Result<(), ApiError> {
        let members = self.status().members;
        if self.peers.is_online(server) {
            // Outside the group it gets no entries, and would go on leading its streams.
            self.evacuate(server).await?;
            let index = *self.changes().borrow();
            let _applied = self.ask::<bool>(server, &Question::Applied { index }).await;
        }
        let mut voters = members.voters.last().cloned().unwrap_or_default();
        let mut learners = members.learners;
        voters.remove(&server);
        learners.remove(&server);
        self.memory.banish(server);
        let rest = Members {
            voters: vec![voters],
            learners,
        };
        let changed = self.member().change(&rest).await;
        changed.map_err(|_| errors::CLUSTER_SERVER_MEMBER_CHANGE_INFLIGHT)?;
        let _told = self.ask::<()>(server, &Question::Removed).await;
        Ok(())
    }

    /// Tells the groups here which silent servers were removed, so that they stop counting on them.
    pub(super) async fn find_lost_servers(&self) {
        let silent = self.peers.silent();
        let removed = || &silent - &self.status().members.all();
        // A server that has only just joined may be missing in an outdated membership.
        let known = self.peers.lost();
        let is_confirmed = !removed().is_subset(&known) && leftovers::is_current(self).await;
        self.peers.set_lost(if is_confirmed {
            removed()
        } else {
            &removed() & &known
        });
    }

    /// Notes that this server was removed.
    pub(super) fn note_removed(&self) {
        if self.peers.set_removed() {
            tracing::error!("JetStream being DISABLED, our server was removed from the cluster");
            advisories::removed(self);
        }
    }

    /// Turns JetStream off once this server is removed and other servers have all its streams.
    pub(super) fn leave_if_removed(&self) {
        if self.peers.is_removed() && self.held.count() == 0 {
            Arc::clone(&self.host).disable_jetstream();
        }
    }
}
