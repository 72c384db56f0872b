//! Consumer requests: create, info, list, delete, pause, unpin and reset. They run in the stream's task.

use natterjack_jetstream::consumer::{Reason, check_group_name};
use natterjack_jetstream::{Admitted, Command, Outcome, check_form};
use natterjack_jsapi::consumer::{ConsumerInfo, CreateRequest};
use natterjack_jsapi::request::{ConsumerList, Pause, Reset, Unpin};
use natterjack_jsapi::response;
use natterjack_jsapi::{ApiError, GoTime, Nanos, errors, headers, versioning};
use natterjack_subject::names::random_name;

use super::calls::CreateNames;
use super::list::page;
use super::{Asked, Request};
use crate::clock;
use crate::jetstream::stream_task::{ServedBy, StreamTask};

/// Names per page.
const NAMES_MAX: u64 = 1024;
/// Consumers per page.
pub(super) const CONSUMERS_MAX: u64 = 256;
/// Length of generated names.
const NAME_CHARS: usize = 8;

/// Returns the error for a create request whose stream does not exist. Errors in the request itself take precedence.
pub(super) fn check_without_stream(
    request: &Request,
    stream: &str,
    names: &CreateNames,
    strict: bool,
) -> ApiError {
    let checked = request
        .parse::<CreateRequest>("CreateConsumerRequest", strict)
        .and_then(|mut wanted| check_form(stream, names.form(), &mut wanted));
    checked.err().unwrap_or(errors::STREAM_NOT_FOUND)
}

/// Builds the CONSUMER.NAMES or CONSUMER.LIST response for `all` consumers of a leaderless stream. A list reports them
/// as missing, since no server serves them.
pub(super) fn unserved(
    request: &Request,
    kind: &str,
    all: &[String],
    strict: bool,
) -> Result<Vec<u8>, ApiError> {
    let wanted: ConsumerList = request.parse("JSApiConsumersRequest", strict)?;
    let mut out = Vec::new();
    if kind == "consumer_list_response" {
        let (at, names) = page(all, wanted.offset, CONSUMERS_MAX);
        response::gathered(&mut out, kind, &at, "consumers", &[], &names);
    } else {
        let (at, names) = page(all, wanted.offset, NAMES_MAX);
        response::names(&mut out, kind, &at, "consumers", Some(&names));
    }
    Ok(out)
}

/// Parses and validates an unpin request.
pub(super) fn wanted_unpin(request: &Request) -> Result<Unpin, ApiError> {
    let wanted: Unpin = request.whole("JSApiConsumerUnpinRequest")?;
    if wanted.group.is_empty() {
        return Err(errors::invalid_json("consumer group not specified"));
    }
    check_group_name(&wanted.group)?;
    Ok(wanted)
}

/// Whether and how a mirror or source uses a consumer.
#[derive(Debug, Clone, Copy)]
enum Copies {
    /// An ordinary consumer.
    No,
    /// An ephemeral consumer created for the mirror or source.
    ByOwn,
    /// A durable consumer, which is reset to this sequence, or continues if the sequence is 0.
    ByDurable(u64),
}

impl Asked {
    /// The header block that identifies this stream to a mirror or source.
    fn identity_block(&self, task: &StreamTask) -> Vec<u8> {
        let known = self.request.identity.as_deref().unwrap_or_default();
        let identity = task.group.identity_for(known);
        format!("NATS/1.0\r\n{}: {identity}\r\n\r\n", headers::STREAM_IDENTITY).into_bytes()
    }

    /// Acknowledges the messages that the requesting mirror or source has stored, provided that the request has this
    /// stream's identity. Returns whether it acknowledged.
    fn confirm_copied(&self, task: &mut StreamTask, id: u32) -> bool {
        let identity = self.request.identity.as_deref().unwrap_or_default();
        let copied = self
            .request
            .copied
            .filter(|_| task.group.check_identity(identity).is_ok());
        if let Some(seq) = copied {
            task.group.confirm_copied(id, seq, clock::now());
        }
        copied.is_some()
    }

