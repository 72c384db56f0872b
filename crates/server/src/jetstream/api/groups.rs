//! Requests that change the leader or the peers of a stream or consumer: step-down, peer removal and evacuation.

use std::collections::BTreeSet;
use std::sync::Arc;

use natterjack_cluster::assignment::moves;
use natterjack_cluster::rpc::await_leader;
use natterjack_jetstream::meta::Assigned;
use natterjack_jsapi::request::{Move, RemovePeer, StepDown};
use natterjack_jsapi::response;
use natterjack_jsapi::{ApiCall, ApiError, errors};

use super::clustered::{LEADER_MAX, Later, listed};
use super::{ApiTask, Request};
use crate::jetstream::account::JsAccount;
use crate::jetstream::meta::{Changed, MetaGroup, consumer_servers, copies, requests};
use crate::jetstream::stream::Stream;
use crate::jetstream::stream_task::ServedBy;

impl ApiTask {
    /// Handles the calls that change a leader or peers. Returns `false` for other calls.
    pub(super) async fn regroup(
        &mut self,
        group: &Arc<MetaGroup>,
        request: &Request,
        call: &ApiCall<'_>,
    ) -> bool {
        let done = match *call {
            ApiCall::StreamLeaderStepDown { stream } => {
                self.step_down(group, request, call, stream, None);
                return true;
            }
            ApiCall::ConsumerLeaderStepDown { stream, consumer } => {
                self.step_down(group, request, call, stream, Some(consumer));
                return true;
            }
            ApiCall::StreamPeerRemove { stream } | ApiCall::StreamPeerEvacuate { stream } => {
                match wanted_peer(&self.account, request, call) {
                    Ok(peer) => replace_peer(&self.account, group, call, &peer, stream).await,
                    Err(error) => Err(error),
                }
            }
            ApiCall::ConsumerPeerRemove { stream, consumer }
            | ApiCall::ConsumerPeerEvacuate { stream, consumer } => {
                match wanted_peer(&self.account, request, call) {
                    Ok(peer) => remove_consumer_peer(&self.account, group, &peer, stream, consumer).await,
                    Err(error) => Err(error),
                }
            }
            _ => return false,
        };
        let kind = call.response();
        match done {
            Ok(()) => {
                let mut out = Vec::new();
                response::success(&mut out, kind);
                self.answer(request, &out);
            }
            Err(error) => self.refuse(request, kind, &error),
        }
        true
    }

    /// Runs a step-down in a separate task, since this server must keep handling requests until the handover is
    /// complete.
    fn step_down(
        &self,
        group: &Arc<MetaGroup>,
        request: &Request,
        call: &ApiCall<'_>,
        stream: &str,
        consumer: Option<&str>,
    ) {
        let later = Later::new(&self.account, group, request, call.response());
        let (account, group, request) = (Arc::clone(&self.account), Arc::clone(group), request.clone());
        let (stream, consumer) = (stream.to_owned(), consumer.map(str::to_owned));
        tokio::spawn(async move {
            later.finish(match consumer {
                Some(name) => consumer_step_down(&account, &group, &request, &stream, &name).await,
                None => step_down(&account, &group, &request, &stream).await,
            });
        });
    }
}

/// Parses a step-down request. As in nats-server, callers do so only for a stream or consumer that exists and is
/// replicated.
fn wanted_step_down(account: &JsAccount, request: &Request) -> Result<StepDown, ApiError> {
    request.parse("JSApiLeaderStepdownRequest", account.strict())
}

/// Placement of a consumer whose stream this server leads.
struct ConsumerServers {
    stream: Arc<Stream>,
    id: u32,
    /// Peers of the stream.
    members: BTreeSet<u64>,
    /// Peers of the consumer's own raft group. Without such a group, all peers of the stream have its state.
    own: Option<BTreeSet<u64>>,
    copies: usize,
    /// The server that serves the consumer; 0 during a handover.
    leader: u64,
}

impl ConsumerServers {
    async fn find(
        account: &JsAccount,
        group: &MetaGroup,
        stream: &str,
        name: &str,
    ) -> Result<Self, ApiError> {
        let stream = account.stream(stream).ok_or(errors::STREAM_NOT_FOUND)?;
        let consumer = name.to_owned();
        let known = stream.ask(move |task| task.placement_of(&consumer)).await;
        let placed = known.flatten().ok_or(errors::CONSUMER_NOT_FOUND)?;
        let members = stream.replicas().members.all();
        Ok(Self {
            id: placed.id,
            own: placed.own_servers.map(BTreeSet::from_iter),
            copies: copies(&placed.config, stream.config().retention, members.len()),
            leader: match placed.served_by {
                ServedBy::Here(_) => group.peers.me(),
                ServedBy::Server(server) => server,
                ServedBy::Nobody => 0,
            },
            members,
            stream,
        })
    }

    /// Whether the consumer's info lists `server` as a peer while `leader` serves it.
    fn shows(&self, leader: u64, server: u64) -> bool {
        consumer_servers(&self.members, Some(leader), self.copies).contains(&server)
    }

    async fn hand_over(self, group: &MetaGroup, next: u64) {
        group.move_consumer(&self.stream, self.id, next).await;
    }
}

/// Hands a replicated consumer over to another server.
async fn consumer_step_down(
    account: &JsAccount,
    group: &MetaGroup,
    request: &Request,
    stream: &str,
    name: &str,
) -> Result<(), ApiError> {
    let servers = ConsumerServers::find(account, group, stream, name).await?;
    if servers.copies > 1 {
        let wanted = wanted_step_down(account, request)?;
        let members = servers.own.as_ref().unwrap_or(&servers.members);
        let next = group.successor(servers.leader, members, wanted.placement.as_ref())?;
        servers.hand_over(group, next).await;
    }
    Ok(())
}

