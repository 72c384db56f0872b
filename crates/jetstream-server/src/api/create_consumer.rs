//! CONSUMER.CREATE and CONSUMER.DURABLE.CREATE, which also update consumers. The steps follow each other in this file:
//!
//! 1. Every server of a cluster receives the request. The API task of the stream's leader accepts it.
//! 2. That task passes it to the stream's task.
//! 3. It is parsed, and waits for the creations that could affect it. A reader, which is a client's ordered consumer
//!    in a cluster, first waits for a read index. So does a request for an existing consumer, which may log nothing.
//! 4. It is validated.
//! 5. The consumer is proposed to the stream's log, unless it is unlogged or a reader. The meta group has no part in
//!    this.
//! 6. Once the entry is committed, the durable consumer of a mirror or source is reset.
//! 7. If another server serves the consumer, that server builds the consumer's info.
//! 8. The stream's leader responds.
//!
//! A leader that is deposed before step 5 refuses the request. Until step 6 it drops it, since the entry may still be committed.

use std::sync::Arc;

use natterjack_grants::{Caller, Existing};
use natterjack_jetstream::{Admitted, Command, Form, Outcome, StreamGroup, check_form};
use natterjack_jsapi::consumer::{ConsumerConfig, CreateRequest};
use natterjack_jsapi::extensions::publish_limits::with_dead_letter;
use natterjack_jsapi::extensions::{ConsumerSettings, DEAD_LETTER, OWNER, POLICY_PREFIX};
use natterjack_jsapi::{ApiCall, ApiError, errors};
use natterjack_net::spawn::run_blocking;
use natterjack_stream_task::{Consistency, ConsumerRequest, Job, ServedBy, propose_consumer, start_reader};
use natterjack_subject::names::random_name;

use super::cluster::forwarding::Forward;
use super::stream_request::{ApiEvent, StreamApiRequest};
use super::{ApiTask, Request};
use crate::consumer_settings::{
    check_complete, check_loops, check_notation, check_requested, check_target, log_kept,
};
use crate::stream::host::ServerHost;
use crate::stream::outbox::Outbox;
use crate::stream::task::{Creation, Read, StreamContext, StreamTask};
use crate::time;

/// Length of generated names.
const NAME_CHARS: usize = 8;

/// Names in the subject of a consumer create request.
#[derive(Debug)]
pub(super) struct CreateNames {
    consumer: Option<String>,
    filter: Option<String>,
    is_durable: bool,
}

impl CreateNames {
    /// Returns the stream's name and the other names, if `call` creates or updates a consumer.
    pub(super) fn of<'a>(call: &ApiCall<'a>) -> Option<(&'a str, Self)> {
        let (stream, consumer, filter, is_durable) = match *call {
            ApiCall::ConsumerCreate {
                stream,
                consumer,
                filter,
            } => (stream, consumer, filter, false),
            ApiCall::ConsumerDurableCreate { stream, consumer } => (stream, Some(consumer), None, true),
            _ => return None,
        };
        let names = Self {
            consumer: consumer.map(str::to_owned),
            filter: filter.map(str::to_owned),
            is_durable,
        };
        Some((stream, names))
    }

    /// Which of the three create subjects was used.
    fn form(&self) -> Form<'_> {
        match self.consumer.as_deref() {
            None => Form::Unnamed,
            Some(consumer) if self.is_durable => Form::Durable { consumer },
            Some(consumer) => Form::Named {
                consumer,
                filter: self.filter.as_deref(),
            },
        }
    }
}

/// Whether and how a mirror or source uses a consumer.
#[derive(Debug, Clone, Copy)]
enum SourcingKind {
    /// An ordinary consumer.
    NotSourcing,
    /// An ephemeral consumer created for the mirror or source.
    Ephemeral,
    /// A durable consumer, which is reset to this sequence, or continues if the sequence is 0.
    Durable(u64),
}

