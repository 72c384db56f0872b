//! The JetStream API of the system account: account purges, tiers and cluster administration. Stream requests get an
//! error, since the account has no streams. As in nats-server 2.15.1, cluster calls get no response on a standalone
//! server.

use std::sync::Arc;

use natterjack_broker::account::Account;
use natterjack_broker::router::dispatcher::Dispatcher;
use natterjack_broker::router::message::Routed;
use natterjack_broker::router::sub::{Service, Sub};
use natterjack_cluster::assignment::moves::evacuate;
use natterjack_cluster::membership::{has_later_survivor, remove_server};
use natterjack_jetstream::Effects as _;
use natterjack_jsapi::request::{Peer, Rescue, StepDown};
use natterjack_jsapi::subjects::API_PREFIX;
use natterjack_jsapi::{ApiCall, ApiError, errors, headers, json, response};
use natterjack_mailbox::{Mailbox, MailboxQueue};
use natterjack_net::panics::catch_async;
use natterjack_net::spawn::spawn_critical;
use natterjack_proto::headers::Headers;
use natterjack_stream_task::Output as _;

use super::moves::MoveCall;
use crate::JetStream;
use crate::api::calls::check_body;
use crate::api::stream::tier;
use crate::api::{Request, audit};
use crate::directory::Action;
use crate::meta::rescued;
use crate::reconcile::node::ClusterNode;
use crate::stream::outbox::Outbox;

/// Bytes of queued requests above which their publishers are throttled.
const REQUESTS_BYTES_MAX: usize = 1024 * 1024;
/// Memory of a queued request in addition to its subject, reply and body, bytes.
const REQUEST_OVERHEAD: usize = 64;
/// Calls that get a response only in clustered mode.
const CLUSTER_CALLS: [&str; 4] = [
    "META.LEADER.STEPDOWN",
    "META.RESCUE",
    "SERVER.REMOVE",
    "SERVER.EVACUATE",
];
/// Prefix of calls about whole accounts.
const ACCOUNT_PREFIX: &str = "ACCOUNT.";

const REMOVE_RESPONSE: &str = "meta_server_remove_response";

#[derive(Debug, Clone)]
struct SystemRequest {
    /// Subject without the API prefix.
    suffix: String,
    reply: Vec<u8>,
    body: Vec<u8>,
    /// Account info and purge requests with headers are left to other servers.
    has_headers: bool,
    /// Whether a server of another cluster sent the request on behalf of an account. Only servers with that account's
    /// streams respond.
    is_forwarded: bool,
    /// The log line, if the request deletes or changes something.
    change: Option<Arc<audit::Change>>,
}

impl SystemRequest {
    fn weight(&self) -> usize {
        self.suffix.len() + self.reply.len() + self.body.len() + REQUEST_OVERHEAD
    }

    /// Converts to a [`Request`], which can parse bodies.
    fn to_api_request(&self) -> Request {
        Request::forwarded(self.suffix.clone(), self.body.clone())
    }

    /// The account to purge, if this is a purge request.
    fn purge_account(&self) -> Option<&str> {
        let account = self.suffix.strip_prefix("ACCOUNT.PURGE.")?;
        (!account.contains('.')).then_some(account)
    }
}

#[derive(Debug, Default)]
struct SystemQueue(Vec<SystemRequest>);

