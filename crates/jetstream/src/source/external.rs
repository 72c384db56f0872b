//! Sourcing through a consumer at the origin, in any account or domain: builds the API requests, and parses responses
//! and deliveries. Does no I/O.

use bytes::Bytes;
use natterjack_jsapi::ack::{ACK_PREFIX, AckSubject, FLOW_PREFIX};
use natterjack_jsapi::consumer::{AckPolicy, ConsumerConfig, ConsumerInfo, CreateRequest};
use natterjack_jsapi::request::Reset;
use natterjack_jsapi::stream::{External, Refusal, StreamSource};
use natterjack_jsapi::{ApiError, Nanos, errors, headers, json};
use natterjack_store::record::encode;
use natterjack_store::{Message, NewRecord, Seq};
use natterjack_subject::names::random_name;
use natterjack_subject::routable::Routable;

use super::durable::HEARTBEAT_NS;
use super::{Mirrored, PageRequest, SourcingStream, Start};
use crate::stream::config::texts::check_origin;
use crate::stream::{open_headers, push_header, value};

/// Time after which the origin deletes a consumer without subscriber, nanoseconds.
const INACTIVE_THRESHOLD_NS: i64 = 10_000_000_000;
/// Ack wait longer than any copy takes, nanoseconds, since messages without acks must not be redelivered.
const ACK_WAIT_NS: i64 = 22 * 3600 * 1_000_000_000;
/// API prefix of an origin in the same account.
const DEFAULT_API_PREFIX: &str = "$JS.API";
/// Error text for an answer that has neither an error nor a consumer.
const NO_CONSUMER: &str = "invalid consumer create response";
/// Header with the last origin sequence whose copy is durable. nats-server ignores it.
pub const COPIED: &str = "Natterjack-Copied";
/// Header with the [end of a mirror](super::Mirrored): its sequence, a space, and its time stamp. nats-server ignores it.
pub const MIRRORED: &str = "Natterjack-Mirrored";
/// Header of the response to such a request, if the origin continues the mirror.
pub const CONTINUES: &str = "Natterjack-Continues";

/// The API level that a request requires of the origin's server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ApiLevel {
    /// None: the consumer is ephemeral, and has no acks.
    Any,
    /// API level 4, nats-server 2.14: the origin adapts the consumer to its retention.
    Sourcing,
    /// API level 5, nats-server 2.15: the origin also checks the stream's identity.
    Identity,
}

/// An API request for the driver to send.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// Subject.
    pub subject: String,
    /// Header block, may be empty.
    pub headers: Vec<u8>,
    /// Body, may be empty.
    pub body: Vec<u8>,
}

impl Request {
    fn add_header(&mut self, name: &str, value: &str) {
        let mut block = Vec::new();
        open_headers(&mut block, &self.headers);
        push_header(&mut block, name, value.as_bytes());
        block.extend_from_slice(b"\r\n");
        self.headers = block;
    }
}

/// Kind of a message on the deliver subject.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SourceEvent {
    /// A message of the origin.
    Message {
        /// The message as the origin stores it.
        message: Message,
        /// Consumer sequence.
        consumer_seq: u64,
        /// Number of pending messages.
        pending: u64,
    },
    /// A flow control request, to be answered on this subject.
    Flow(Vec<u8>),
    /// A heartbeat.
    Beat,
    /// A delivery was lost: a new consumer is needed.
    Lost,
}

/// The client state of one consumer at an origin.
#[derive(Debug, Clone)]
pub struct RemoteSource {
    request: Request,
    level: ApiLevel,
    /// The requested consumer; `None` if it is preconfigured.
    config: Option<Box<ConsumerConfig>>,
    deliver_subject: String,
    source: StreamSource,
    is_mirror: bool,
    /// Name of the consumer; `None` if it is preconfigured.
    name: Option<String>,
    /// Identity of the origin.
    identity: String,
    /// Whether the origin continues the mirror, if it has said so.
    continues: Option<bool>,
    /// Whether the origin waits for acks.
    acks: bool,
    /// The sequence before the consumer's start, until `take_behind` returns it.
    before_start: Option<Seq>,
    /// Consumer sequence of the last delivery; `None` before the first of a consumer that may have delivered before.
    last_consumer_seq: Option<u64>,
}

/// Joins `prefix` and `rest` without an empty token.
fn join_subject(prefix: &str, rest: &str) -> String {
    format!("{prefix}.{rest}").replace("..", ".")
}