impl ApiTask {
    /// Steps 1 and 2: accepts the request if this server is responsible for it, and passes it to the stream's task.
    pub(super) async fn create_consumer(
        &mut self,
        request: &Request,
        call: &ApiCall<'_>,
        stream_name: &str,
        names: CreateNames,
    ) {
        if self.take_responsibility(request, call).is_none() || !self.admit(request, call) {
            return;
        }
        let Some(stream) = self.account.stream(stream_name) else {
            let error = error_without_stream(request, stream_name, &names, self.account.is_strict());
            return self.respond_error(request, call.response(), &error);
        };
        // Most requests name no dead-letter subject, and need not be parsed twice. An escape could hide the key.
        let text = String::from_utf8_lossy(&request.body);
        let may_loop = text.contains(DEAD_LETTER) || text.contains("\\u");
        let mut target = Ok(None);
        if let Some(params) = may_loop.then(|| with_dead_letter(&request.body)).flatten() {
            let name = names.consumer.as_ref().unwrap_or(&params.config.name);
            target = match check_loops(&self.account, stream_name, name, &params.config).await {
                Ok(()) => check_target(&self.account, stream_name, &params.config).await,
                Err(error) => Err(error),
            };
        }
        let creation = ConsumerCreation {
            target,
            api: StreamApiRequest::new(&self.account, request, call),
            names,
            sourcing: SourcingKind::NotSourcing,
        };
        let event = ApiEvent::CreateConsumer(Box::new(creation));
        crate::tier::watchers::send_creation(&self.account.jetstream, &stream, &request.body, event);
    }
}

/// Returns the error for a create request whose stream does not exist. Errors in the request itself take precedence.
fn error_without_stream(request: &Request, stream: &str, names: &CreateNames, strict: bool) -> ApiError {
    let checked = request
        .parse::<CreateRequest>("CreateConsumerRequest", strict)
        .and_then(|mut params| check_form(stream, names.form(), &mut params));
    checked.err().unwrap_or(errors::STREAM_NOT_FOUND)
}

/// A create request in the stream's task.
pub(crate) struct ConsumerCreation {
    api: StreamApiRequest,
    names: CreateNames,
    /// The result of the checks of the dead-letter subject, which may be a warning.
    target: Result<Option<String>, ApiError>,
    /// Known once the request is validated.
    sourcing: SourcingKind,
}

/// A create request that waits for its read index or its turn.
pub(crate) struct ParsedCreation {
    creation: ConsumerCreation,
    params: CreateRequest,
    is_reader: bool,
}

/// The name that `config` asks for, which may be empty.
fn name_in(config: &ConsumerConfig) -> &str {
    if config.durable_name.is_empty() {
        &config.name
    } else {
        &config.durable_name
    }
}

/// Logs that the consumer `name` keeps the settings `kept`.
fn log_omitted(cx: &mut StreamContext, name: &str, kept: &[&str]) {
    let (consumers, stream) = (cx.group.consumers(), &cx.stream);
    if let Some(old) = consumers.lookup(name).and_then(|id| consumers.config(id)) {
        let consumer = format_args!("Consumer '{} > {} > {name}'", stream.account, stream.name);
        log_kept(consumer, kept, &old.metadata);
    }
}

impl ConsumerRequest<ServerHost> for ParsedCreation {
    /// Whether the request can run concurrently with those for the consumers named in `in_flight`.
    fn is_independent(&self, group: &StreamGroup, in_flight: &[String]) -> bool {
        // Consumers that are still being created would be missing from the user's count.
        let caller = self.creation.api.request.rights.caller.as_deref();
        if caller.is_some_and(Caller::has_consumer_limit) {
            return false;
        }
        let config = &self.params.config;
        let limits = self.creation.api.account.consumer_limits(group, config);
        limits.is_ok_and(|limits| group.is_independent(config, &limits, in_flight))
    }
}

impl Job<ServerHost> for ParsedCreation {
    fn refuse(self: Box<Self>, cx: &mut StreamContext, error: ApiError) {
        self.creation.refuse(cx, error);
    }

    /// Runs steps 4 and 5, in `run_blocking` if they may be slow.
    fn run(self: Box<Self>, task: &mut StreamTask) {
        let is_slow =
            self.creation.api.request.is_large() || task.cx.group.is_creation_long(&self.params.config);
        run_blocking(is_slow, || {
            self.creation.propose(task, self.params, self.is_reader)
        });
    }
}

impl ConsumerCreation {
    pub(crate) fn refuse(&self, cx: &mut StreamContext, error: ApiError) {
        self.api.refuse(cx, error);
    }

