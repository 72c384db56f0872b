//! The JetStream API of an account. One task per account takes the requests in order, validates them with
//! `natterjack-jetstream`, and responds as nats-server does.
//!
//! That task creates, updates and deletes streams itself, one at a time. It passes other requests about a stream to the
//! stream's task, which preserves their order. In clustered mode every server receives each request, and `cluster_role`
//! picks the one that responds.

mod account;
mod audit;
mod backup;
mod body;
mod calls;
pub(crate) mod cluster;
mod consumer;
mod list;
mod message;
mod missing_stream;
mod queue;
mod request_headers;
mod stream;
mod template;

use std::sync::Arc;

use natterjack_broker::conn::Conn;
use natterjack_broker::router::dispatcher::Dispatcher;
use natterjack_broker::router::message::Routed;
use natterjack_broker::router::sub::Service;
use natterjack_jetstream::has_api_level;
use natterjack_jetstream::limits::LONG_MESSAGES_MIN;
use natterjack_jsapi::subjects::API_PREFIX;
use natterjack_jsapi::{ApiCall, ApiError, errors, json, response};
use natterjack_net::mailbox::{ByteReservation, Mailbox};
use natterjack_net::spawn::run_blocking;
use tokio::time::timeout;

use self::calls::{
    StreamCall, check_before_api_level, check_body, is_clustered_only, is_step_down, stream_of,
};
pub(super) use self::cluster::forwarding::{handle_forwarded, local_infos as local_consumer_infos};
pub(super) use self::queue::RequestQueue;
use self::queue::{Limits, Work};
use self::request_headers::{copied_seq, stream_identity};
pub(super) use self::template::subscribe_all as subscribe_templates;
use super::account::JsAccount;
use super::stream::Stream;
use crate::reconcile::node::ClusterNode;
use crate::stream::outbox::Outbox;
use crate::stream::task::StreamTask;
use cluster::{election, moves};

/// Calls that the streams' own subscriptions handle.
const STREAM_SERVED_PREFIXES: [&[u8]; 2] = [b"CONSUMER.MSG.NEXT.", b"DIRECT.GET."];
/// Bytes of unanswered requests above which their publishers are throttled.
const REQUEST_BYTES_MAX: usize = 16 * 1024 * 1024;

/// An API request.
#[derive(Debug, Clone)]
pub(super) struct Request {
    /// Subject without the API prefix.
    suffix: String,
    reply: Vec<u8>,
    body: Vec<u8>,
    /// Whether this server supports the API level that the request requires.
    is_level_supported: bool,
    /// Identity of the stream that a mirror or source expects, if it knows one.
    stream_identity: Option<String>,
    /// Last sequence that the requesting mirror or source has stored.
    copied_seq: Option<u64>,
    /// The requesting client, if it is connected to this server.
    conn: Option<Arc<Conn>>,
    /// The requester's cluster, if it is not this one.
    origin_cluster: Option<String>,
    /// Counts the request against the API queue's limit for as long as any task holds a copy.
    claim: Option<Arc<ByteReservation>>,
}

impl Request {
    /// A request without a reply subject, whose response the caller sends: the forwarding server or the system
    /// account's API.
    const fn forwarded(suffix: String, body: Vec<u8>) -> Self {
        Self {
            suffix,
            reply: Vec::new(),
            body,
            is_level_supported: true,
            stream_identity: None,
            copied_seq: None,
            conn: None,
            origin_cluster: None,
            claim: None,
        }
    }
}

/// Subscription to the account's API subjects.
#[derive(Debug)]
pub(super) struct ApiService {
    account: Arc<JsAccount>,
    mailbox: Arc<Mailbox<RequestQueue>>,
    limits: Limits,
}

impl ApiService {
    /// Creates the service, and the mailbox that its task reads.
    pub(super) fn new(account: &Arc<JsAccount>) -> (Self, Arc<Mailbox<RequestQueue>>) {
        let mailbox = Arc::new(Mailbox::new(REQUEST_BYTES_MAX));
        let service = Self {
            account: Arc::clone(account),
            mailbox: Arc::clone(&mailbox),
            limits: Limits::of(account.jetstream.host.options()),
        };
        (service, mailbox)
    }