    pub(super) fn consumer_create(self, task: &mut StreamTask, names: &CreateNames) {
        let (admitted, copies) = match self.admit(task, names) {
            Ok(admitted) => admitted,
            Err(error) => return self.finish(task, Err(error)),
        };
        match admitted {
            Admitted::Existing(id) => {
                // nats-server treats this as an update.
                task.group
                    .consumers()
                    .advise_paused(id, clock::now(), &mut task.wire);
                self.finish_create(task, id, copies);
            }
            Admitted::Proposed(command) => {
                task.propose_consumer(command, move |task, outcome| match outcome {
                    Outcome::Consumer(id) => self.finish_create(task, id, copies),
                    Outcome::Failed(why) => self.finish(task, Err(errors::consumer_create(why))),
                    _ => self.finish(task, Err(errors::CONSUMER_NOT_FOUND)),
                })
            }
        }
    }

    /// Responds to a create request. A mirror or source also gets the stream's identity, so that it notices when the
    /// stream is recreated.
    fn finish_create(self, task: &mut StreamTask, id: u32, copies: Copies) {
        if let Copies::ByDurable(start) = copies {
            self.confirm_copied(task, id);
            task.group.lend(id, start, clock::now());
            // Build the response before the consumer delivers: a mirror skips all sequences up to `delivered`.
            let done = self.created(task, id);
            let ticket = task.ticket(move |task, outcome| {
                if let Outcome::Failed(why) = outcome {
                    self.finish(task, Err(errors::consumer_create(why)));
                } else if matches!(task.served_by(id), ServedBy::Server(_)) {
                    self.finish_copier(task, id, copies);
                } else {
                    let headers = self.identity_block(task);
                    self.finish_with(task, &headers, done);
                }
            });
            task.group.tell_when_written(ticket);
            return;
        }
        self.finish_copier(task, id, copies);
    }

    fn finish_copier(self, task: &mut StreamTask, id: u32, copies: Copies) {
        let alone = move |asked: Self, task: &mut StreamTask| asked.finish_created(task, id, copies);
        if let Some(asked) = self.pass_on(task, id, alone) {
            asked.finish_created(task, id, copies);
        }
    }

    fn finish_created(&self, task: &mut StreamTask, id: u32, copies: Copies) {
        let done = self.created(task, id);
        let headers = match copies {
            Copies::No => Vec::new(),
            Copies::ByOwn | Copies::ByDurable(_) => self.identity_block(task),
        };
        self.finish_with(task, &headers, done);
    }

    fn admit(&self, task: &mut StreamTask, names: &CreateNames) -> Result<(Admitted, Copies), ApiError> {
        let mut wanted: CreateRequest = self.parse("CreateConsumerRequest")?;
        check_form(&task.stream.name, names.form(), &mut wanted)?;
        let name = || {
            let mut name = String::new();
            random_name(NAME_CHARS, &mut rand::random, &mut name);
            name
        };
        let mut copies = Copies::No;
        if wanted.config.direct || wanted.config.sourcing {
            task.group
                .check_identity(self.request.identity.as_deref().unwrap_or_default())?;
            let start = task.group.fit_copier(&mut wanted.config, &name());
            copies = start.map_or(Copies::ByOwn, Copies::ByDurable);
        }
        let limits = self.account.consumer_limits(&mut task.group, &wanted.config)?;
        let admitted = task
            .group
            .admit_consumer(wanted, &limits, name, clock::now(), &task.wire);
        let is_clustered = self.account.jetstream.group().is_some();
        match admitted {
            // The stream does not know that it is clustered, and mistakes one replica for a standalone server.
            Err(error)
                if is_clustered && error.err_code == errors::STREAM_REPLICAS_NOT_SUPPORTED.err_code =>
            {
                Err(errors::CONSUMER_REPLICAS_EXCEEDS_STREAM)
            }
            other => Ok((other?, copies)),
        }
    }

    fn created(&self, task: &mut StreamTask, id: u32) -> Result<Vec<u8>, ApiError> {
        // The response includes the interest in the deliver subject, so update that first.
        task.settle_consumers();
        let info = task
            .group
            .consumer_info(id, clock::now())
            .ok_or(errors::CONSUMER_NOT_FOUND)?;
        Ok(self.shown(task, id, info))
    }

