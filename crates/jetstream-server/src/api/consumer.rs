//! Consumer requests: info, list, delete, pause, unpin and reset. They run in the stream's task.

use natterjack_grants::Refusal;
use natterjack_jetstream::consumer::check_group_name;
use natterjack_jetstream::{Command, Outcome};
use natterjack_jsapi::consumer::{AckPolicy, ConsumerConfig, ConsumerInfo};
use natterjack_jsapi::extensions::ConsumerStatus;
use natterjack_jsapi::request::{ConsumerList, Pause, Reset, Unpin};
use natterjack_jsapi::subjects::API_PREFIX;
use natterjack_jsapi::{ApiError, GoTime, Nanos, errors, headers, response, versioning};
use natterjack_net::clock;

use super::list::page;
use super::{Request, StreamApiRequest};
use crate::stream::findings;
use crate::stream::task::{Proposals, StreamContext, StreamTask};
use crate::time;

/// Names per page.
const NAMES_MAX: u64 = 1024;
/// Consumers per page.
pub(super) const CONSUMERS_MAX: u64 = 256;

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

impl StreamApiRequest {
    /// The header block that identifies this stream to a mirror or source.
    pub(super) fn identity_headers(&self, cx: &StreamContext) -> Vec<u8> {
        let expected = self.request.stream_identity.as_deref().unwrap_or_default();
        let identity = cx
            .group
            .identity_for(expected.split(' ').next().unwrap_or_default());
        let mut block = format!("NATS/1.0\r\n{}: {identity}\r\n", headers::STREAM_IDENTITY);
        if self.check_mirror(cx).is_some_and(|checked| checked.is_ok()) {
            block.extend([natterjack_jetstream::source::CONTINUES, ": true\r\n"]);
        }
        (block + "\r\n").into_bytes()
    }

    /// Checks that this stream continues the requester, if that is a mirror which has said where it ends.
    fn check_mirror(&self, cx: &StreamContext) -> Option<Result<(), ApiError>> {
        let expected = self.request.stream_identity.as_deref();
        Some(
            cx.group
                .check_identity(expected.filter(|expected| expected.contains(' '))?),
        )
    }

    /// Acknowledges the messages that the requesting mirror or source has stored, provided that the request has this
    /// stream's identity. Returns whether it acknowledged.
    pub(super) fn confirm_copied(&self, cx: &mut StreamContext, id: u32) -> bool {
        let identity = self.request.stream_identity.as_deref().unwrap_or_default();
        let copied = self
            .request
            .copied_seq
            .filter(|_| cx.group.check_identity(identity).is_ok());
        if let Some(seq) = copied {
            cx.group.confirm_copied(id, seq, time::now());
        }
        copied.is_some()
    }

    /// Encodes a consumer info response, with the consumer's raft group in clustered mode.
    pub(super) fn info_response(&self, cx: &mut StreamContext, id: u32, info: ConsumerInfo) -> Vec<u8> {
        let mut out = Vec::new();
        match self.account.jetstream.cluster_node() {
            Some(node) => {
                let served_by = cx.served_by(id);
                response::record(
                    &mut out,
                    self.kind,
                    &node.view().consumer_info(&cx.stream, info, served_by),
                );
            }
            None => response::record(&mut out, self.kind, &info),
        }
        out
    }

    fn lookup(cx: &mut StreamContext, name: &str) -> Result<u32, ApiError> {
        cx.group
            .consumers()
            .lookup(name)
            .ok_or(errors::CONSUMER_NOT_FOUND)
    }

    pub(super) fn consumer_info(&self, cx: &mut StreamContext, name: &str) -> Result<Vec<u8>, ApiError> {
        let id = Self::lookup(cx, name)?;
        // Pull requests of disconnected clients do not count as waiting.
        let now = time::now();
        cx.group
            .consumers()
            .drop_pulls_without_interest(id, now, &cx.outbox);
        let info = cx
            .group
            .consumer_info(id, now)
            .ok_or(errors::CONSUMER_NOT_FOUND)?;
        let mut json = self.info_response(cx, id, info);
        if self.explains {
            let explanation =
                serde_json::to_vec(&findings::explain(&mut cx.group, id, now)).unwrap_or_default();
            // Remove the closing brace to append a field. The info object is never empty.
            json.pop();
            if let Some(status) = cx
                .group
                .consumers()
                .status(id, now)
                .filter(|status| *status != ConsumerStatus::default())
            {
                let fields = natterjack_jsapi::json::to_vec(&status);
                json.push(b',');
                json.extend_from_slice(&fields[1..fields.len() - 1]);
            }
            json.push(b',');
            json.extend(explanation.iter().skip(1));
        }
        Ok(json)
    }

    fn parse_list(&self) -> Result<ConsumerList, ApiError> {
        self.parse("JSApiConsumersRequest")
    }

