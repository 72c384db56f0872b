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
mod clustered;
mod consumer;
mod election;
mod groups;
mod heading;
mod list;
mod message;
mod moves;
mod no_stream;
mod queue;
mod served;
mod speaks;
mod stream;
pub(super) mod system;
mod template;

use std::sync::Arc;

use natterjack_jetstream::has_api_level;
use natterjack_jetstream::limits::LONG_MESSAGES_MIN;
use natterjack_jsapi::subjects::API_PREFIX;
use natterjack_jsapi::{ApiCall, ApiError, errors, json, response};
use tokio::time::timeout;

use self::calls::{StreamCall, check_before, check_before_level, clustered_only, steps_down, stream_of};
use self::heading::{copied, identity};
pub(super) use self::queue::Requests;
use self::queue::{Limits, Waiting};
pub(super) use self::served::{answer as answer_served, infos as infos_served};
pub(super) use self::template::listen_all as listen_templates;
use super::account::JsAccount;
use super::meta::MetaGroup;
use super::stream::Stream;
use super::stream_task::StreamTask;
use super::wire::Wire;
use crate::conn::Conn;
use crate::mailbox::{Claim, Mailbox};
use crate::router::lane::Lane;
use crate::router::message::Routed;
use crate::router::sub::Service;
use crate::spawn::aside;

/// Calls that the streams' own subscriptions handle.
const SERVED_ELSEWHERE: [&[u8]; 2] = [b"CONSUMER.MSG.NEXT.", b"DIRECT.GET."];
/// Bytes of unanswered requests above which their publishers are throttled.
const REQUEST_BYTES_MAX: usize = 16 * 1024 * 1024;

/// An API request.
#[derive(Debug, Clone)]
pub(super) struct Request {
    /// Subject without the API prefix.
    rest: String,
    reply: Vec<u8>,
    body: Vec<u8>,
    /// Whether this server supports the API level that the request requires.
    has_level: bool,
    /// Identity of the stream that a mirror or source expects, if it knows one.
    identity: Option<String>,
    /// Last sequence that the requesting mirror or source has stored.
    copied: Option<u64>,
    /// The requesting client, if it is connected to this server.
    from: Option<Arc<Conn>>,
    /// The requester's cluster, if it is not this one.
    cluster: Option<String>,
    /// Counts the request against the API queue's limit for as long as any task holds a copy.
    claim: Option<Arc<Claim>>,
}

impl Request {
    /// A request without a reply subject, whose response the caller sends: the forwarding server or the system
    /// account's API.
    const fn passed_on(rest: String, body: Vec<u8>) -> Self {
        Self {
            rest,
            reply: Vec::new(),
            body,
            has_level: true,
            identity: None,
            copied: None,
            from: None,
            cluster: None,
            claim: None,
        }
    }
}

/// Subscription to the account's API subjects.
#[derive(Debug)]
pub(super) struct Api {
    account: Arc<JsAccount>,
    mailbox: Arc<Mailbox<Requests>>,
    limits: Limits,
}

impl Api {
    /// Creates the service, and the mailbox that its task reads.
    pub(super) fn new(account: &Arc<JsAccount>) -> (Self, Arc<Mailbox<Requests>>) {
        let mailbox = Arc::new(Mailbox::new(REQUEST_BYTES_MAX));
        let service = Self {
            account: Arc::clone(account),
            mailbox: Arc::clone(&mailbox),
            limits: Limits::of(account.jetstream.host.options()),
        };
        (service, mailbox)
    }

    /// Whether another account or a hub handles the requests, because this account has no JetStream of its own.
    fn is_answered_elsewhere(&self) -> bool {
        let (account, host) = (&self.account.account, &self.account.jetstream.host);
        let uses_hub = || {
            host.options()
                .default_domains
                .get(&*account.name)
                .is_some_and(String::is_empty)
        };
        !self.account.is_enabled() && (account.imports.has_api() || uses_hub())
    }
}

impl Service for Api {
    fn on_message(&self, message: &Routed<'_>, lane: &mut Lane) -> bool {
        let rest = message.subject.get(API_PREFIX.len()..).unwrap_or_default();
        if SERVED_ELSEWHERE.iter().any(|p| rest.starts_with(p)) || self.is_answered_elsewhere() {
            return false;
        }
        let request = Request {
            rest: String::from_utf8_lossy(rest).into_owned(),
            // A request without a reply subject is still executed.
            reply: message.reply.unwrap_or_default().to_vec(),
            body: message.payload().to_vec(),
            has_level: has_api_level(message.headers()),
            identity: identity(message.headers()),
            copied: copied(message.headers()),
            from: message.from.cloned(),
            cluster: lane.cluster_of(message),
            claim: None,
        };
        let mut dropped = queue::Dropped::default();
        let full = self.mailbox.push(request.weight(), |requests| {
            dropped = requests.take_in(request, self.limits);
        });
        self.mailbox.settle(dropped.bytes);
        queue::report(&self.account.jetstream.host, dropped);
        if full {
            lane.wait_at(&self.mailbox.gate);
        }
        true
    }
}