fn api(external: Option<&External>) -> &str {
    external
        .map(|e| e.api.as_str())
        .filter(|api| !api.is_empty())
        .unwrap_or(DEFAULT_API_PREFIX)
}

/// Headers of the request, with the required API level and the origin's identity.
fn request_headers(level: ApiLevel, identity: &str) -> Vec<u8> {
    let (required, name) = (headers::REQUIRED_API_LEVEL, headers::STREAM_IDENTITY);
    let lines = match level {
        ApiLevel::Any => String::new(),
        ApiLevel::Sourcing => format!("NATS/1.0\r\n{required}: 4\r\n\r\n"),
        ApiLevel::Identity => format!("NATS/1.0\r\n{required}: 5\r\n{name}: {identity}\r\n\r\n"),
    };
    lines.into_bytes()
}

/// Builds the request that deletes the consumer of a source; `None` for a preconfigured one, or a disabled source.
#[must_use]
pub fn removal(source: &StreamSource, is_mirror: bool, sourcing: SourcingStream<'_>) -> Option<Request> {
    if source.consumer.is_some() || check_origin(source, is_mirror).is_err() {
        return None;
    }
    let name = sourcing.consumer_name(source, is_mirror);
    let call = format!("CONSUMER.DELETE.{}.{name}", source.name);
    Some(Request {
        subject: join_subject(api(source.external.as_ref()), &call),
        headers: Vec::new(),
        body: Vec::new(),
    })
}

impl RemoteSource {
    /// Prepares the request that creates the consumer, or resets a preconfigured one.
    #[must_use]
    pub fn new(
        page_request: &PageRequest,
        sourcing: SourcingStream<'_>,
        random: &mut dyn FnMut() -> u64,
    ) -> Self {
        let (source, is_mirror) = (&page_request.source, page_request.is_mirror);
        let external = source.external.as_ref();
        let level = match (is_mirror, &source.consumer) {
            (true, Some(_)) => ApiLevel::Any,
            (true, None) => ApiLevel::Sourcing,
            (false, _) => ApiLevel::Identity,
        };
        let (mut request, deliver_subject, config) = if let Some(configured) = &source.consumer {
            let call = format!("CONSUMER.RESET.{}.{}", source.name, configured.name);
            let request = Request {
                subject: join_subject(api(external), &call),
                headers: Vec::new(),
                body: match page_request.start {
                    Start::Seq(seq) if page_request.resumes => json::to_vec(&Reset { seq }),
                    _ => Vec::new(),
                },
            };
            (request, configured.deliver_subject.clone(), None)
        } else {
            let deliver = deliver_subject(external, is_mirror, random);
            let config = consumer_config(page_request, sourcing, &deliver);
            (create_request(source, &config), deliver, Some(Box::new(config)))
        };
        request.headers = request_headers(level, &page_request.identity);
        if let Some(Mirrored { seq, ts_ns }) = page_request.mirrored {
            request.add_header(headers::STREAM_IDENTITY, &page_request.identity);
            request.add_header(MIRRORED, &format!("{seq} {ts_ns}"));
        }
        let name = config.as_ref().map(|config| config.name.clone());
        Self {
            request,
            level,
            config,
            deliver_subject,
            source: source.clone(),
            is_mirror,
            name,
            identity: page_request.identity.clone(),
            continues: None,
            acks: false,
            before_start: None,
            last_consumer_seq: None,
        }
    }

    /// As [`Self::new`], but resumes after `stored`, the last sequence whose copy is durable. The origin may remove
    /// the messages before the start, so copies that are still in flight are requested again.
    #[must_use]
    pub fn resuming(
        page_request: &PageRequest,
        stored: u64,
        sourcing: SourcingStream<'_>,
        random: &mut dyn FnMut() -> u64,
    ) -> Self {
        if !page_request.resumes {
            return Self::new(page_request, sourcing, random);
        }
        let page_request = PageRequest {
            start: Start::after(stored, &page_request.source),
            resumes: stored > 0,
            ..page_request.clone()
        };
        let mut source = Self::new(&page_request, sourcing, random);
        if page_request.resumes {
            source.request.add_header(COPIED, &stored.to_string());
        }
        source
    }

    /// The request to send.
    #[must_use]
    pub const fn request(&self) -> &Request {
        &self.request
    }