    /// Step 3: parses the request, and queues it.
    pub(super) fn wait_for_turn(self, task: &mut StreamTask) {
        let parsed = run_blocking(self.api.request.is_large(), || {
            let mut params: CreateRequest = self.api.parse("CreateConsumerRequest")?;
            check_form(&task.cx.stream.name, self.names.form(), &mut params)?;
            Ok(params)
        });
        let params = match parsed {
            Ok(params) => params,
            Err(error) => return self.api.finish(&mut task.cx, Err(error)),
        };
        let is_reader = task.cx.group.is_reader(&params.config);
        let exists = task
            .cx
            .group
            .consumers()
            .lookup(name_in(&params.config))
            .is_some();
        let creation = Creation::Requested(Box::new(ParsedCreation {
            creation: self,
            params,
            is_reader,
        }));
        if is_reader || (exists && task.cx.stream.is_replica) {
            task.read(Read::Creation(creation), Consistency::Linearizable);
        } else {
            creation.enqueue(task);
        }
    }

    /// Step 4: checks the request against the stream, its consumers and the limits.
    fn validate(&mut self, task: &mut StreamTask, mut params: CreateRequest) -> Result<Admitted, ApiError> {
        self.api.request.check_deadline(&self.api.account)?;
        let cx = &mut task.cx;
        let requested = name_in(&params.config).to_owned();
        let mut kept = cx.group.keep_consumer_settings(&requested, &mut params.config);
        // Such users never send the owner.
        kept.retain(|key| *key != OWNER || self.api.request.rights.caller.is_none());
        self.api.request.rights.check(|caller| {
            let (stream, config) = (cx.stream.config(), &mut params.config);
            let consumers = &*cx.group.consumers();
            let name = name_in(config);
            let existing = Existing {
                same_name: consumers.lookup(name).and_then(|id| consumers.config(id)),
                all: consumers.ids().filter_map(|id| consumers.config(id)),
            };
            caller.admit_consumer(&stream, config, existing)
        })?;
        let name = || {
            let mut name = String::new();
            random_name(NAME_CHARS, &mut rand::random, &mut name);
            name
        };

        if params.config.direct || params.config.sourcing {
            cx.group
                .check_identity(self.api.request.stream_identity.as_deref().unwrap_or_default())?;
            let start = cx.group.adapt_source_consumer(&mut params.config, &name());
            self.sourcing = start.map_or(SourcingKind::Ephemeral, SourcingKind::Durable);
        }
        let is_new = cx.group.consumers().lookup(&requested).is_none();
        if is_new && cx.group.reads_latest_values(&params.config) {
            cx.group.check_subject_list(cx.read_mode())?;
        }
        let limits = self.api.account.consumer_limits(&cx.group, &params.config)?;
        self.check_settings(cx, &mut params.config)?;
        let mut admitted = cx
            .group
            .admit_consumer(params, &limits, name, time::now(), &cx.outbox);
        if admitted.is_ok() {
            log_omitted(cx, &requested, &kept);
        }
        // Only now is a generated name known.
        if let Ok(Admitted::Proposed(Command::ConsumerCreate(created))) = &mut admitted {
            cx.apply_policies(&created.name, &mut created.config);
        }
        let is_clustered = self.api.account.jetstream.cluster_node().is_some();
        match admitted {
            // The stream does not know that it is clustered, and mistakes one replica for a standalone server.
            Err(error)
                if is_clustered && error.err_code == errors::STREAM_REPLICAS_NOT_SUPPORTED.err_code =>
            {
                Err(errors::CONSUMER_REPLICAS_EXCEEDS_STREAM)
            }
            other => other,
        }
    }

    /// Checks the `natterjack.*` settings of `config`, and adds those of the policies.
    fn check_settings(&self, cx: &mut StreamContext, config: &mut ConsumerConfig) -> Result<(), ApiError> {
        config.metadata.retain(|key, _| !key.starts_with(POLICY_PREFIX));

        let name = name_in(config).to_owned();
        let recorded = cx
            .group
            .consumers()
            .lookup(&name)
            .and_then(|id| cx.group.consumers().config(id));
        let before = recorded.and_then(|old| ConsumerSettings::effective(old).dead_letter);
        let stored = recorded.map(|old| old.metadata.clone());
        check_notation(&cx.outbox.host, stored.as_ref(), &config.metadata)
            .map_err(errors::consumer_invalid_policy)?;
        check_requested(
            &self.api.account,
            &self.api.request.rights,
            config,
            before.as_deref(),
        )?;
        if before != ConsumerSettings::effective(config).dead_letter
            && let Some(doubt) = self.target.clone()?
        {
            let (account, stream) = (&cx.stream.account, &cx.stream.name);
            Outbox::warn(&format!(
                "Dead letters of consumer '{account} > {stream} > {name}': {doubt}"
            ));
        }
        cx.apply_policies(&name, config);
        check_complete(stored.as_ref(), config)
    }

