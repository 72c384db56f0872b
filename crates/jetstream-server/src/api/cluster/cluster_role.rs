//! Every server of a cluster receives each API call. This module determines this server's [`Role`] for a call, and acts
//! on it.

use std::sync::Arc;
use std::time::Duration;

use natterjack_cluster::api::{GroupStatus, Role, role};
use natterjack_jsapi::{ApiCall, ApiError, errors};

use super::clustered::PendingResponse;
use crate::api::calls::StreamCall;
use crate::api::stream_request::ApiEvent;
use crate::api::{ApiTask, Request, StreamApiRequest};
use crate::reconcile::node::ClusterNode;

/// Delay of a response that is sent in place of a leader, so that a real leader's response arrives first.
const FALLBACK_DELAY: Duration = Duration::from_millis(500);

/// Runs `respond` after [`FALLBACK_DELAY`], or immediately if no other server is online.
fn respond_after_delay(node: &ClusterNode, respond: impl FnOnce() + Send + 'static) {
    if node.peers.online_servers().len() == 1 {
        return respond();
    }
    tokio::spawn(async move {
        tokio::time::sleep(FALLBACK_DELAY).await;
        respond();
    });
}

impl ApiTask {
    fn refuse_after_delay(
        &self,
        node: &Arc<ClusterNode>,
        request: &Request,
        call: &ApiCall<'_>,
        error: ApiError,
    ) {
        let pending = PendingResponse::new(&self.account, node, request, call.response());
        respond_after_delay(node, move || pending.respond_error(&error));
    }

    /// Returns the cluster node if this server is responsible for a call. Otherwise defers or ignores the call, or
    /// responds in place of a missing leader.
    pub(crate) fn take_cluster_role(
        &mut self,
        request: &Request,
        call: &ApiCall<'_>,
    ) -> Option<Arc<ClusterNode>> {
        // Until the meta state is read, the responsible server is unknown.
        let node = Arc::clone(self.account.jetstream.cluster_node()?);
        let account = &self.account.account.name;
        let assigned = call
            .responsible_stream()
            .and_then(|name| node.meta.read(|registry| registry.stream(account, name).cloned()));
        let group_id = assigned.as_ref().map_or(0, |assigned| assigned.group);
        let replica = node.local_replicas.get(group_id);
        if let Some(error) = replica
            .as_ref()
            .and_then(|replica| replica.stream.offline_error())
        {
            let members = &assigned?.members;
            if members.iter().eq([&node.peers.me()]) {
                return Some(node);
            }
            // Its peers may have later messages, so it answers nothing from its own state.
            if !members.iter().any(|id| node.peers.claims_lead(*id, group_id)) {
                self.refuse_after_delay(&node, request, call, error);
            }
            return None;
        }
        let replica = replica.filter(|replica| replica.leads() || replica.has_lost_quorum());
        let stream = assigned.map(|assigned| match &replica {
            Some(replica) if replica.responds_without_quorum() => GroupStatus::NoQuorum,
            Some(replica) if replica.has_lost_quorum() => GroupStatus::AwaitsMove,
            Some(_) => GroupStatus::Leads,
            None if node.is_offline(&assigned) => GroupStatus::Offline,
            None => GroupStatus::LedElsewhere,
        });
        let meta_standing = match () {
            () if node.peers.is_removed() => GroupStatus::LedElsewhere,
            () if node.meta.lacks_leader() => GroupStatus::NoQuorum,
            () if node.meta.is_leader() => GroupStatus::Leads,
            () => GroupStatus::LedElsewhere,
        };
        let replica = replica.map(|replica| replica.stream);
        match role(call, meta_standing, stream, |name| {
            node.meta.has_tombstone(group_id, name)
        }) {
            // Stay silent if this server's store belongs to another cluster: its errors would race the working
            // cluster's responses.
            _ if node.meta.lacks_leader() && node.meta.cluster_conflict().is_some() => {}
            Role::Answer => return Some(node),
            Role::Silent => self.defer(&node, request, call),
            Role::Refuse(error) => {
                self.refuse_after_delay(&node, request, call, error);
            }
            // Without the stream's leader, the owner of a consumer is not known for certain.
            Role::ListConsumerNames | Role::DeleteConsumer(_) if request.rights.has_grants() => {
                self.refuse_after_delay(&node, request, call, errors::STREAM_OFFLINE);
            }
            Role::ListConsumerNames => {
                let pending = PendingResponse::new(&self.account, &node, request, call.response());
                respond_after_delay(&node, move || pending.list_offline_consumers(group_id));
            }
            Role::DeleteConsumer(consumer) => {
                let pending = PendingResponse::new(&self.account, &node, request, call.response());
                respond_after_delay(&node, move || {
                    drop(tokio::spawn(
                        pending.tombstone_consumer(group_id, consumer, replica),
                    ))
                });
            }
            Role::FromReplica => {
                let (stream_call, stream) = StreamCall::new(call).zip(replica)?;
                let request = Box::new(StreamApiRequest::new(&self.account, request, call));
                respond_after_delay(&node, move || {
                    stream.send(ApiEvent::FromReplica(request, stream_call))
                });
            }
        }
        None
    }
}