    /// Deliver subject.
    #[must_use]
    pub fn deliver_subject(&self) -> &str {
        &self.deliver_subject
    }

    /// Identity of the origin, as far as known.
    #[must_use]
    pub fn identity(&self) -> &str {
        &self.identity
    }

    /// Whether the origin continues the mirror, if it has said so.
    #[must_use]
    pub const fn continues(&self) -> Option<bool> {
        self.continues
    }

    /// Whether the source's configuration names an existing consumer, which is reset rather than created.
    #[must_use]
    pub const fn is_preconfigured(&self) -> bool {
        self.name.is_none()
    }

    /// Whether an update of other sources has renamed the consumer.
    #[must_use]
    pub fn is_renamed(&self, sourcing: SourcingStream<'_>) -> bool {
        let name = self.name.as_deref();
        name.is_some_and(|name| name != sourcing.consumer_name(&self.source, self.is_mirror))
    }

    /// Whether the origin expects acks for durable messages.
    #[must_use]
    pub const fn acks(&self) -> bool {
        self.acks
    }

    /// Downgrades the request if `answer` shows that the origin's server is too old for it. Returns whether to send it
    /// again.
    pub fn fall_back(&mut self, answer: &[u8], random: &mut dyn FnMut() -> u64) -> bool {
        let refusal = json::from_slice::<Refusal>(answer).ok();
        let too_new = [
            errors::REQUIRED_API_LEVEL.err_code,
            errors::invalid_json("").err_code,
        ];
        let error = refusal.and_then(|refusal| refusal.error).map(ApiError::from);
        if !error.is_some_and(|error| too_new.contains(&error.err_code)) {
            return false;
        }
        match (self.level, &mut self.config) {
            (ApiLevel::Identity, _) => self.level = ApiLevel::Sourcing,
            (ApiLevel::Sourcing, Some(config)) => {
                self.level = ApiLevel::Any;
                config.sourcing = false;
                // An older server would reject the name while the previous consumer exists.
                config.name.push('_');
                random_name(8, random, &mut config.name);
                self.request = create_request(&self.source, config);
            }
            _ => return false,
        }
        self.request.headers = request_headers(self.level, "");
        true
    }

    /// Handles the origin's response to the request.
    ///
    /// # Errors
    /// Why the consumer could not be set up. If the origin was recreated, [`Self::identity`] returns its new identity,
    /// and copying must restart from its beginning.
    pub fn on_answer(&mut self, block: &[u8], body: &[u8]) -> Result<(), ApiError> {
        let invalid = if self.is_mirror {
            errors::mirror_consumer_setup_failed(NO_CONSUMER)
        } else {
            errors::source_consumer_setup_failed(NO_CONSUMER)
        };
        let answer: Refusal = json::from_slice(body).map_err(|_| invalid.clone())?;
        if let Some(error) = answer.error {
            let error = ApiError::from(error);
            if error.err_code == errors::consumer_stream_identity_mismatch("").err_code {
                let (_, other) = error.description.rsplit_once(' ').unwrap_or_default();
                other.clone_into(&mut self.identity);
                self.continues = Some(false);
            }
            return Err(error);
        }
        let info = json::from_slice::<ConsumerInfo>(body).ok();
        let info = info.filter(|info| info.config != ConsumerConfig::default());
        let info = info.ok_or(invalid)?;
        self.acks = info.config.ack_policy == AckPolicy::FlowControl;
        if self.is_preconfigured() && !self.acks {
            return Err(if self.is_mirror {
                errors::MIRROR_CONSUMER_REQUIRES_ACK_FC
            } else {
                errors::SOURCE_CONSUMER_REQUIRES_ACK_FC
            });
        }
        // After a delivery, `delivered` is no longer the consumer's start: skipping up to it would lose messages.
        self.before_start = (info.delivered.consumer_seq == 0).then_some(Seq(info.delivered.stream_seq));
        // A new consumer starts with delivery 1.
        if !self.acks && self.last_consumer_seq.is_none() {
            self.last_consumer_seq = Some(0);
        }
        self.continues = value(block, CONTINUES).map(|_| true);
        if let Some(identity) = value(block, headers::STREAM_IDENTITY) {
            self.identity = String::from_utf8_lossy(identity).into_owned();
        }
        Ok(())
    }