/// Moves a consumer off `peer`. This needs a consumer with fewer replicas than its stream.
async fn remove_consumer_peer(
    account: &JsAccount,
    group: &MetaGroup,
    peer: &str,
    stream: &str,
    name: &str,
) -> Result<(), ApiError> {
    let servers = ConsumerServers::find(account, group, stream, name).await?;
    if let Some(own) = &servers.own {
        let gone = group.server(peer).filter(|id| own.contains(id));
        let gone = gone.ok_or(errors::CLUSTER_PEER_NOT_MEMBER)?;
        let fit = servers
            .members
            .iter()
            .filter(|id| **id != gone && group.peers.is_online(**id));
        if fit.count() < own.len() {
            return Err(errors::PEER_REMAP);
        }
        servers
            .stream
            .call(move |task| task.group.close_group(servers.id, gone));
        return Ok(());
    }
    let gone = group.server(peer).filter(|id| servers.shows(servers.leader, *id));
    let gone = gone.ok_or(errors::CLUSTER_PEER_NOT_MEMBER)?;
    let fits = |id: &&u64| group.peers.is_online(**id) && !servers.shows(**id, gone);
    let next = *servers.members.iter().find(fits).ok_or(errors::PEER_REMAP)?;
    servers.hand_over(group, next).await;
    Ok(())
}

/// Parses the name or id of the peer to remove.
fn wanted_peer(account: &JsAccount, request: &Request, call: &ApiCall<'_>) -> Result<String, ApiError> {
    let root = match call {
        ApiCall::StreamPeerEvacuate { .. } => "JSApiStreamEvacuatePeerRequest",
        ApiCall::ConsumerPeerRemove { .. } => "JSApiConsumerRemovePeerRequest",
        ApiCall::ConsumerPeerEvacuate { .. } => "JSApiConsumerEvacuatePeerRequest",
        _ => "JSApiStreamRemovePeerRequest",
    };
    let wanted: RemovePeer = request.parse(root, account.strict())?;
    Some(wanted.peer)
        .filter(|peer| !peer.is_empty())
        .ok_or(errors::BAD_REQUEST)
}

/// Transfers the leadership of a stream, and waits until the new leader serves it.
async fn step_down(
    account: &JsAccount,
    group: &MetaGroup,
    request: &Request,
    name: &str,
) -> Result<(), ApiError> {
    let stream = account.stream(name).ok_or(errors::STREAM_NOT_FOUND)?;
    if stream.replicas().members.all().len() < 2 {
        return Ok(());
    }
    let wanted = wanted_step_down(account, request)?;
    let peers = group.peers.all();
    group
        .hand_over_stream(&stream, &peers, wanted.placement.as_ref())
        .await?;
    group.await_stream_leader(&stream, LEADER_MAX).await;
    Ok(())
}

/// Replaces one peer of a stream with another server.
async fn replace_peer(
    account: &JsAccount,
    group: &MetaGroup,
    call: &ApiCall<'_>,
    peer: &str,
    name: &str,
) -> Result<(), ApiError> {
    let assigned = listed(account, group, name)?;
    let gone = group.server(peer).filter(|id| assigned.members.contains(id));
    let gone = gone.ok_or(errors::CLUSTER_PEER_NOT_MEMBER)?;
    match call {
        ApiCall::StreamPeerRemove { .. } => moves::remove_peer(group, &assigned, gone).await,
        _ => moves::evacuate_peer(group, &assigned, gone).await,
    }
}

impl MetaGroup {
    /// Moves a stream off the server named in `params`, or off its first peer. If its cluster has no replacement, the
    /// whole stream moves to another cluster.
    ///
    /// # Errors
    /// nats-server's error for why the stream cannot move.
    pub(super) async fn take_off(&self, assigned: &Assigned, wanted: &Move) -> Result<(), ApiError> {
        let server = if wanted.server.is_empty() {
            assigned.members.first().copied()
        } else {
            self.server_to_leave(wanted)
        };
        let server = server.ok_or(errors::CLUSTER_SERVER_NOT_MEMBER)?;
        moves::move_off(self, assigned, server, &wanted.tags).await
    }

    /// Finds the server named in a move request. It must also match the request's cluster and domain.
    fn server_to_leave(&self, wanted: &Move) -> Option<u64> {
        let fits = |wanted: &str, own: &str| wanted.is_empty() || wanted == own;
        let peer = self
            .peers
            .all()
            .into_iter()
            .find(|peer| peer.name == wanted.server)?;
        (fits(&wanted.cluster, &peer.cluster) && fits(&wanted.domain, self.domain())).then_some(peer.id)
    }

    /// Returns the stream info from the stream's leader, once that leader has applied the latest change of the
    /// assignment.
    ///
    /// # Errors
    /// 10008 without a leader.
    pub(super) async fn info_after(&self, group: u64, change: Changed) -> Result<String, ApiError> {
        let assigned = self.read(|registry| registry.group(group).cloned());
        let assigned = assigned.ok_or(errors::STREAM_NOT_FOUND)?;
        let question = requests::SendInfo {
            account: assigned.account.clone(),
            reply: String::new(),
            group,
            index: assigned.version.max(assigned.placed),
            change,
        };
        let told = await_leader(self, &assigned, &question, LEADER_MAX).await;
        told.ok_or(errors::CLUSTER_NOT_AVAIL)
    }
}