impl MailboxQueue for SystemQueue {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[derive(Debug)]
struct SystemService(Arc<Mailbox<SystemQueue>>);

impl Service for SystemService {
    fn on_message(&self, message: &Routed<'_>, dispatcher: &mut Dispatcher) -> bool {
        let suffix = message.subject.get(API_PREFIX.len()..).unwrap_or_default();
        let suffix = String::from_utf8_lossy(suffix).into_owned();
        let request = SystemRequest {
            change: audit::Change::of_call(dispatcher, message, &dispatcher.account.name, &suffix),
            suffix,
            reply: message.reply.unwrap_or_default().to_vec(),
            body: message.payload().to_vec(),
            has_headers: !message.headers().is_empty(),
            is_forwarded: message.has_request_info
                || Headers::new(message.headers())
                    .get(headers::REQUEST_INFO)
                    .is_some(),
        };
        let is_full = self.0.push(request.weight(), |queue| queue.0.push(request));
        if is_full {
            dispatcher.set_backpressure(&self.0.backpressure);
        }
        true
    }
}

/// Starts the API of the system account.
pub(crate) fn start(jetstream: &Arc<JetStream>, account: &Arc<Account>) {
    let mailbox = Arc::new(Mailbox::new(REQUESTS_BYTES_MAX));
    let service = SystemService(Arc::clone(&mailbox));
    let sub = Sub::service(b"$JS.API.>", Arc::new(service));
    let task = SystemApiTask {
        outbox: Outbox::new(&jetstream.host, account),
        jetstream: Arc::clone(jetstream),
    };
    let handle = spawn_critical("The JetStream API of the system account", task.serve(mailbox));
    jetstream.register_service(Arc::clone(account), sub, handle);
}

struct SystemApiTask {
    jetstream: Arc<JetStream>,
    outbox: Outbox,
}

impl SystemApiTask {
    async fn serve(mut self, mailbox: Arc<Mailbox<SystemQueue>>) {
        let mut queue = SystemQueue::default();
        loop {
            mailbox.wait_for_items().await;
            mailbox.take(&mut queue);
            for request in queue.0.drain(..) {
                if let Err(cause) = catch_async(self.handle(&request)).await {
                    crate::api::report_panic(&cause);
                }
                mailbox.release(request.weight());
            }
            self.outbox.dispatcher.flush();
        }
    }

    async fn handle(&mut self, request: &SystemRequest) {
        if self.jetstream.is_clustered() {
            let node = self.jetstream.cluster_node().cloned();
            if request.suffix == "META.RESCUE" {
                // Every server handles a rescue for itself.
                if let Some(node) = node {
                    self.rescue(&node, request).await;
                }
                return;
            }
            // Only the meta leader responds.
            let Some(node) = node.filter(|node| node.meta.is_leader()) else {
                return;
            };
            if self.handle_cluster_call(&node, request).await {
                return;
            }
        }
        if request.suffix == "INFO" {
            if !request.has_headers {
                self.respond_error(
                    request,
                    audit::EMPTY_CLIENT,
                    "account_info_response",
                    &errors::NOT_ENABLED_FOR_ACCOUNT,
                );
            }
        } else if let Some(name) = request.purge_account() {
            if !request.has_headers {
                self.purge(request, name).await;
            }
        } else if let Some(call @ (ApiCall::TierList | ApiCall::TierSave | ApiCall::TierRestore)) =
            ApiCall::parse(&request.suffix)
        {
            // A request on behalf of another account must not get the system account's rights.
            if !request.is_forwarded {
                self.spawn_tier_call(request, &call);
            }
        } else if !request.is_forwarded
            && !CLUSTER_CALLS.contains(&request.suffix.as_str())
            && !request.suffix.starts_with(ACCOUNT_PREFIX)
        {
            self.respond_error(
                request,
                audit::NULL_CLIENT,
                "system_response",
                &errors::NOT_ENABLED_FOR_ACCOUNT,
            );
        }
    }

    /// Whether requests with unknown JSON fields are rejected.
    fn is_strict(&self) -> bool {
        self.jetstream.host.options().jetstream.strict
    }

    /// Parses a non-empty body as nats-server's type `go_type`.
    fn parse<T: json::GoFields + Default>(
        &self,
        request: &SystemRequest,
        go_type: &'static str,
    ) -> Result<T, ApiError> {
        let api_request = request.to_api_request();
        if api_request.is_empty() {
            return Err(errors::BAD_REQUEST);
        }
        api_request.parse(go_type, self.is_strict())
    }

    /// Finds the meta group member that the request names.
    fn named_server(
        &self,
        node: &ClusterNode,
        request: &SystemRequest,
        go_type: &'static str,
    ) -> Result<u64, ApiError> {
        node.meta.named_member(&self.parse::<Peer>(request, go_type)?)
    }

