//! Defers API requests while the responsible raft group elects a leader.
//!
//! Every server receives each request. A member that knows of no live leader queues the request, handles it if it wins
//! the election, and drops it if another member wins.

use std::collections::VecDeque;
use std::time::Duration;

use natterjack_jsapi::subjects::Responder;
use natterjack_jsapi::{ApiCall, errors};
use natterjack_net::clock;
use natterjack_raft::member::Status;

use crate::api::{ApiTask, Request};
use crate::reconcile::node::ClusterNode;

/// How long a request is deferred. Official clients time out after 5 s.
const DEFER_TIMEOUT_NS: u64 = 4_000_000_000;
/// Limits of deferred requests: their number per account, and the size of one body. Requests beyond them are dropped.
const REQUESTS_MAX: usize = 1024;
const BODY_BYTES_MAX: usize = 16 * 1024;
/// Interval at which deferred requests check whether their election has ended.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Deferred requests with their deadlines, oldest first.
pub(crate) type Deferred = VecDeque<(Request, u64)>;

/// The group whose election a request waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Electing {
    Meta,
    Stream,
}

impl ApiTask {
    /// Returns the group responsible for `call`, if this server is a member of it and knows of no live leader.
    fn electing(&self, node: &ClusterNode, call: &ApiCall<'_>) -> Option<Electing> {
        // The new leader must not repeat the step-down that caused the election.
        if call.is_step_down() || node.peers.is_removed() {
            return None;
        }
        let lacks_leader = |status: Status| {
            let is_other = |id| id != node.peers.me() && node.peers.is_online(id);
            !status.leader.is_some_and(is_other)
        };
        let stream = match call.spec().responder {
            Responder::MetaLeader => None,
            Responder::StreamLeader(stream) => Some(stream),
            Responder::Subscriber | Responder::Nobody => return None,
        };
        let account = &self.account.account.name;
        let group = stream.and_then(|name| {
            node.meta
                .read(|registry| Some(registry.stream(account, name)?.group))
        });
        let Some(group) = group else {
            let is_electing =
                !node.meta.is_leader() && !node.meta.lacks_leader() && lacks_leader(node.meta.status());
            return is_electing.then_some(Electing::Meta);
        };
        let replica = node.local_replicas.get(group)?;
        let is_electing = !replica.leads() && !replica.responds_without_quorum();
        (is_electing && lacks_leader(replica.stream.raft_status())).then_some(Electing::Stream)
    }

    /// Queues a request while its group has no leader, in case this server wins the election.
    pub(super) fn defer(&mut self, node: &ClusterNode, request: &Request, call: &ApiCall<'_>) {
        let fits = self.deferred.len() < REQUESTS_MAX && request.body.len() <= BODY_BYTES_MAX;
        if fits && self.electing(node, call).is_some() {
            // Drop the request's share of the API queue, so that it does not throttle requests about other streams.
            let request = Request {
                claim: None,
                ..request.clone()
            };
            self.deferred
                .push_back((request, clock::mono() + DEFER_TIMEOUT_NS));
        }
    }

    /// Handles the deferred requests whose election has ended or whose deadline has passed.
    pub(crate) async fn handle_deferred(&mut self) {
        let Some(node) = self.account.jetstream.cluster_node().cloned() else {
            return;
        };
        for (request, deadline_ns) in std::mem::take(&mut self.deferred) {
            let Some(call) = request.call() else {
                continue;
            };
            match self.electing(&node, &call) {
                None => self.handle(&request).await,
                Some(_) if clock::mono() < deadline_ns => self.deferred.push_back((request, deadline_ns)),
                // As in nats-server, a restore gets no response without a meta leader.
                Some(Electing::Meta) if !matches!(call, ApiCall::StreamRestore { .. }) => {
                    self.respond_error(&request, call.response(), &errors::CLUSTER_NOT_AVAIL);
                }
                Some(_) => {}
            }
        }
    }
}
