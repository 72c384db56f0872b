//! Requests that change the leader or the peers of a stream or consumer: step-down, peer removal and evacuation.

use std::collections::BTreeSet;
use std::sync::Arc;

use natterjack_cluster::assignment::moves;
use natterjack_cluster::rpc::await_leader;
use natterjack_jetstream::meta::Assigned;
use natterjack_jsapi::request::{Move, RemovePeer, StepDown};
use natterjack_jsapi::{ApiCall, ApiError, errors, response};

use super::clustered::{LEADER_TIMEOUT, PendingResponse, find_assignment};
use crate::account::JsAccount;
use crate::api::{ApiTask, Request};
use crate::meta::{MetaGroup, StreamChange, consumer_replica_count, consumer_servers, requests};
use crate::stream::Stream;
use crate::stream::task::ServedBy;

impl ApiTask {
    /// Handles the calls that change a leader or peers. Returns `false` for other calls.
    pub(crate) async fn handle_membership_call(
        &mut self,
        meta: &Arc<MetaGroup>,
        request: &Request,
        call: &ApiCall<'_>,
    ) -> bool {
        let result = match *call {
            ApiCall::StreamLeaderStepDown { stream } => {
                self.spawn_step_down(meta, request, call, stream, None);
                return true;
            }
            ApiCall::ConsumerLeaderStepDown { stream, consumer } => {
                self.spawn_step_down(meta, request, call, stream, Some(consumer));
                return true;
            }
            ApiCall::StreamPeerRemove { stream } | ApiCall::StreamPeerEvacuate { stream } => {
                match parse_peer(&self.account, request, call) {
                    Ok(peer) => replace_peer(&self.account, meta, call, &peer, stream).await,
                    Err(error) => Err(error),
                }
            }
            ApiCall::ConsumerPeerRemove { stream, consumer }
            | ApiCall::ConsumerPeerEvacuate { stream, consumer } => {
                match parse_peer(&self.account, request, call) {
                    Ok(peer) => remove_consumer_peer(&self.account, meta, &peer, stream, consumer).await,
                    Err(error) => Err(error),
                }
            }
            _ => return false,
        };
        let kind = call.response();
        match result {
            Ok(()) => {
                let mut out = Vec::new();
                response::success(&mut out, kind);
                self.respond(request, &out);
            }
            Err(error) => self.respond_error(request, kind, &error),
        }
        true
    }

    /// Runs a step-down in a separate task, since this server must keep handling requests until the handover is
    /// complete.
    fn spawn_step_down(
        &self,
        meta: &Arc<MetaGroup>,
        request: &Request,
        call: &ApiCall<'_>,
        stream: &str,
        consumer: Option<&str>,
    ) {
        let pending = PendingResponse::new(&self.account, meta, request, call.response());
        let (account, meta, request) = (Arc::clone(&self.account), Arc::clone(meta), request.clone());
        let (stream, consumer) = (stream.to_owned(), consumer.map(str::to_owned));
        tokio::spawn(async move {
            pending.finish(match consumer {
                Some(name) => consumer_step_down(&account, &meta, &request, &stream, &name).await,
                None => stream_step_down(&account, &meta, &request, &stream).await,
            });
        });
    }
}

/// Parses a step-down request. As in nats-server, callers do so only for a stream or consumer that exists and is
/// replicated.
fn parse_step_down(account: &JsAccount, request: &Request) -> Result<StepDown, ApiError> {
    request.parse("JSApiLeaderStepdownRequest", account.is_strict())
}

/// Placement of a consumer whose stream this server leads.
struct ConsumerServers {
    stream: Arc<Stream>,
    id: u32,
    /// Peers of the stream.
    members: BTreeSet<u64>,
    /// Peers of the consumer's own raft group. Without such a group, all peers of the stream have its state.
    group_members: Option<BTreeSet<u64>>,
    replica_count: usize,
    /// The server that serves the consumer; 0 during a handover.
    leader: u64,
}

impl ConsumerServers {
    async fn find(account: &JsAccount, meta: &MetaGroup, stream: &str, name: &str) -> Result<Self, ApiError> {
        let stream = account.stream(stream).ok_or(errors::STREAM_NOT_FOUND)?;
        let consumer = name.to_owned();
        let found = stream
            .execute(move |task| task.consumer_placement(&consumer))
            .await;
        let placement = found.flatten().ok_or(errors::CONSUMER_NOT_FOUND)?;
        let members = stream.raft_status().members.all();
        Ok(Self {
            id: placement.id,
            group_members: placement.group_members.map(BTreeSet::from_iter),
            replica_count: consumer_replica_count(
                &placement.config,
                stream.config().retention,
                members.len(),
            ),
            leader: match placement.served_by {
                ServedBy::Local(_) => meta.peers.me(),
                ServedBy::Remote(server) => server,
                ServedBy::Nobody => 0,
            },
            members,
            stream,
        })
    }

    /// Whether the consumer's info lists `server` as a peer while `leader` serves it.
    fn is_listed(&self, leader: u64, server: u64) -> bool {
        consumer_servers(&self.members, Some(leader), self.replica_count).contains(&server)
    }

    async fn hand_over(self, meta: &MetaGroup, next: u64) {
        meta.move_consumer(&self.stream, self.id, next).await;
    }
}

/// Hands a replicated consumer over to another server.
async fn consumer_step_down(
    account: &JsAccount,
    meta: &MetaGroup,
    request: &Request,
    stream: &str,
    name: &str,
) -> Result<(), ApiError> {
    let servers = ConsumerServers::find(account, meta, stream, name).await?;
    if servers.replica_count > 1 {
        let params = parse_step_down(account, request)?;
        let members = servers.group_members.as_ref().unwrap_or(&servers.members);
        let next = meta.choose_successor(servers.leader, members, params.placement.as_ref())?;
        servers.hand_over(meta, next).await;
    }
    Ok(())
}