    /// Encodes a consumer info response, with the consumer's raft group in clustered mode.
    fn shown(&self, task: &mut StreamTask, id: u32, info: ConsumerInfo) -> Vec<u8> {
        let mut out = Vec::new();
        match self.account.jetstream.group() {
            Some(group) => {
                let served_by = task.served_by(id);
                response::record(
                    &mut out,
                    self.kind,
                    &group.consumer(&task.stream, info, served_by),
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
        let now = clock::now();
        task.group.consumers().drop_deaf(id, now, &task.wire);
        let info = task
            .group
            .consumer_info(id, now)
            .ok_or(errors::CONSUMER_NOT_FOUND)?;
        let mut json = self.shown(task, id, info);
        if self.request.rest.starts_with("CONSUMER.EXPLAIN.") {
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

    fn list_request(&self) -> Result<ConsumerList, ApiError> {
        self.parse("JSApiConsumersRequest")
    }

    pub(super) fn consumer_names(&self, task: &mut StreamTask) -> Result<Vec<u8>, ApiError> {
        let wanted = self.list_request()?;
        let all: Vec<String> = task
            .group
            .consumers()
            .list()
            .map(|(name, _)| name.to_owned())
            .collect();
        let (at, names) = page(&all, wanted.offset, NAMES_MAX);
        let mut out = Vec::new();
        response::names(&mut out, self.kind, &at, "consumers", Some(&names));
        Ok(out)
    }

    /// Lists the consumers that the local replica of a leaderless stream knows.
    pub(super) fn consumers_of_replica(&self, task: &mut StreamTask) -> Result<Vec<u8>, ApiError> {
        let seen = task.group.seen_consumers(clock::now());
        let mut all: Vec<String> = seen.into_iter().map(|seen| seen.info.name).collect();
        if let (Some(meta), Some(group)) = (self.account.jetstream.group(), task.group_number()) {
            all.retain(|name| !meta.is_doomed(group, name));
        }
        all.sort_unstable();
        unserved(&self.request, self.kind, &all, self.account.strict())
    }

    pub(super) fn consumer_list(self, task: &mut StreamTask) {
        let wanted = match self.list_request() {
            Ok(wanted) => wanted,
            Err(error) => return self.finish(task, Err(error)),
        };
        let all: Vec<u32> = task.group.consumers().list().map(|(_, id)| id).collect();
        let (at, ids) = page(&all, wanted.offset, CONSUMERS_MAX);
        if let Some(group) = self.account.jetstream.group().cloned() {
            return self.list_with_others(task, &group, at, &ids);
        }
        let now = clock::now();
        let infos: Vec<ConsumerInfo> = ids
            .iter()
            .filter_map(|id| {
                let mut info = task.group.consumer_info(*id, now)?;
                // Lists show the stored configuration.
                versioning::clear_shown(&mut info.config.metadata);
                Some(info)
            })
            .collect();
        let mut out = Vec::new();
        response::records(&mut out, self.kind, &at, "consumers", &infos);
        self.finish(task, Ok(out));
    }

    pub(super) fn consumer_delete(self, task: &mut StreamTask, name: &str) {
        let id = match Self::lookup(task, name) {
            Ok(id) => id,
            Err(error) => return self.finish(task, Err(error)),
        };
        task.propose(Command::ConsumerDelete { id }, move |task, outcome| {
            let done = match outcome {
                Outcome::Failed(why) => Err(errors::consumer_create(why)),
                _ => Ok(self.success()),
            };
            self.finish(task, done);
        });
    }

    pub(super) fn consumer_pause(self, task: &mut StreamTask, name: &str) {
        let read = self
            .parse::<Pause>("JSApiConsumerPauseRequest")
            .and_then(|wanted| Ok((Self::lookup(task, name)?, wanted.pause_until)));
        let (id, until) = match read {
            Ok(read) => read,
            Err(error) => return self.finish(task, Err(error)),
        };
        let until = until.filter(|t| !t.is_zero());
        task.propose(Command::ConsumerPause { id, until }, move |task, outcome| {
            let done = match outcome {
                Outcome::Failed(why) => Err(errors::consumer_create(why)),
                _ => {
                    let left = until.map_or(0, |t| t.0.saturating_sub(clock::wall().0));
                    let mut out = Vec::new();
                    let shown = until.unwrap_or(GoTime::ZERO);
                    response::paused(&mut out, left > 0, shown, Nanos(left.max(0)));
                    Ok(out)
                }
            };
            self.finish(task, done);
        });
    }

    pub(super) fn consumer_unpin(&self, task: &mut StreamTask, name: &str) -> Result<Vec<u8>, ApiError> {
        let wanted = wanted_unpin(&self.request)?;
        let id = Self::lookup(task, name)?;
        let config = task.group.consumers().config(id);
        if !config.is_some_and(|c| c.priority_groups.contains(&wanted.group)) {
            return Err(errors::CONSUMER_INVALID_PRIORITY_GROUP);
        }
        let now = clock::now();
        task.group.consumers().unpin(id, now, &mut task.wire);
        let mut out = Vec::new();
        response::bare(&mut out, self.kind);
        Ok(out)
    }

    pub(super) fn consumer_reset(self, task: &mut StreamTask, name: &str) {
        // A reset of a missing consumer gets no response.
        let Ok(id) = Self::lookup(task, name) else { return };
        // A reset may start at the ack floor, so it needs the consumer's exact state.
        task.without_group(id, move |task| self.confirm_and_reset(task, id));
    }

    fn confirm_and_reset(self, task: &mut StreamTask, id: u32) {
        if !self.request.has_level || !self.confirm_copied(task, id) {
            return self.reset(task, id);
        }
        // Wait until the ack is durable. Otherwise the reset would overtake it and make it void.
        let ticket = task.ticket(move |task, outcome| match outcome {
            Outcome::Failed(why) => self.finish_reset(task, Err(errors::consumer_invalid_reset(why))),
            _ => self.reset(task, id),
        });
        task.group.tell_when_written(ticket);
    }

    fn reset(self, task: &mut StreamTask, id: u32) {
        match self.wanted_reset(task, id) {
            Ok(next) => {
                let ticket = task.ticket(move |task, outcome| {
                    let done = match outcome {
                        Outcome::Failed(why) => Err(errors::consumer_invalid_reset(why)),
                        _ => self.started_over(task, id, next),
                    };
                    self.finish_reset(task, done);
                });
                task.group.propose_reset(id, next, Some(ticket));
            }
            Err(error) => self.finish_reset(task, Err(error)),
        }
    }

    fn finish_reset(&self, task: &mut StreamTask, done: Result<Vec<u8>, ApiError>) {
        let out = done.unwrap_or_else(|error| {
            let mut out = Vec::new();
            response::reset_refused(&mut out, &error);
            out
        });
        // A client that sent a stream identity gets this stream's, to compare the two.
        let known = self.request.identity.as_ref();
        let block = known.map_or_else(Vec::new, |_| self.identity_block(task));
        // nats-server sends this response with an empty reply subject.
        task.wire.respond(&self.request.reply, Some(b""), &block, &out);
    }

    /// Validates a reset request, and returns the sequence to deliver next.
    fn wanted_reset(&self, task: &StreamTask, id: u32) -> Result<u64, ApiError> {
        if !self.request.has_level {
            return Err(errors::REQUIRED_API_LEVEL);
        }
        let wanted: Reset = if self.request.body.is_empty() {
            Reset::default()
        } else {
            self.request.whole("JSApiConsumerResetRequest")?
        };
        task.group.check_reset(id, wanted.seq)
    }

    fn started_over(&self, task: &mut StreamTask, id: u32, next: u64) -> Result<Vec<u8>, ApiError> {
        let info = task
            .group
            .consumer_info(id, clock::now())
            .ok_or(errors::CONSUMER_NOT_FOUND)?;
        let mut out = Vec::new();
        match self.account.jetstream.group() {
            Some(group) => {
                let served_by = task.served_by(id);
                response::reset(&mut out, &group.consumer(&task.stream, info, served_by), next);
            }
            None => response::reset(&mut out, &info, next),
        }
        Ok(out)
    }
}
