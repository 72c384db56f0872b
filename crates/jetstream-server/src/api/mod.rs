//! The JetStream API of an account. One task per account takes the requests in order, validates them with
//! `natterjack-jetstream`, and responds as nats-server does.
//!
//! That task creates, updates and deletes streams itself (`stream::change`); see `pending` for those that overlap. It
//! passes other requests about a stream to the stream's task, which preserves their order. In clustered mode every
//! server receives each request, and `cluster_role` picks the one that responds. `create_consumer` follows one request
//! from here to its response.

mod admission;
mod audit;
mod backup;
mod body;
mod calls;
pub(crate) mod cluster;
mod consumer;
mod create_consumer;
mod list;
mod message;
mod missing_stream;
mod pending;
mod queue;
mod redrive;
mod stream;
mod stream_request;
mod template;

use std::pin::pin;
use std::sync::Arc;

use natterjack_broker::conn::{Conn, Kind};
use natterjack_broker::link::api_interest::is_stream_request;
use natterjack_broker::preempt;
use natterjack_broker::router::dispatcher::Dispatcher;
use natterjack_broker::router::message::Routed;
use natterjack_broker::router::requester::Requester;
use natterjack_broker::router::sub::Service;
use natterjack_jetstream::has_api_level;
use natterjack_jsapi::subjects::API_PREFIX;
use natterjack_jsapi::{ApiCall, ApiError, errors, response};
use natterjack_mailbox::{ByteReservation, Mailbox};
use natterjack_net::panics::catch_async;
use natterjack_stream_task::Consistency;
use natterjack_subject::effort;
use tokio::time::timeout;

use self::body::{copied_seq, stream_identity};
pub(crate) use self::calls::StreamCall;
use self::create_consumer::CreateNames;
pub(super) use self::queue::RequestQueue;
pub(crate) use self::queue::overload::ApiLoad;
use self::queue::{Limits, Work, overload};
pub(crate) use self::stream_request::{ApiEvent, StreamApiRequest};
pub(super) use self::template::subscribe_all as subscribe_templates;
use super::account::JsAccount;
use super::stream::Stream;
use crate::directory::{Action, StreamDirectory};
use crate::rights::Rights;
use crate::stream::outbox::Outbox;
use crate::stream::task::Read;
use cluster::{election, moves};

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
    requester: Requester,
    /// The log line, if the request deletes or changes something.
    change: Option<Arc<audit::Change>>,
    /// What the requester may do.
    rights: Rights,
    /// The requester's cluster, if it is not this one.
    origin_cluster: Option<String>,
    /// Counts the request against the API queue's limit for as long as any task holds a copy.
    claim: Option<Arc<ByteReservation>>,
    /// Monotonic deadline. A request that has not started by then is [refused](overload).
    deadline_ns: Option<u64>,
}

impl Request {
    /// The requesting client, if it is connected to this server.
    fn conn(&self) -> Option<&Arc<Conn>> {
        match &self.requester {
            Requester::Local(conn) if conn.kind() != Kind::Leaf => Some(conn),
            _ => None,
        }
    }