    /// Handles cluster administration calls on the meta leader. Returns `false` for other calls.
    async fn handle_cluster_call(&mut self, node: &Arc<ClusterNode>, request: &SystemRequest) -> bool {
        if let Some(call) = MoveCall::parse(&request.suffix) {
            self.move_stream(node, request, call).await;
            return true;
        }
        let (kind, result) = match request.suffix.as_str() {
            "META.LEADER.STEPDOWN" => {
                let params = request
                    .to_api_request()
                    .parse::<StepDown>("JSApiLeaderStepdownRequest", self.is_strict());
                let result = match params {
                    Ok(params) => {
                        node.leadership()
                            .hand_over(&node.meta.member(), params.placement.as_ref())
                            .await
                    }
                    Err(error) => Err(error),
                };
                ("meta_leader_stepdown_response", result)
            }
            "SERVER.REMOVE" => match self.named_server(node, request, "JSApiMetaServerRemoveRequest") {
                Ok(server) if node.peers.is_online(server) => {
                    self.spawn_removal(node, request, server);
                    return true;
                }
                Ok(server) => (REMOVE_RESPONSE, remove_server(&**node, server).await),
                Err(error) => (REMOVE_RESPONSE, Err(error)),
            },
            "SERVER.EVACUATE" => {
                let result = match self.named_server(node, request, "JSApiMetaServerEvacuateRequest") {
                    Ok(server) => evacuate(&**node, server).await,
                    Err(error) => Err(error),
                };
                ("meta_server_evacuate_response", result)
            }
            _ => match request.purge_account() {
                Some(name) if !request.has_headers => {
                    let result = node.assignments().purge_account(name).await;
                    let mut out = Vec::new();
                    match result {
                        Ok(()) => response::initiated(&mut out, "account_purge_response"),
                        Err(error) => response::error(&mut out, "account_purge_response", &error),
                    }
                    self.respond(request, audit::EMPTY_CLIENT, &out);
                    return true;
                }
                _ => return false,
            },
        };
        self.respond_with(request, kind, result);
        true
    }

    /// Removes a running server in a separate task, since its streams may take long to move.
    fn spawn_removal(&self, node: &Arc<ClusterNode>, request: &SystemRequest, server: u64) {
        let (node, request) = (Arc::clone(node), request.clone());
        let mut task = self.sibling();
        tokio::spawn(async move {
            task.respond_with(&request, REMOVE_RESPONSE, remove_server(&*node, server).await);
            task.outbox.dispatcher.flush();
        });
    }

    /// Lists or restores the streams of all accounts in a separate task.
    fn spawn_tier_call(&mut self, request: &SystemRequest, call: &ApiCall<'_>) {
        let (api_request, kind) = (request.to_api_request(), call.response());
        let admitted = check_body(&api_request, call)
            .and_then(|()| tier::tier_call(&self.jetstream, None, &api_request, call));
        let work = match admitted {
            Ok(work) => work,
            Err(error) => return self.respond_error(request, audit::EMPTY_CLIENT, kind, &error),
        };
        let (mut task, request) = (self.sibling(), request.clone());
        tokio::spawn(async move {
            match work.await {
                Ok(out) => task.respond(&request, audit::EMPTY_CLIENT, &out),
                Err(error) => task.respond_error(&request, audit::EMPTY_CLIENT, kind, &error),
            }
            task.outbox.dispatcher.flush();
        });
    }

    fn sibling(&self) -> Self {
        Self {
            jetstream: Arc::clone(&self.jetstream),
            outbox: self.outbox.sibling(),
        }
    }

    fn respond_with(&mut self, request: &SystemRequest, kind: &str, result: Result<(), ApiError>) {
        match result {
            Ok(()) => {
                let mut out = Vec::new();
                response::success(&mut out, kind);
                self.respond(request, audit::EMPTY_CLIENT, &out);
            }
            Err(error) => self.respond_error(request, audit::EMPTY_CLIENT, kind, &error),
        }
    }

    /// Moves a stream or cancels its move, and relays the response of the stream's leader.
    async fn move_stream(&mut self, node: &ClusterNode, request: &SystemRequest, call: MoveCall<'_>) {
        let result = match call
            .commit(node, &request.to_api_request(), self.is_strict())
            .await
        {
            Ok(group_id) => {
                node.assignments()
                    .info_after_change(group_id, call.change())
                    .await
            }
            Err(error) => Err(error),
        };
        match result {
            Ok(info) => self.respond(request, audit::EMPTY_CLIENT, info.as_bytes()),
            Err(error) => self.respond_error(request, audit::EMPTY_CLIENT, call.response(), &error),
        }
    }