/// Runs the account's API task until it is aborted.
pub(super) async fn serve(account: Arc<JsAccount>, mailbox: Arc<Mailbox<Requests>>) {
    let mut task = ApiTask {
        wire: account.wire(),
        mailbox: Arc::clone(&mailbox),
        deferred: election::Deferred::new(),
        account,
    };
    let mut requests = Requests::default();
    loop {
        if task.deferred.is_empty() {
            mailbox.arrived().await;
        } else {
            let _either = timeout(election::POLL_INTERVAL, mailbox.arrived()).await;
            task.serve_deferred().await;
        }
        mailbox.take(&mut requests);
        for waiting in requests.drain() {
            match waiting {
                Waiting::Call(mut request) => {
                    request.claim = Some(Arc::new(mailbox.gate.claim(request.weight())));
                    mailbox.settle(request.weight());
                    task.serve(&request).await;
                }
                Waiting::PendingPublish(pending) => {
                    let bytes = pending.bytes();
                    task.create_stream_for(pending).await;
                    mailbox.settle(bytes);
                }
            }
        }
        task.wire.lane.flush();
    }
}

/// Task that handles an account's API requests.
struct ApiTask {
    account: Arc<JsAccount>,
    mailbox: Arc<Mailbox<Requests>>,
    wire: Wire,
    deferred: election::Deferred,
}

impl ApiTask {
    async fn serve(&mut self, request: &Request) {
        let Some(call) = ApiCall::parse(&request.rest) else {
            return moves::move_own(&self.account, request).await;
        };
        // As in nats-server. Otherwise a republished message or a publish ack could reset a consumer.
        if request.reply.is_empty() && matches!(call, ApiCall::ConsumerReset { .. }) {
            return;
        }
        if self.account.jetstream.is_clustered() {
            self.serve_in_cluster(request, &call).await;
        } else if clustered_only(&call) {
            self.refuse(request, call.response(), &errors::CLUSTER_REQUIRED);
        } else {
            self.serve_here(request, &call, None).await;
        }
        self.wire.lane.flush();
    }

    /// Handles a call that this server is responsible for. `meta` is `None` on a standalone server.
    async fn serve_here(&mut self, request: &Request, call: &ApiCall<'_>, group: Option<&Arc<MetaGroup>>) {
        let kind = call.response();
        // In nats-server the consumer itself subscribes to its reset, so there is no response without JetStream.
        let resets = matches!(call, ApiCall::ConsumerReset { .. });
        if !request.has_level && !resets {
            let read = check_before_level(request, call, self.account.strict());
            let error = read.err().unwrap_or(errors::REQUIRED_API_LEVEL);
            self.refuse(request, kind, &error);
        } else if !self.account.is_enabled() {
            // For a step-down, nats-server checks the stream before the account.
            if steps_down(call) {
                self.refuse(request, kind, &errors::STREAM_NOT_FOUND);
            } else if !resets {
                self.refuse(request, kind, &errors::NOT_ENABLED_FOR_ACCOUNT);
            }
        } else if let Some(group) = group {
            let is_done = self.decide(group, request, call).await || self.regroup(group, request, call).await;
            if !is_done {
                self.dispatch(request, call).await;
            }
        } else {
            self.dispatch(request, call).await;
        }
    }

    async fn dispatch(&mut self, request: &Request, call: &ApiCall<'_>) {
        match *call {
            ApiCall::Info => self.info(request).await,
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
            _ => self.hand_over(request, call),
        }
    }

    /// Passes a call about one stream to that stream's task.
    fn hand_over(&mut self, request: &Request, call: &ApiCall<'_>) {
        let (Some(name), Some(handed)) = (stream_of(call), StreamCall::new(call)) else {
            return;
        };
        let kind = call.response();
        if let Err(error) = check_before(request, call) {
            self.refuse(request, kind, &error);
            return;
        }
        let Some(stream) = self.account.stream(name) else {
            self.refuse_without_stream(request, call);
            return;
        };
        let asked = Asked {
            account: Arc::clone(&self.account),
            request: request.clone(),
            kind,
        };
        if matches!(handed, StreamCall::GetMessage) {
            stream.call(move |task| task.read_as_leader(move |task| asked.answer_aside(handed, task)));
        } else if handed.is_read() {
            stream.read(move |task| asked.answer_aside(handed, task));
        } else {
            stream.call(move |task| asked.answer_aside(handed, task));
        }
    }