    /// Step 5: proposes the validated consumer, unless an identical one exists.
    fn propose(mut self, task: &mut StreamTask, params: CreateRequest, is_reader: bool) {
        let admitted = self.validate(task, params);
        let cx = &mut task.cx;
        match admitted {
            Err(error) => self.api.finish(cx, Err(error)),
            Ok(Admitted::Existing(id)) => {
                // nats-server treats this as an update.
                cx.group
                    .consumers()
                    .advise_paused(id, time::now(), &mut cx.outbox);
                self.reset_for_source(task, id);
            }
            Ok(Admitted::Proposed(command)) => {
                if let Command::ConsumerUpdate { config, .. } = &command {
                    self.api.log_update(&cx.stream.name, name_in(config));
                }
                let create = if is_reader { start_reader } else { propose_consumer };
                create(
                    task,
                    command,
                    move |task: &mut StreamTask, outcome| match outcome {
                        Outcome::Consumer(id) => self.reset_for_source(task, id),
                        Outcome::Failed(why) => {
                            self.api.finish(&mut task.cx, Err(errors::consumer_create(why)))
                        }
                        _ => self.api.finish(&mut task.cx, Err(errors::CONSUMER_NOT_FOUND)),
                    },
                )
            }
        }
    }

    /// Step 6: resets the durable consumer of a mirror or source, and waits until that is durable. Other consumers skip
    /// this step.
    fn reset_for_source(self, task: &mut StreamTask, id: u32) {
        let SourcingKind::Durable(start) = self.sourcing else {
            return self.fetch_info(task, id);
        };
        self.api.confirm_copied(&mut task.cx, id);
        task.cx.group.reset_for_source(id, start, time::now());
        // Build the response before the consumer delivers: a mirror skips all sequences up to `delivered`.
        let result = self.created_response(task, id);
        let ticket = task.proposals.ticket(move |task, outcome| {
            if let Outcome::Failed(why) = outcome {
                self.api.finish(&mut task.cx, Err(errors::consumer_create(why)));
            } else if matches!(task.cx.served_by(id), ServedBy::Remote(_)) {
                self.fetch_info(task, id);
            } else {
                let headers = self.api.identity_headers(&task.cx);
                self.api.finish_with(&mut task.cx, &headers, result);
            }
        });
        task.cx.group.notify_when_durable(ticket);
    }

    /// Step 7: asks the consumer's server for its info, if that is another server.
    fn fetch_info(self, task: &mut StreamTask, id: u32) {
        let Some(forward) = Forward::new(&mut task.cx, &self.api, id) else {
            return self.respond(task, id, None);
        };
        let (stream, creation) = (Arc::clone(&task.cx.stream), Box::new(self));
        tokio::spawn(async move {
            let info = forward.send().await;
            stream.send(ApiEvent::ConsumerCreated { creation, id, info });
        });
    }

    /// Step 8: responds with the `info` of the consumer's server, or else from the local state. In the second case a
    /// mirror or source also gets the stream's identity, so that it notices when the stream is recreated.
    pub(super) fn respond(&self, task: &mut StreamTask, id: u32, info: Option<String>) {
        if let Some(info) = info {
            return self.api.respond(&mut task.cx, &[], info.as_bytes());
        }
        let result = self.created_response(task, id);
        let headers = match self.sourcing {
            SourcingKind::NotSourcing => Vec::new(),
            SourcingKind::Ephemeral | SourcingKind::Durable(_) => self.api.identity_headers(&task.cx),
        };
        self.api.finish_with(&mut task.cx, &headers, result);
    }

    fn created_response(&self, task: &mut StreamTask, id: u32) -> Result<Vec<u8>, ApiError> {
        // The response includes the interest in the deliver subject, so update that first.
        task.sync_consumers();
        let info = task
            .cx
            .group
            .consumer_info(id, time::now())
            .ok_or(errors::CONSUMER_NOT_FOUND)?;
        Ok(self.api.info_response(&mut task.cx, id, info))
    }
}
