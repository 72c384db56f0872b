//! Consumer requests: create, info, list, delete, pause, unpin and reset. They run in the stream's task.

use natterjack_jetstream::consumer::{Reason, check_group_name};
use natterjack_jetstream::{Admitted, Command, Outcome, check_form};
use natterjack_jsapi::consumer::{ConsumerInfo, CreateRequest};
use natterjack_jsapi::request::{ConsumerList, Pause, Reset, Unpin};
use natterjack_jsapi::{ApiError, GoTime, Nanos, errors, headers, response, versioning};
use natterjack_net::clock;
use natterjack_subject::names::random_name;

use super::calls::CreateNames;
use super::list::page;
use super::{Request, StreamApiRequest};
use crate::stream::task::{ServedBy, StreamTask};
use crate::time;

/// Names per page.
const NAMES_MAX: u64 = 1024;
/// Consumers per page.
pub(super) const CONSUMERS_MAX: u64 = 256;
/// Length of generated names.
const NAME_CHARS: usize = 8;

/// Returns the error for a create request whose stream does not exist. Errors in the request itself take precedence.
pub(super) fn error_without_stream(
    request: &Request,
    stream: &str,
    names: &CreateNames,
    strict: bool,
) -> ApiError {
    let checked = request
        .parse::<CreateRequest>("CreateConsumerRequest", strict)
        .and_then(|mut params| check_form(stream, names.form(), &mut params));
    checked.err().unwrap_or(errors::STREAM_NOT_FOUND)
}

/// Builds the CONSUMER.NAMES or CONSUMER.LIST response for `all` consumers of a leaderless stream. A list reports them
/// as missing, since no server serves them.
pub(super) fn list_without_leader(
    request: &Request,
    kind: &str,
    all: &[String],
    strict: bool,
) -> Result<Vec<u8>, ApiError> {
    let params: ConsumerList = request.parse("JSApiConsumersRequest", strict)?;
    let mut out = Vec::new();
    if kind == "consumer_list_response" {
        let (paging, names) = page(all, params.offset, CONSUMERS_MAX);
        response::gathered(&mut out, kind, &paging, "consumers", &[], &names);
    } else {
        let (paging, names) = page(all, params.offset, NAMES_MAX);
        response::names(&mut out, kind, &paging, "consumers", Some(&names));
    }
    Ok(out)
}