    fn refuse_without_stream(&mut self, request: &Request, call: &ApiCall<'_>) {
        let Some(error) = no_stream::answer(request, call, self.account.strict()) else {
            return;
        };
        let is_list = matches!(call, ApiCall::ConsumerList { .. });
        if is_list && error == errors::STREAM_NOT_FOUND && self.account.jetstream.is_clustered() {
            self.answer(request, &no_stream::empty_consumer_list(call.response()));
        } else {
            self.refuse(request, call.response(), &error);
        }
    }

    fn refuse(&mut self, request: &Request, kind: &str, error: &ApiError) {
        audit::refused(&self.account);
        let mut out = Vec::new();
        encode_error(&mut out, kind, error);
        self.answer(request, &out);
    }

    /// Sends a response and records it for auditing.
    fn answer(&mut self, request: &Request, json: &[u8]) {
        self.wire.answer(&request.reply, json);
        audit::answered(&mut self.wire, &self.account, request, json);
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
struct Asked {
    account: Arc<JsAccount>,
    request: Request,
    kind: &'static str,
}

impl Asked {
    /// Handles the call, in `run_blocking` if a large request or stream can make it slow.
    fn answer_aside(self, call: StreamCall, task: &mut StreamTask) {
        let is_long = !call.is_of_message() && task.group.store().state().msgs >= LONG_MESSAGES_MIN;
        aside(is_long || self.request.is_long(), || self.answer(call, task));
    }

    fn answer(self, call: StreamCall, task: &mut StreamTask) {
        let done = match call {
            StreamCall::Info => self.stream_info(task),
            StreamCall::Purge => return self.purge(task),
            StreamCall::GetMessage => return self.get_message(task),
            StreamCall::DeleteMessage => return self.delete_message(task),
            StreamCall::CreateConsumer(names) => {
                return task.create_in_turn(Box::new(move |task| self.consumer_create(task, &names)));
            }
            StreamCall::ConsumerNames => self.consumer_names(task),
            StreamCall::ConsumerList => return self.consumer_list(task),
            StreamCall::ConsumerInfo(name) => return self.info_of_consumer(task, name),
            StreamCall::DeleteConsumer(name) => return self.consumer_delete(task, &name),
            StreamCall::PauseConsumer(name) => return self.consumer_pause(task, &name),
            StreamCall::UnpinConsumer(name) => return self.unpin_consumer(task, &name),
            StreamCall::ResetConsumer(name) => return self.consumer_reset(task, &name),
        };
        self.finish(task, done);
    }

    /// Answers an info or list call from the local replica of a stream that has lost its quorum.
    fn answer_from_replica(self, call: &StreamCall, task: &mut StreamTask) {
        let done = match call {
            StreamCall::Info => self.stream_info(task),
            _ => self.consumers_of_replica(task),
        };
        self.finish(task, done);
    }

    /// Responds with the result or the error.
    fn finish(&self, task: &mut StreamTask, done: Result<Vec<u8>, ApiError>) {
        self.finish_with(task, &[], done);
    }

    /// Responds with the result and `headers`, or with the error alone.
    fn finish_with(&self, task: &mut StreamTask, headers: &[u8], done: Result<Vec<u8>, ApiError>) {
        let headers = if done.is_ok() { headers } else { &[] };
        let out = done.unwrap_or_else(|error| {
            audit::refused(&self.account);
            self.refusal(&error)
        });
        self.tell(task, headers, &out);
    }

    /// Encodes an error as this request's response type.
    fn refusal(&self, error: &ApiError) -> Vec<u8> {
        let mut out = Vec::new();
        encode_error(&mut out, self.kind, error);
        out
    }

    fn tell(&self, task: &mut StreamTask, headers: &[u8], out: &[u8]) {
        task.wire.respond(&self.request.reply, None, headers, out);
        audit::answered(&mut task.wire, &self.account, &self.request, out);
    }

    fn parse<T: json::GoFields + Default>(&self, root: &'static str) -> Result<T, ApiError> {
        self.request.parse(root, self.account.strict())
    }

    fn success(&self) -> Vec<u8> {
        let mut out = Vec::new();
        response::success(&mut out, self.kind);
        out
    }
}