    /// Whether another account or a hub handles the requests, because this account has no JetStream of its own.
    fn is_handled_elsewhere(&self) -> bool {
        let (account, host) = (&self.account.account, &self.account.jetstream.host);
        let uses_hub = || {
            host.options()
                .default_domains
                .get(&*account.name)
                .is_some_and(String::is_empty)
        };
        !self.account.is_enabled() && (account.imports.imports_jetstream_api() || uses_hub())
    }
}

impl Service for ApiService {
    fn on_message(&self, message: &Routed<'_>, dispatcher: &mut Dispatcher) -> bool {
        let suffix = message.subject.get(API_PREFIX.len()..).unwrap_or_default();
        if STREAM_SERVED_PREFIXES.iter().any(|p| suffix.starts_with(p)) || self.is_handled_elsewhere() {
            return false;
        }
        let request = Request {
            suffix: String::from_utf8_lossy(suffix).into_owned(),
            // A request without a reply subject is still executed.
            reply: message.reply.unwrap_or_default().to_vec(),
            body: message.payload().to_vec(),
            is_level_supported: has_api_level(message.headers()),
            stream_identity: stream_identity(message.headers()),
            copied_seq: copied_seq(message.headers()),
            conn: message.from.cloned(),
            origin_cluster: dispatcher.cluster_of(message),
            claim: None,
        };
        let mut dropped = queue::Dropped::default();
        let is_full = self.mailbox.push(request.weight(), |requests| {
            dropped = requests.push_request(request, self.limits);
        });
        self.mailbox.release(dropped.bytes);
        queue::report_dropped(&self.account.jetstream.host, dropped);
        if is_full {
            dispatcher.set_backpressure(&self.mailbox.backpressure);
        }
        true
    }
}

/// Runs the account's API task until it is aborted.
pub(super) async fn serve(account: Arc<JsAccount>, mailbox: Arc<Mailbox<RequestQueue>>) {
    let mut task = ApiTask {
        outbox: account.outbox(),
        mailbox: Arc::clone(&mailbox),
        deferred: election::Deferred::new(),
        account,
    };
    let mut requests = RequestQueue::default();
    loop {
        if task.deferred.is_empty() {
            mailbox.wait_for_items().await;
        } else {
            let _timed_out = timeout(election::POLL_INTERVAL, mailbox.wait_for_items()).await;
            task.handle_deferred().await;
        }
        mailbox.take(&mut requests);
        for work in requests.drain() {
            match work {
                Work::Call(mut request) => {
                    request.claim = Some(Arc::new(mailbox.backpressure.reserve(request.weight())));
                    mailbox.release(request.weight());
                    task.handle(&request).await;
                }
                Work::PendingPublish(pending) => {
                    let bytes = pending.bytes();
                    task.create_stream_for(pending).await;
                    mailbox.release(bytes);
                }
            }
        }
        task.outbox.dispatcher.flush();
    }
}

/// Task that handles an account's API requests.
struct ApiTask {
    account: Arc<JsAccount>,
    mailbox: Arc<Mailbox<RequestQueue>>,
    outbox: Outbox,
    deferred: election::Deferred,
}

impl ApiTask {
    async fn handle(&mut self, request: &Request) {
        let Some(call) = ApiCall::parse(&request.suffix) else {
            return moves::handle_account_move(&self.account, request).await;
        };
        // As in nats-server. Otherwise a republished message or a publish ack could reset a consumer.
        if request.reply.is_empty() && matches!(call, ApiCall::ConsumerReset { .. }) {
            return;
        }
        if self.account.jetstream.is_clustered() {
            self.handle_in_cluster(request, &call).await;
        } else if is_clustered_only(&call) {
            self.respond_error(request, call.response(), &errors::CLUSTER_REQUIRED);
        } else {
            self.handle_locally(request, &call, None).await;
        }
        self.outbox.dispatcher.flush();
    }