/// Parses and validates an unpin request.
pub(super) fn parse_unpin(request: &Request) -> Result<Unpin, ApiError> {
    let params: Unpin = request.parse_lenient("JSApiConsumerUnpinRequest")?;
    if params.group.is_empty() {
        return Err(errors::invalid_json("consumer group not specified"));
    }
    check_group_name(&params.group)?;
    Ok(params)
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

impl StreamApiRequest {
    /// The header block that identifies this stream to a mirror or source.
    fn identity_headers(&self, task: &StreamTask) -> Vec<u8> {
        let expected = self.request.stream_identity.as_deref().unwrap_or_default();
        let identity = task.group.identity_for(expected);
        format!("NATS/1.0\r\n{}: {identity}\r\n\r\n", headers::STREAM_IDENTITY).into_bytes()
    }

    /// Acknowledges the messages that the requesting mirror or source has stored, provided that the request has this
    /// stream's identity. Returns whether it acknowledged.
    fn confirm_copied(&self, task: &mut StreamTask, id: u32) -> bool {
        let identity = self.request.stream_identity.as_deref().unwrap_or_default();
        let copied = self
            .request
            .copied_seq
            .filter(|_| task.group.check_identity(identity).is_ok());
        if let Some(seq) = copied {
            task.group.confirm_copied(id, seq, time::now());
        }
        copied.is_some()
    }

    pub(super) fn consumer_create(self, task: &mut StreamTask, names: &CreateNames) {
        let (admitted, sourcing) = match self.admit(task, names) {
            Ok(admitted) => admitted,
            Err(error) => return self.finish(task, Err(error)),
        };
        match admitted {
            Admitted::Existing(id) => {
                // nats-server treats this as an update.
                task.group
                    .consumers()
                    .advise_paused(id, time::now(), &mut task.outbox);
                self.finish_create(task, id, sourcing);
            }
            Admitted::Proposed(command) => {
                task.propose_consumer(command, move |task, outcome| match outcome {
                    Outcome::Consumer(id) => self.finish_create(task, id, sourcing),
                    Outcome::Failed(why) => self.finish(task, Err(errors::consumer_create(why))),
                    _ => self.finish(task, Err(errors::CONSUMER_NOT_FOUND)),
                })
            }
        }
    }

    /// Responds to a create request. A mirror or source also gets the stream's identity, so that it notices when the
    /// stream is recreated.
    fn finish_create(self, task: &mut StreamTask, id: u32, sourcing: SourcingKind) {
        if let SourcingKind::Durable(start) = sourcing {
            self.confirm_copied(task, id);
            task.group.reset_for_source(id, start, time::now());
            // Build the response before the consumer delivers: a mirror skips all sequences up to `delivered`.
            let result = self.created_response(task, id);
            let ticket = task.ticket(move |task, outcome| {
                if let Outcome::Failed(why) = outcome {
                    self.finish(task, Err(errors::consumer_create(why)));
                } else if matches!(task.served_by(id), ServedBy::Remote(_)) {
                    self.forward_or_respond_created(task, id, sourcing);
                } else {
                    let headers = self.identity_headers(task);
                    self.finish_with(task, &headers, result);
                }
            });
            task.group.notify_when_durable(ticket);
            return;
        }
        self.forward_or_respond_created(task, id, sourcing);
    }

    fn forward_or_respond_created(self, task: &mut StreamTask, id: u32, sourcing: SourcingKind) {
        let fallback =
            move |request: Self, task: &mut StreamTask| request.respond_created(task, id, sourcing);
        if let Some(request) = self.forward(task, id, fallback) {
            request.respond_created(task, id, sourcing);
        }
    }

    fn respond_created(&self, task: &mut StreamTask, id: u32, sourcing: SourcingKind) {
        let result = self.created_response(task, id);
        let headers = match sourcing {
            SourcingKind::NotSourcing => Vec::new(),
            SourcingKind::Ephemeral | SourcingKind::Durable(_) => self.identity_headers(task),
        };
        self.finish_with(task, &headers, result);
    }

    fn admit(
        &self,
        task: &mut StreamTask,
        names: &CreateNames,
    ) -> Result<(Admitted, SourcingKind), ApiError> {
        let mut params: CreateRequest = self.parse("CreateConsumerRequest")?;
        check_form(&task.stream.name, names.form(), &mut params)?;
        let name = || {
            let mut name = String::new();
            random_name(NAME_CHARS, &mut rand::random, &mut name);
            name
        };
        let mut sourcing = SourcingKind::NotSourcing;
        if params.config.direct || params.config.sourcing {
            task.group
                .check_identity(self.request.stream_identity.as_deref().unwrap_or_default())?;
            let start = task.group.adapt_source_consumer(&mut params.config, &name());
            sourcing = start.map_or(SourcingKind::Ephemeral, SourcingKind::Durable);
        }
        let limits = self.account.consumer_limits(&mut task.group, &params.config)?;
        let admitted = task
            .group
            .admit_consumer(params, &limits, name, time::now(), &task.outbox);
        let is_clustered = self.account.jetstream.cluster_node().is_some();
        match admitted {
            // The stream does not know that it is clustered, and mistakes one replica for a standalone server.
            Err(error)
                if is_clustered && error.err_code == errors::STREAM_REPLICAS_NOT_SUPPORTED.err_code =>
            {
                Err(errors::CONSUMER_REPLICAS_EXCEEDS_STREAM)
            }
            other => Ok((other?, sourcing)),
        }
    }

    fn created_response(&self, task: &mut StreamTask, id: u32) -> Result<Vec<u8>, ApiError> {
        // The response includes the interest in the deliver subject, so update that first.
        task.sync_consumers();
        let info = task
            .group
            .consumer_info(id, time::now())
            .ok_or(errors::CONSUMER_NOT_FOUND)?;
        Ok(self.info_response(task, id, info))
    }

    /// Encodes a consumer info response, with the consumer's raft group in clustered mode.
    fn info_response(&self, task: &mut StreamTask, id: u32, info: ConsumerInfo) -> Vec<u8> {
        let mut out = Vec::new();
        match self.account.jetstream.cluster_node() {
            Some(node) => {
                let served_by = task.served_by(id);
                response::record(
                    &mut out,
                    self.kind,
                    &node.view().consumer_info(&task.stream, info, served_by),
                );
            }
            None => response::record(&mut out, self.kind, &info),
        }
        out
    }

    fn lookup(task: &mut StreamTask, name: &str) -> Result<u32, ApiError> {
        task.group
            .consumers()
            .lookup(name)
            .ok_or(errors::CONSUMER_NOT_FOUND)
    }

    pub(super) fn consumer_info(&self, task: &mut StreamTask, name: &str) -> Result<Vec<u8>, ApiError> {
        let id = Self::lookup(task, name)?;
        // Pull requests of disconnected clients do not count as waiting.
        let now = time::now();
        task.group
            .consumers()
            .drop_pulls_without_interest(id, now, &task.outbox);
        let info = task
            .group
            .consumer_info(id, now)
            .ok_or(errors::CONSUMER_NOT_FOUND)?;
        let mut json = self.info_response(task, id, info);
        if self.request.suffix.starts_with("CONSUMER.EXPLAIN.") {
            let reasons = task.group.consumers().explain(id, now);
            let reason =
                |r: &Reason| serde_json::json!({"reason": r.name, "text": r.text, "advice": r.advice});
            let reasons: serde_json::Value = reasons.iter().map(reason).collect();
            // Remove the closing brace to append a field. The info object is never empty.
            json.pop();
            json.extend_from_slice(format!(",\"reasons\":{reasons}}}").as_bytes());
        }
        Ok(json)
    }

    fn parse_list(&self) -> Result<ConsumerList, ApiError> {
        self.parse("JSApiConsumersRequest")
    }

    pub(super) fn consumer_names(&self, task: &mut StreamTask) -> Result<Vec<u8>, ApiError> {
        let params = self.parse_list()?;
        let all: Vec<String> = task
            .group
            .consumers()
            .list()
            .map(|(name, _)| name.to_owned())
            .collect();
        let (paging, names) = page(&all, params.offset, NAMES_MAX);
        let mut out = Vec::new();
        response::names(&mut out, self.kind, &paging, "consumers", Some(&names));
        Ok(out)
    }

    /// Lists the consumers that the local replica of a leaderless stream knows.
    pub(super) fn list_from_replica(&self, task: &mut StreamTask) -> Result<Vec<u8>, ApiError> {
        let known = task.group.consumer_views(time::now());
        let mut all: Vec<String> = known.into_iter().map(|known| known.info.name).collect();
        if let (Some(node), Some(group)) = (self.account.jetstream.cluster_node(), task.group_id()) {
            all.retain(|name| !node.meta.has_tombstone(group, name));
        }
        all.sort_unstable();
        list_without_leader(&self.request, self.kind, &all, self.account.is_strict())
    }

    pub(super) fn consumer_list(self, task: &mut StreamTask) {
        let params = match self.parse_list() {
            Ok(params) => params,
            Err(error) => return self.finish(task, Err(error)),
        };
        let all: Vec<u32> = task.group.consumers().list().map(|(_, id)| id).collect();
        let (paging, ids) = page(&all, params.offset, CONSUMERS_MAX);
        if let Some(node) = self.account.jetstream.cluster_node().cloned() {
            return self.gather_consumer_list(task, &node, paging, &ids);
        }
        let now = time::now();
        let infos: Vec<ConsumerInfo> = ids
            .iter()
            .filter_map(|id| {
                let mut info = task.group.consumer_info(*id, now)?;
                // Lists show the stored configuration.
                versioning::remove_server_keys(&mut info.config.metadata);
                Some(info)
            })
            .collect();
        let mut out = Vec::new();
        response::records(&mut out, self.kind, &paging, "consumers", &infos);
        self.finish(task, Ok(out));
    }

    pub(super) fn consumer_delete(self, task: &mut StreamTask, name: &str) {
        let id = match Self::lookup(task, name) {
            Ok(id) => id,
            Err(error) => return self.finish(task, Err(error)),
        };
        task.propose(Command::ConsumerDelete { id }, move |task, outcome| {
            let result = match outcome {
                Outcome::Failed(why) => Err(errors::consumer_create(why)),
                _ => Ok(self.success_response()),
            };
            self.finish(task, result);
        });
    }

    pub(super) fn consumer_pause(self, task: &mut StreamTask, name: &str) {
        let parsed = self
            .parse::<Pause>("JSApiConsumerPauseRequest")
            .and_then(|params| Ok((Self::lookup(task, name)?, params.pause_until)));
        let (id, until) = match parsed {
            Ok(parsed) => parsed,
            Err(error) => return self.finish(task, Err(error)),
        };
        let until = until.filter(|t| !t.is_zero());
        task.propose(Command::ConsumerPause { id, until }, move |task, outcome| {
            let result = match outcome {
                Outcome::Failed(why) => Err(errors::consumer_create(why)),
                _ => {
                    let remaining = until.map_or(0, |t| t.0.saturating_sub(clock::wall().0));
                    let mut out = Vec::new();
                    let pause_until = until.unwrap_or(GoTime::ZERO);
                    response::paused(&mut out, remaining > 0, pause_until, Nanos(remaining.max(0)));
                    Ok(out)
                }
            };
            self.finish(task, result);
        });
    }

    pub(super) fn consumer_unpin(&self, task: &mut StreamTask, name: &str) -> Result<Vec<u8>, ApiError> {
        let params = parse_unpin(&self.request)?;
        let id = Self::lookup(task, name)?;
        let config = task.group.consumers().config(id);
        if !config.is_some_and(|c| c.priority_groups.contains(&params.group)) {
            return Err(errors::CONSUMER_INVALID_PRIORITY_GROUP);
        }
        let now = time::now();
        task.group.consumers().unpin(id, now, &mut task.outbox);
        let mut out = Vec::new();
        response::bare(&mut out, self.kind);
        Ok(out)
    }

    pub(super) fn consumer_reset(self, task: &mut StreamTask, name: &str) {
        // A reset of a missing consumer gets no response.
        let Ok(id) = Self::lookup(task, name) else { return };
        // A reset may start at the ack floor, so it needs the consumer's exact state.
        task.run_without_group(id, move |task| self.confirm_and_reset(task, id));
    }

    fn confirm_and_reset(self, task: &mut StreamTask, id: u32) {
        if !self.request.is_level_supported || !self.confirm_copied(task, id) {
            return self.reset(task, id);
        }
        // Wait until the ack is durable. Otherwise the reset would overtake it and make it void.
        let ticket = task.ticket(move |task, outcome| match outcome {
            Outcome::Failed(why) => self.finish_reset(task, Err(errors::consumer_invalid_reset(why))),
            _ => self.reset(task, id),
        });
        task.group.notify_when_durable(ticket);
    }

    fn reset(self, task: &mut StreamTask, id: u32) {
        match self.reset_sequence(task, id) {
            Ok(next_seq) => {
                let ticket = task.ticket(move |task, outcome| {
                    let result = match outcome {
                        Outcome::Failed(why) => Err(errors::consumer_invalid_reset(why)),
                        _ => self.reset_response(task, id, next_seq),
                    };
                    self.finish_reset(task, result);
                });
                task.group.propose_reset(id, next_seq, Some(ticket));
            }
            Err(error) => self.finish_reset(task, Err(error)),
        }
    }

    fn finish_reset(&self, task: &mut StreamTask, result: Result<Vec<u8>, ApiError>) {
        let out = result.unwrap_or_else(|error| {
            let mut out = Vec::new();
            response::reset_refused(&mut out, &error);
            out
        });
        // A client that sent a stream identity gets this stream's, to compare the two.
        let expected = self.request.stream_identity.as_ref();
        let block = expected.map_or_else(Vec::new, |_| self.identity_headers(task));
        // nats-server sends this response with an empty reply subject.
        task.outbox
            .send_response_with(&self.request.reply, Some(b""), &block, &out);
    }

    /// Validates a reset request, and returns the sequence to deliver next.
    fn reset_sequence(&self, task: &StreamTask, id: u32) -> Result<u64, ApiError> {
        if !self.request.is_level_supported {
            return Err(errors::REQUIRED_API_LEVEL);
        }
        let params: Reset = if self.request.body.is_empty() {
            Reset::default()
        } else {
            self.request.parse_lenient("JSApiConsumerResetRequest")?
        };
        task.group.check_reset(id, params.seq)
    }

    fn reset_response(&self, task: &mut StreamTask, id: u32, next_seq: u64) -> Result<Vec<u8>, ApiError> {
        let info = task
            .group
            .consumer_info(id, time::now())
            .ok_or(errors::CONSUMER_NOT_FOUND)?;
        let mut out = Vec::new();
        match self.account.jetstream.cluster_node() {
            Some(node) => {
                let served_by = task.served_by(id);
                response::reset(
                    &mut out,
                    &node.view().consumer_info(&task.stream, info, served_by),
                    next_seq,
                );
            }
            None => response::reset(&mut out, &info, next_seq),
        }
        Ok(out)
    }
}