    /// Checks that the requester may make this call about the consumer `name`, if that exists.
    pub(super) fn check_consumer(&self, cx: &mut StreamContext, name: &str) -> Result<(), Refusal> {
        self.request.rights.check(|caller| {
            let consumers = cx.group.consumers();
            let subject = format!("{API_PREFIX}{}", self.request.suffix);
            let config = consumers.lookup(name).and_then(|id| consumers.config(id));
            config.map_or(Ok(()), |config| caller.check_consumer(subject.as_bytes(), config))
        })
    }

    /// The names and ids of the consumers that a list shows to the requester.
    fn listed<'a>(&'a self, cx: &'a mut StreamContext) -> impl Iterator<Item = (&'a str, u32)> {
        let (stream, consumers) = (&cx.stream.name, &*cx.group.consumers());
        let rights = &self.request.rights;
        consumers.list().filter(move |(name, id)| {
            let is_usable = |config| rights.sees_consumer(stream, name, config);
            !rights.has_grants() || consumers.config(*id).is_some_and(is_usable)
        })
    }

    pub(super) fn consumer_names(&self, cx: &mut StreamContext) -> Result<Vec<u8>, ApiError> {
        let params = self.parse_list()?;
        let all: Vec<String> = self.listed(cx).map(|(name, _)| name.to_owned()).collect();
        let (paging, names) = page(&all, params.offset, NAMES_MAX);
        let mut out = Vec::new();
        response::names(&mut out, self.kind, &paging, "consumers", Some(&names));
        Ok(out)
    }

    /// Lists the consumers that the local replica of a leaderless stream knows.
    pub(super) fn list_from_replica(&self, cx: &mut StreamContext) -> Result<Vec<u8>, ApiError> {
        let mut known = cx.group.consumer_views(time::now());
        let rights = &self.request.rights;
        known.retain(|known| rights.sees_consumer(&cx.stream.name, &known.info.name, &known.info.config));
        let mut all: Vec<String> = known.into_iter().map(|known| known.info.name).collect();
        if let Some(node) = self.account.jetstream.cluster_node()
            && let Some(group) = node.local_replicas.group_of(&cx.stream)
        {
            all.retain(|name| !node.meta.has_tombstone(group, name));
        }
        all.sort_unstable();
        list_without_leader(&self.request, self.kind, &all, self.account.is_strict())
    }

    pub(super) fn consumer_list(self, cx: &mut StreamContext) {
        let params = match self.parse_list() {
            Ok(params) => params,
            Err(error) => return self.finish(cx, Err(error)),
        };
        let all: Vec<u32> = self.listed(cx).map(|(_, id)| id).collect();
        let (paging, ids) = page(&all, params.offset, CONSUMERS_MAX);
        if let Some(node) = self.account.jetstream.cluster_node().cloned() {
            return self.gather_consumer_list(cx, &node, paging, &ids);
        }
        let now = time::now();
        let infos: Vec<ConsumerInfo> = ids
            .iter()
            .filter_map(|id| {
                let mut info = cx.group.consumer_info(*id, now)?;
                // Lists show the stored configuration.
                versioning::remove_server_keys(&mut info.config.metadata);
                Some(info)
            })
            .collect();
        let mut out = Vec::new();
        response::records(&mut out, self.kind, &paging, "consumers", &infos);
        self.finish(cx, Ok(out));
    }

    pub(super) fn consumer_delete(self, task: &mut StreamTask, name: &str) {
        let id = match Self::lookup(&mut task.cx, name) {
            Ok(id) => id,
            Err(error) => return self.finish(&mut task.cx, Err(error)),
        };
        // Clients delete one such consumer for each watcher or listing, and nothing is lost with it.
        let is_disposable =
            |config: &ConsumerConfig| config.durable_name.is_empty() && config.ack_policy == AckPolicy::None;
        if task.cx.group.consumers().config(id).is_some_and(is_disposable) {
            self.request.change.iter().for_each(|change| change.dismiss());
        }
        task.change_consumer(Command::ConsumerDelete { id }, move |task, outcome| {
            let result = match outcome {
                Outcome::Failed(why) => Err(errors::consumer_create(why)),
                _ => Ok(self.success_response()),
            };
            self.finish(&mut task.cx, result);
        });
    }

    pub(super) fn consumer_pause(self, task: &mut StreamTask, name: &str) {
        let parsed = self
            .parse::<Pause>("JSApiConsumerPauseRequest")
            .and_then(|params| Ok((Self::lookup(&mut task.cx, name)?, params.pause_until)));
        let (id, until) = match parsed {
            Ok(parsed) => parsed,
            Err(error) => return self.finish(&mut task.cx, Err(error)),
        };
        let until = until.filter(|t| !t.is_zero());
        task.change_consumer(Command::ConsumerPause { id, until }, move |task, outcome| {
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
            self.finish(&mut task.cx, result);
        });
    }

    pub(super) fn consumer_unpin(&self, cx: &mut StreamContext, name: &str) -> Result<Vec<u8>, ApiError> {
        let params = parse_unpin(&self.request)?;
        let id = Self::lookup(cx, name)?;
        let config = cx.group.consumers().config(id);
        if !config.is_some_and(|c| c.priority_groups.contains(&params.group)) {
            return Err(errors::CONSUMER_INVALID_PRIORITY_GROUP);
        }
        let now = time::now();
        cx.group.consumers().unpin(id, now, &mut cx.outbox);
        let mut out = Vec::new();
        response::bare(&mut out, self.kind);
        Ok(out)
    }

    pub(super) fn consumer_reset(self, task: &mut StreamTask, name: &str) {
        // A reset of a missing consumer gets no response.
        let Ok(id) = Self::lookup(&mut task.cx, name) else {
            return self.request.change.iter().for_each(|change| change.dismiss());
        };
        // A reset may start at the ack floor, so it needs the consumer's exact state.
        if task.cx.group.consumer_group(id).is_some() {
            let reset = move |cx: &mut _, proposals: &mut _| self.confirm_and_reset(cx, proposals, id);
            return task.consumer_groups.planner.park_reset(&mut task.cx, id, reset);
        }
        self.confirm_and_reset(&mut task.cx, &mut task.proposals, id);
    }

    fn confirm_and_reset(self, cx: &mut StreamContext, proposals: &mut Proposals, id: u32) {
        if !self.request.is_level_supported || !self.confirm_copied(cx, id) {
            return self.reset(cx, proposals, id);
        }
        // Wait until the ack is durable. Otherwise the reset would overtake it and make it void.
        let ticket = proposals.ticket(move |task, outcome| match outcome {
            Outcome::Failed(why) => self.finish_reset(&mut task.cx, Err(errors::consumer_invalid_reset(why))),
            _ => self.reset(&mut task.cx, &mut task.proposals, id),
        });
        cx.group.notify_when_durable(ticket);
    }

    fn reset(self, cx: &mut StreamContext, proposals: &mut Proposals, id: u32) {
        match self.reset_sequence(cx, id) {
            Ok(next_seq) => {
                let ticket = proposals.ticket(move |task, outcome| {
                    let result = match outcome {
                        Outcome::Failed(why) => Err(errors::consumer_invalid_reset(why)),
                        _ => self.reset_response(&mut task.cx, id, next_seq),
                    };
                    self.finish_reset(&mut task.cx, result);
                });
                cx.group.propose_reset(id, next_seq, Some(ticket));
            }
            Err(error) => self.finish_reset(cx, Err(error)),
        }
    }

    fn finish_reset(&self, cx: &mut StreamContext, result: Result<Vec<u8>, ApiError>) {
        let out = result.unwrap_or_else(|error| {
            let mut out = Vec::new();
            response::reset_refused(&mut out, &error);
            out
        });
        self.request.change.iter().for_each(|change| change.finish(&out));
        // A client that sent a stream identity gets this stream's, to compare the two.
        let expected = self.request.stream_identity.as_ref();
        let block = expected.map_or_else(Vec::new, |_| self.identity_headers(cx));
        // nats-server sends this response with an empty reply subject.
        let shown = self.request.rights.shown(&out);
        cx.outbox
            .send_response_with(&self.request.reply, Some(b""), &block, &shown);
    }

    /// Validates a reset request, and returns the sequence to deliver next.
    fn reset_sequence(&self, cx: &StreamContext, id: u32) -> Result<u64, ApiError> {
        if !self.request.is_level_supported {
            return Err(errors::REQUIRED_API_LEVEL);
        }
        self.check_mirror(cx).transpose()?;
        let params: Reset = if self.request.body.is_empty() {
            Reset::default()
        } else {
            self.request.parse_lenient("JSApiConsumerResetRequest")?
        };
        cx.group.check_reset(id, params.seq)
    }

    fn reset_response(&self, cx: &mut StreamContext, id: u32, next_seq: u64) -> Result<Vec<u8>, ApiError> {
        let info = cx
            .group
            .consumer_info(id, time::now())
            .ok_or(errors::CONSUMER_NOT_FOUND)?;
        let mut out = Vec::new();
        match self.account.jetstream.cluster_node() {
            Some(node) => {
                let served_by = cx.served_by(id);
                response::reset(
                    &mut out,
                    &node.view().consumer_info(&cx.stream, info, served_by),
                    next_seq,
                );
            }
            None => response::reset(&mut out, &info, next_seq),
        }
        Ok(out)
    }
}