    /// Handles META.RESCUE, with which an operator declares the offline servers permanently lost. For a limited time,
    /// groups without a quorum continue with the remaining servers.
    async fn rescue(&mut self, node: &ClusterNode, request: &SystemRequest) {
        let status = node.meta.status();
        let members = &status.members;
        let quorum = members
            .voters
            .iter()
            .map(|set| set.len() / 2 + 1)
            .max()
            .unwrap_or(0);
        let refuse = |why: &str| Some(errors::cluster_rescue(why));
        let is_valid_quorum = |requested: i64| {
            usize::try_from(requested).is_ok_and(|requested| (1..=quorum).contains(&requested))
        };
        let refusal = match self.parse::<Rescue>(request, "JSApiMetaRescueRequest") {
            Err(error) => Some(error),
            // A server with an empty disk knows no members, but the remaining servers may need its vote.
            Ok(requested)
                if status.is_recovering && status.leader.is_none() && requested.quorum_needed > 0 =>
            {
                None
            }
            Ok(_) if !members.is_voter(node.peers.me()) => refuse("raft: not a voting member"),
            Ok(requested) if !is_valid_quorum(requested.quorum_needed) => {
                refuse("raft: rescue quorum must be between 1 and current quorum")
            }
            Ok(_) if !node.peers.has_quorum_loss() && !node.meta.lacks_leader() => {
                refuse("raft: leader is known")
            }
            Ok(_) if has_later_survivor(node).await => {
                refuse("a server that joined later has a longer log, and is rescued instead")
            }
            Ok(_) => None,
        };
        let kind = "meta_rescue_response";
        let mut out = Vec::new();
        if let Some(error) = &refusal {
            response::error(&mut out, kind, error);
        } else {
            response::bare(&mut out, kind);
        }
        let host = &self.jetstream.host;
        let name = natterjack_text::go::quote(host.name().as_bytes());
        out.pop();
        out.extend_from_slice(format!(",\"server\":{name},\"server_id\":\"{}\"", host.broker.id).as_bytes());
        if refusal.is_none() {
            node.peers.start_rescue();
            let new_quorum = node.peers.count_online(members).min(quorum);
            tracing::warn!(
                "JetStream rescue: groups without a quorum continue with the online servers, for at most 5 minutes. \
                 Messages that only lost servers had are gone"
            );
            rescued(node, quorum as u64, new_quorum as u64);
            out.extend_from_slice(
                format!(",\"prev_quorum\":{quorum},\"new_quorum\":{new_quorum}").as_bytes(),
            );
        }
        out.push(b'}');
        self.respond(request, audit::EMPTY_CLIENT, &out);
    }

    /// Deletes all streams of an account on a standalone server. An unknown account is not an error.
    async fn purge(&mut self, request: &SystemRequest, name: &str) {
        let kind = "account_purge_response";
        if let Some(account) = self.jetstream.account(name) {
            let streams = account.streams();
            tracing::info!(
                "Purge jetstream account {name} (streams: {}, hasAccount: true)",
                streams.len()
            );
            let mut outbox = account.outbox();
            for stream in streams {
                let result = account.delete_stream(&stream).await;
                // Ignore the error if the account has deleted the stream meanwhile.
                if let Err(why) = result
                    && account.stream(&stream.name).is_some()
                {
                    self.respond_error(request, audit::EMPTY_CLIENT, kind, &errors::stream_delete(why));
                    return;
                }
                audit::stream_action(&mut outbox, &account, &stream.name, Action::Delete);
            }
            outbox.dispatcher.flush();
        }
        let mut out = Vec::new();
        response::initiated(&mut out, kind);
        self.respond(request, audit::EMPTY_CLIENT, &out);
    }

    fn respond_error(&mut self, request: &SystemRequest, client_json: &[u8], kind: &str, error: &ApiError) {
        let mut out = Vec::new();
        response::error(&mut out, kind, error);
        self.respond(request, client_json, &out);
    }

    fn respond(&mut self, request: &SystemRequest, client_json: &[u8], json: &[u8]) {
        // nats-server sends this response with an empty reply subject.
        self.outbox.send(&request.reply, Some(b""), &[], json);
        request.change.iter().for_each(|change| change.finish(json));
        let exchange = audit::Exchange {
            suffix: &request.suffix,
            body: &request.body,
            response: json,
        };
        audit::publish(&mut self.outbox, &exchange, |o| o.raw("client", client_json));
    }
}