    /// Handles a call that this server is responsible for. `meta` is `None` on a standalone server.
    async fn handle_locally(
        &mut self,
        request: &Request,
        call: &ApiCall<'_>,
        node: Option<&Arc<ClusterNode>>,
    ) {
        let kind = call.response();
        // In nats-server the consumer itself subscribes to its reset, so there is no response without JetStream.
        let is_reset = matches!(call, ApiCall::ConsumerReset { .. });
        if !request.is_level_supported && !is_reset {
            let checked = check_before_api_level(request, call, self.account.is_strict());
            let error = checked.err().unwrap_or(errors::REQUIRED_API_LEVEL);
            self.respond_error(request, kind, &error);
        } else if !self.account.is_enabled() {
            // For a step-down, nats-server checks the stream before the account.
            if is_step_down(call) {
                self.respond_error(request, kind, &errors::STREAM_NOT_FOUND);
            } else if !is_reset {
                self.respond_error(request, kind, &errors::NOT_ENABLED_FOR_ACCOUNT);
            }
        } else if let Some(node) = node {
            let is_handled = self.handle_as_meta_leader(node, request, call).await
                || self.handle_membership_call(node, request, call).await;
            if !is_handled {
                self.dispatch(request, call).await;
            }
        } else {
            self.dispatch(request, call).await;
        }
    }

    async fn dispatch(&mut self, request: &Request, call: &ApiCall<'_>) {
        match *call {
            ApiCall::Info => self.account_info(request).await,
            ApiCall::StreamCreate { stream } => self.create(request, stream).await,
            ApiCall::StreamUpdate { stream } => self.update(request, stream).await,
            ApiCall::StreamDelete { stream } => self.delete(request, stream).await,
            ApiCall::StreamSnapshot { stream } => self.snapshot(request, stream).await,
            ApiCall::StreamRestore { stream } => self.restore(request, stream),
            ApiCall::TemplateCreate { template } => self.template_create(request, template).await,
            ApiCall::TemplateNames => self.template_names(request),
            ApiCall::TemplateInfo { template } => self.template_info(request, template),
            ApiCall::TemplateDelete { template } => self.template_delete(request, template).await,
            ApiCall::StreamNames => self.stream_names(request),
            ApiCall::StreamList => self.stream_list(request).await,
            ApiCall::MsgNext { .. } | ApiCall::DirectGet { .. } => {}
            _ => self.submit_to_stream(request, call),
        }
    }

    /// Passes a call about one stream to that stream's task.
    fn submit_to_stream(&mut self, request: &Request, call: &ApiCall<'_>) {
        let (Some(name), Some(stream_call)) = (stream_of(call), StreamCall::new(call)) else {
            return;
        };
        let kind = call.response();
        if let Err(error) = check_body(request, call) {
            self.respond_error(request, kind, &error);
            return;
        }
        let Some(stream) = self.account.stream(name) else {
            self.respond_missing_stream(request, call);
            return;
        };
        let stream_request = StreamApiRequest {
            account: Arc::clone(&self.account),
            request: request.clone(),
            kind,
        };
        if matches!(stream_call, StreamCall::GetMessage) {
            stream.submit(move |task| {
                task.read_as_leader(move |task| stream_request.handle(stream_call, task))
            });
        } else if stream_call.is_read() {
            stream.submit_read(move |task| stream_request.handle(stream_call, task));
        } else {
            stream.submit(move |task| stream_request.handle(stream_call, task));
        }
    }

    fn respond_missing_stream(&mut self, request: &Request, call: &ApiCall<'_>) {
        let Some(error) = missing_stream::error_for(request, call, self.account.is_strict()) else {
            return;
        };
        let is_list = matches!(call, ApiCall::ConsumerList { .. });
        if is_list && error == errors::STREAM_NOT_FOUND && self.account.jetstream.is_clustered() {
            self.respond(request, &missing_stream::empty_consumer_list(call.response()));
        } else {
            self.respond_error(request, call.response(), &error);
        }
    }

    fn respond_error(&mut self, request: &Request, kind: &str, error: &ApiError) {
        audit::count_error(&self.account);
        let mut out = Vec::new();
        encode_error(&mut out, kind, error);
        self.respond(request, &out);
    }

