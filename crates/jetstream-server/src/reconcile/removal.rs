//! Removal of a server from the cluster. A removed server that is still running hands over its streams, and then
//! disables JetStream.

use std::sync::Arc;

use natterjack_cluster::Node as _;
use natterjack_jsapi::{ApiError, errors, request};
use natterjack_raft::member::{ServerId, server_key};

use crate::meta::advisories;
use crate::meta::group::MetaGroup;

impl MetaGroup {
    /// Finds the meta group member that a request names. `peer_id` takes precedence over `peer`.
    ///
    /// # Errors
    /// 10044 if there is no such member.
    pub(crate) fn named_member(&self, target: &request::Peer) -> Result<ServerId, ApiError> {
        let by_name = self.find_server(&target.peer).filter(|_| !target.peer.is_empty());
        let is_named = |id: &ServerId| match target.peer_id.as_str() {
            "" => by_name == Some(*id),
            key => server_key(*id) == key,
        };
        let found = self.status().members.all().into_iter().find(is_named);
        found.ok_or(errors::CLUSTER_SERVER_NOT_MEMBER)
    }

    /// Logs and announces that this server was removed, once.
    pub(crate) fn on_removed(&self) {
        if self.peers.set_removed() {
            tracing::error!("JetStream being DISABLED, our server was removed from the cluster");
            advisories::removed(self);
        }
    }

    /// Disables JetStream once this server is removed and has no replicas left.
    pub(crate) fn disable_if_removed(&self) {
        if self.peers.is_removed() && self.stored().is_empty() {
            Arc::clone(&self.host).disable_in_background();
        }
    }
}