/// Moves a consumer off `peer`. This needs a consumer with fewer replicas than its stream.
async fn remove_consumer_peer(
    account: &JsAccount,
    meta: &MetaGroup,
    peer: &str,
    stream: &str,
    name: &str,
) -> Result<(), ApiError> {
    let servers = ConsumerServers::find(account, meta, stream, name).await?;
    if let Some(group_members) = &servers.group_members {
        let leaving = meta.find_server(peer).filter(|id| group_members.contains(id));
        let leaving = leaving.ok_or(errors::CLUSTER_PEER_NOT_MEMBER)?;
        let candidates = servers
            .members
            .iter()
            .filter(|id| **id != leaving && meta.peers.is_online(**id));
        if candidates.count() < group_members.len() {
            return Err(errors::PEER_REMAP);
        }
        servers
            .stream
            .submit(move |task| task.group.close_group(servers.id, leaving));
        return Ok(());
    }
    let leaving = meta
        .find_server(peer)
        .filter(|id| servers.is_listed(servers.leader, *id));
    let leaving = leaving.ok_or(errors::CLUSTER_PEER_NOT_MEMBER)?;
    let is_suitable = |id: &&u64| meta.peers.is_online(**id) && !servers.is_listed(**id, leaving);
    let next = *servers
        .members
        .iter()
        .find(is_suitable)
        .ok_or(errors::PEER_REMAP)?;
    servers.hand_over(meta, next).await;
    Ok(())
}

/// Parses the name or id of the peer to remove.
fn parse_peer(account: &JsAccount, request: &Request, call: &ApiCall<'_>) -> Result<String, ApiError> {
    let go_type = match call {
        ApiCall::StreamPeerEvacuate { .. } => "JSApiStreamEvacuatePeerRequest",
        ApiCall::ConsumerPeerRemove { .. } => "JSApiConsumerRemovePeerRequest",
        ApiCall::ConsumerPeerEvacuate { .. } => "JSApiConsumerEvacuatePeerRequest",
        _ => "JSApiStreamRemovePeerRequest",
    };
    let params: RemovePeer = request.parse(go_type, account.is_strict())?;
    Some(params.peer)
        .filter(|peer| !peer.is_empty())
        .ok_or(errors::BAD_REQUEST)
}

/// Transfers the leadership of a stream, and waits until the new leader serves it.
async fn stream_step_down(
    account: &JsAccount,
    meta: &MetaGroup,
    request: &Request,
    name: &str,
) -> Result<(), ApiError> {
    let stream = account.stream(name).ok_or(errors::STREAM_NOT_FOUND)?;
    if stream.raft_status().members.all().len() < 2 {
        return Ok(());
    }
    let params = parse_step_down(account, request)?;
    let peers = meta.peers.all();
    meta.hand_over_stream(&stream, &peers, params.placement.as_ref())
        .await?;
    meta.await_stream_leader(&stream, LEADER_TIMEOUT).await;
    Ok(())
}

/// Replaces one peer of a stream with another server.
async fn replace_peer(
    account: &JsAccount,
    meta: &MetaGroup,
    call: &ApiCall<'_>,
    peer: &str,
    name: &str,
) -> Result<(), ApiError> {
    let assigned = find_assignment(account, meta, name)?;
    let leaving = meta.find_server(peer).filter(|id| assigned.members.contains(id));
    let leaving = leaving.ok_or(errors::CLUSTER_PEER_NOT_MEMBER)?;
    match call {
        ApiCall::StreamPeerRemove { .. } => moves::remove_peer(meta, &assigned, leaving).await,
        _ => moves::evacuate_peer(meta, &assigned, leaving).await,
    }
}

impl MetaGroup {
    /// Moves a stream off the server named in `params`, or off its first peer. If its cluster has no replacement, the
    /// whole stream moves to another cluster.
    ///
    /// # Errors
    /// nats-server's error for why the stream cannot move.
    pub(super) async fn move_off_server(&self, assigned: &Assigned, params: &Move) -> Result<(), ApiError> {
        let server = if params.server.is_empty() {
            assigned.members.first().copied()
        } else {
            self.server_to_leave(params)
        };
        let server = server.ok_or(errors::CLUSTER_SERVER_NOT_MEMBER)?;
        moves::move_off(self, assigned, server, &params.tags).await
    }

    /// Finds the server named in a move request. It must also match the request's cluster and domain.
    fn server_to_leave(&self, requested: &Move) -> Option<u64> {
        let is_suitable = |requested: &str, actual: &str| requested.is_empty() || requested == actual;
        let peer = self
            .peers
            .all()
            .into_iter()
            .find(|peer| peer.name == requested.server)?;
        (is_suitable(&requested.cluster, &peer.cluster) && is_suitable(&requested.domain, self.domain()))
            .then_some(peer.id)
    }

    /// Returns the stream info from the stream's leader, once that leader has applied the latest change of the
    /// assignment.
    ///
    /// # Errors
    /// 10008 without a leader.
    pub(super) async fn info_after_change(
        &self,
        group_id: u64,
        change: StreamChange,
    ) -> Result<String, ApiError> {
        let assigned = self.read(|registry| registry.group(group_id).cloned());
        let assigned = assigned.ok_or(errors::STREAM_NOT_FOUND)?;
        let request = requests::SendInfo {
            account: assigned.account.clone(),
            reply: String::new(),
            group: group_id,
            index: assigned.version.max(assigned.placed),
            change,
        };
        let reply = await_leader(self, &assigned, &request, LEADER_TIMEOUT).await;
        reply.ok_or(errors::CLUSTER_NOT_AVAIL)
    }
}