    /// Takes the sequence before the consumer's start.
    pub const fn take_behind(&mut self) -> Option<Seq> {
        self.before_start.take()
    }

    /// Parses a message on the deliver subject.
    pub fn on_delivery(&mut self, subject: &[u8], reply: &[u8], block: &[u8], payload: &[u8]) -> SourceEvent {
        if reply.starts_with(ACK_PREFIX)
            && let Some(ack) = AckSubject::parse(reply)
        {
            return self.on_message(&ack, subject, block, payload);
        }
        if !reply.is_empty() {
            return SourceEvent::Flow(reply.to_vec());
        }
        if let Some(stalled) = value(block, headers::CONSUMER_STALLED)
            && stalled.starts_with(FLOW_PREFIX)
            && let Ok(stalled) = Routable::literal(stalled)
        {
            return SourceEvent::Flow(stalled.as_bytes().to_vec());
        }
        let number = |name| std::str::from_utf8(value(block, name)?).ok()?.parse::<u64>().ok();
        let last_consumer = number(headers::LAST_CONSUMER);
        match (last_consumer, self.last_consumer_seq) {
            // A consumer that has gone back was restored, and its stream must learn how far this copy is.
            (Some(last_consumer), Some(last)) if last_consumer != last => SourceEvent::Lost,
            _ => SourceEvent::Beat,
        }
    }

    fn on_message(
        &mut self,
        ack: &AckSubject<'_>,
        subject: &[u8],
        block: &[u8],
        payload: &[u8],
    ) -> SourceEvent {
        if self
            .last_consumer_seq
            .is_some_and(|last| ack.consumer_seq != last.saturating_add(1))
        {
            return SourceEvent::Lost;
        }
        self.last_consumer_seq = Some(ack.consumer_seq);
        let record = NewRecord {
            seq: Seq(ack.stream_seq),
            ts_ns: ack.timestamp_ns,
            subject,
            headers: block,
            payload,
            ..NewRecord::default()
        };
        let mut bytes = Vec::new();
        let written = encode(&record, &mut bytes);
        let message = written.and_then(|_| Message::check(Bytes::from(bytes)));
        message.map_or(SourceEvent::Beat, |message| SourceEvent::Message {
            message,
            consumer_seq: ack.consumer_seq,
            pending: ack.pending,
        })
    }
}

fn deliver_subject(external: Option<&External>, is_mirror: bool, random: &mut dyn FnMut() -> u64) -> String {
    let prefix = external.map(|e| e.deliver.as_str()).filter(|d| !d.is_empty());
    let kind = if is_mirror { "M." } else { "S." };
    let mut subject = join_subject(prefix.unwrap_or("$JS"), kind);
    random_name(8, random, &mut subject);
    subject
}

/// Builds the configuration of a consumer without acks. An origin that needs acks adapts it.
fn consumer_config(
    page_request: &PageRequest,
    sourcing: SourcingStream<'_>,
    deliver_subject: &str,
) -> ConsumerConfig {
    let mut config = super::durable::consumer_start(page_request);
    config.name = sourcing.consumer_name(&page_request.source, page_request.is_mirror);
    config.metadata = sourcing.metadata(page_request.is_mirror);
    deliver_subject.clone_into(&mut config.deliver_subject);
    config.ack_policy = AckPolicy::None;
    config.ack_wait = Nanos(ACK_WAIT_NS);
    config.max_deliver = 1;
    config.flow_control = true;
    config.idle_heartbeat = Nanos(HEARTBEAT_NS);
    config.inactive_threshold = Nanos(INACTIVE_THRESHOLD_NS);
    config.direct = true;
    config.sourcing = true;
    config
}

/// Request that creates the consumer. A single filter is part of the subject, where permissions can check it.
fn create_request(source: &StreamSource, config: &ConsumerConfig) -> Request {
    let (stream, name, filter) = (&source.name, &config.name, &config.filter_subject);
    let call = if filter.is_empty() {
        format!("CONSUMER.CREATE.{stream}")
    } else {
        format!("CONSUMER.CREATE.{stream}.{name}.{filter}")
    };
    Request {
        subject: join_subject(api(source.external.as_ref()), &call),
        headers: Vec::new(),
        body: json::to_vec(&CreateRequest {
            stream_name: stream.clone(),
            config: config.clone(),
            ..CreateRequest::default()
        }),
    }
}

#[cfg(test)]
mod tests;