    /// Sends a response and records it for auditing.
    fn respond(&mut self, request: &Request, json: &[u8]) {
        self.outbox.send_response(&request.reply, json);
        audit::record_response(&mut self.outbox, &self.account, request, json);
    }

    fn stream(&self, name: &str) -> Option<Arc<Stream>> {
        self.account.stream(name)
    }
}

fn encode_error(out: &mut Vec<u8>, kind: &str, error: &ApiError) {
    match kind {
        "stream_purge_response" => response::purge_error(out, error),
        "stream_restore_response" => response::restore_error(out, error),
        "consumer_pause_response" => response::pause_error(out, error),
        "stream_names_response"
        | "stream_list_response"
        | "consumer_names_response"
        | "consumer_list_response"
        | "stream_info_response" => response::paged_error(out, kind, error),
        _ => response::error(out, kind, error),
    }
}

/// An API request that is handled in a stream's task.
struct StreamApiRequest {
    account: Arc<JsAccount>,
    request: Request,
    kind: &'static str,
}

impl StreamApiRequest {
    /// Handles the call, in `run_blocking` if a large request or stream can make it slow.
    fn handle(self, call: StreamCall, task: &mut StreamTask) {
        let is_slow = !call.is_single_message() && task.group.store().state().msgs >= LONG_MESSAGES_MIN;
        run_blocking(is_slow || self.request.is_large(), || self.dispatch(call, task));
    }

    fn dispatch(self, call: StreamCall, task: &mut StreamTask) {
        let result = match call {
            StreamCall::Info => self.stream_info(task),
            StreamCall::Purge => return self.purge(task),
            StreamCall::GetMessage => return self.get_message(task),
            StreamCall::DeleteMessage => return self.delete_message(task),
            StreamCall::CreateConsumer(names) => {
                return task.enqueue_creation(Box::new(move |task| self.consumer_create(task, &names)));
            }
            StreamCall::ConsumerNames => self.consumer_names(task),
            StreamCall::ConsumerList => return self.consumer_list(task),
            StreamCall::ConsumerInfo(name) => return self.route_consumer_info(task, name),
            StreamCall::DeleteConsumer(name) => return self.consumer_delete(task, &name),
            StreamCall::PauseConsumer(name) => return self.consumer_pause(task, &name),
            StreamCall::UnpinConsumer(name) => return self.route_consumer_unpin(task, &name),
            StreamCall::ResetConsumer(name) => return self.consumer_reset(task, &name),
        };
        self.finish(task, result);
    }

    /// Answers an info or list call from the local replica of a stream that has lost its quorum.
    fn respond_from_replica(self, call: &StreamCall, task: &mut StreamTask) {
        let result = match call {
            StreamCall::Info => self.stream_info(task),
            _ => self.list_from_replica(task),
        };
        self.finish(task, result);
    }

    /// Responds with the result or the error.
    fn finish(&self, task: &mut StreamTask, result: Result<Vec<u8>, ApiError>) {
        self.finish_with(task, &[], result);
    }

    /// Responds with the result and `headers`, or with the error alone.
    fn finish_with(&self, task: &mut StreamTask, headers: &[u8], result: Result<Vec<u8>, ApiError>) {
        let headers = if result.is_ok() { headers } else { &[] };
        let out = result.unwrap_or_else(|error| {
            audit::count_error(&self.account);
            self.error_response(&error)
        });
        self.respond(task, headers, &out);
    }

    /// Encodes an error as this request's response type.
    fn error_response(&self, error: &ApiError) -> Vec<u8> {
        let mut out = Vec::new();
        encode_error(&mut out, self.kind, error);
        out
    }

    fn respond(&self, task: &mut StreamTask, headers: &[u8], out: &[u8]) {
        task.outbox
            .send_response_with(&self.request.reply, None, headers, out);
        audit::record_response(&mut task.outbox, &self.account, &self.request, out);
    }

    fn parse<T: json::GoFields + Default>(&self, go_type: &'static str) -> Result<T, ApiError> {
        self.request.parse(go_type, self.account.is_strict())
    }

    fn success_response(&self) -> Vec<u8> {
        let mut out = Vec::new();
        response::success(&mut out, self.kind);
        out
    }
}