    /// Returns `None` for a call about whole accounts, and for an unknown one.
    fn call(&self) -> Option<ApiCall<'_>> {
        ApiCall::parse(&self.suffix)
    }

    /// A request without a reply subject, whose response the caller sends: the forwarding server or the system
    /// account's API.
    fn forwarded(suffix: String, body: Vec<u8>) -> Self {
        Self {
            suffix,
            reply: Vec::new(),
            body,
            is_level_supported: true,
            stream_identity: None,
            copied_seq: None,
            requester: Requester::Server,
            change: None,
            rights: Rights::default(),
            origin_cluster: None,
            claim: None,
            deadline_ns: None,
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
        if is_stream_request(message.subject) || self.is_handled_elsewhere() {
            return false;
        }
        // The client's server has checked this too, but a mapping may have changed the subject since.
        let rights = Rights::of(message);
        if let Err(refusal) = rights.check(|caller| caller.check_subject(message.subject).map(drop)) {
            return dispatcher.refuse(message, refusal);
        }
        let suffix = String::from_utf8_lossy(suffix).into_owned();
        let mut request = Request {
            change: audit::Change::of_call(dispatcher, message, &self.account.account.name, &suffix),
            suffix,
            // A request without a reply subject is still executed.
            reply: message.reply.unwrap_or_default().to_vec(),
            body: message.payload().to_vec(),
            is_level_supported: has_api_level(message.headers()),
            stream_identity: stream_identity(message.headers()),
            copied_seq: copied_seq(message.headers()),
            requester: dispatcher.requester_of(message),
            rights,
            origin_cluster: dispatcher.cluster_of(message),
            claim: None,
            deadline_ns: None,
        };
        if !self.limits.applies_to(&request) {
            let wait_ns = overload::wait_max_ns(&request, self.mailbox.backpressure.bytes());
            request.deadline_ns = wait_ns.map(|wait_ns| natterjack_net::clock::mono() + wait_ns);
        }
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
    let turns = Arc::clone(&account.account.turns);
    turns.run(pin!(handle_requests(account, mailbox))).await;
}

async fn handle_requests(account: Arc<JsAccount>, mailbox: Arc<Mailbox<RequestQueue>>) {
    let mut task = ApiTask {
        outbox: account.outbox(),
        mailbox: Arc::clone(&mailbox),
        deferred: election::Deferred::new(),
        pending: pending::PendingChanges::default(),
        account,
    };
    let mut requests = RequestQueue::default();
    loop {
        if task.deferred.is_empty() {
            task.wait_for_requests().await;
        } else {
            let _timed_out = timeout(election::POLL_INTERVAL, task.wait_for_requests()).await;
            task.handle_deferred().await;
        }
        mailbox.take(&mut requests);
        for work in requests.drain() {
            effort::spend(effort::REPORT_STEPS);
            preempt::yield_if_overdue().await;
            match work {
                Work::Call(mut request) => {
                    request.claim = Some(Arc::new(mailbox.backpressure.reserve(request.weight())));
                    mailbox.release(request.weight());
                    task.handle(&request).await;
                }
                Work::PendingPublish(pending) => {
                    let bytes = pending.bytes();
                    task.finish_pending().await;
                    if let Err(cause) = catch_async(task.create_stream_for(pending)).await {
                        report_panic(&cause);
                    }
                    mailbox.release(bytes);
                }
                Work::Job(job) => {
                    task.finish_pending().await;
                    if let Err(cause) = catch_async(job.0).await {
                        report_panic(&cause);
                    }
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
    pending: pending::PendingChanges,
}

impl ApiTask {
    /// Handles `request`. A panic fails only that request.
    async fn handle(&mut self, request: &Request) {
        if let Err(cause) = catch_async(self.handle_call(request)).await {
            let error = report_panic(&cause);
            if let Some(call) = request.call() {
                self.respond_error(request, call.response(), &error);
            }
        }
    }

    async fn handle_call(&mut self, request: &Request) {
        let Some(call) = request.call() else {
            return moves::handle_account_move(&self.account, request).await;
        };
        // As in nats-server. Otherwise a republished message or a publish ack could reset a consumer.
        if request.reply.is_empty() && matches!(call, ApiCall::ConsumerReset { .. }) {
            return;
        }
        self.wait_for_turn(request, &call).await;
        if let Some((stream, names)) = CreateNames::of(&call) {
            self.create_consumer(request, &call, stream, names).await;
        } else if let Some(directory) = self.take_responsibility(request, &call)
            && self.admit(request, &call)
        {
            let is_handled = match &directory {
                StreamDirectory::Catalog(_) => false,
                StreamDirectory::Meta(meta) => {
                    self.handle_as_meta_leader(&meta.node, request, &call).await
                        || self.handle_membership_call(&meta.node, request, &call).await
                }
            };
            if !is_handled {
                self.dispatch(&directory, request, &call).await;
            }
        }
        self.outbox.dispatcher.flush();
    }

    async fn dispatch(&mut self, directory: &StreamDirectory, request: &Request, call: &ApiCall<'_>) {
        match *call {
            ApiCall::Info => self.account_info(request).await,
            ApiCall::StreamCreate { stream } => {
                self.change_stream(directory, request, stream, Action::Create)
                    .await
            }
            ApiCall::StreamUpdate { stream } => {
                self.change_stream(directory, request, stream, Action::Update)
                    .await
            }
            ApiCall::StreamDelete { stream } => {
                self.change_stream(directory, request, stream, Action::Delete)
                    .await
            }
            ApiCall::StreamSnapshot { stream } => self.snapshot(request, stream).await,
            ApiCall::StreamRestore { stream } => self.restore(request, stream),
            ApiCall::TemplateCreate { template } => self.template_create(request, template).await,
            ApiCall::TemplateNames => self.template_names(request),
            ApiCall::TemplateInfo { template } => self.template_info(request, template),
            ApiCall::TemplateDelete { template } => self.template_delete(request, template).await,
            ApiCall::StreamNames => self.stream_names(directory, request),
            ApiCall::StreamList => self.stream_list(request).await,
            ApiCall::StreamTier { .. } | ApiCall::TierList | ApiCall::TierSave | ApiCall::TierRestore => {
                self.start_tier_call(request, call)
            }
            ApiCall::MsgNext { .. } | ApiCall::DirectGet { .. } => {}
            _ => self.submit_to_stream(request, call),
        }
    }

    /// Passes a call about one stream to that stream's task.
    fn submit_to_stream(&mut self, request: &Request, call: &ApiCall<'_>) {
        let (Some(name), Some(stream_call)) = (call.responsible_stream(), StreamCall::new(call)) else {
            return;
        };
        let Some(stream) = self.account.stream(name) else {
            self.respond_missing_stream(request, call);
            return;
        };
        let request = Box::new(StreamApiRequest::new(&self.account, request, call));
        let consistency = match stream_call {
            StreamCall::GetMessage => Consistency::Linearizable,
            StreamCall::Info => Consistency::AsConfigured,
            _ if stream_call.is_read() => Consistency::OwnWrites,
            _ => return stream.send(ApiEvent::Call(request, stream_call)),
        };
        stream.send(Read::Job(Box::new(ApiEvent::Call(request, stream_call))).when(consistency));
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

    /// Responds to `$JS.API.INFO` with the usage and limits of the account.
    async fn account_info(&mut self, request: &Request) {
        self.account.wait_for_state().await;
        let info = self.account.info();
        let mut out = Vec::new();
        response::record(&mut out, "account_info_response", &info);
        self.respond(request, &out);
    }

    fn stream(&self, name: &str) -> Option<Arc<Stream>> {
        self.account.stream(name)
    }
}

/// Logs the panic of a request, and returns the error for its client.
fn report_panic(cause: &str) -> ApiError {
    tracing::error!("A JetStream API request {cause}. Please report this");
    errors::stream_general(format_args!("the request {cause}"))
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
