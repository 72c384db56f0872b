//! An origin that is reached by messages, wherever it is: builds requests, and parses answers and deliveries. Sends
//! nothing.

use bytes::Bytes;
use natterjack_jsapi::ack::{ACK_PREFIX, AckSubject};
use natterjack_jsapi::consumer::{AckPolicy, ConsumerConfig, ConsumerInfo, CreateRequest};
use natterjack_jsapi::request::Reset;
use natterjack_jsapi::stream::{External, Refusal, StreamSource};
use natterjack_jsapi::{ApiError, Nanos, errors, headers, json};
use natterjack_store::record::encode;
use natterjack_store::{Message, NewRecord, Seq};
use natterjack_subject::names::random_name;

use super::durable::HEARTBEAT_NS;
use super::{Ask, Copier, Start};
use crate::stream::value;

/// Time after which the origin deletes a consumer without subscriber, nanoseconds.
const INACTIVE_NS: i64 = 10_000_000_000;
/// Ack wait longer than any copy takes, nanoseconds, since messages without acks must not be redelivered.
const ACK_WAIT_NS: i64 = 22 * 3600 * 1_000_000_000;
/// API prefix of an origin in the same account.
const OWN_API: &str = "$JS.API";

/// The features that a request needs of the origin's server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Level {
    /// None: the consumer is ephemeral, and has no acks.
    Any,
    /// API level 4, nats-server 2.14: the origin adapts the consumer to its retention.
    Sourcing,
    /// API level 5, nats-server 2.15: the origin also checks the stream's identity.
    Identity,
}

/// A request to be sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// Its subject.
    pub subject: String,
    /// Its headers, may be empty.
    pub headers: Vec<u8>,
    /// Its body, may be empty.
    pub body: Vec<u8>,
}

/// Kind of a message on the deliver subject.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Arrived {
    /// A message of the origin.
    Message {
        /// The message as it is stored there.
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

/// One consumer at an origin, from its request to its end.
#[derive(Debug, Clone)]
pub struct RemoteSource {
    request: Request,
    level: Level,
    /// The requested consumer; `None` if it was configured.
    config: Option<Box<ConsumerConfig>>,
    deliver_subject: String,
    source: StreamSource,
    is_mirror: bool,
    /// Name of the consumer; `None` if it was configured.
    name: Option<String>,
    /// Identity of the origin.
    identity: String,
    /// Whether the origin waits for acks.
    acks: bool,
    /// The sequence before the consumer's start, until it is taken.
    behind: Option<Seq>,
    /// Consumer sequence of the last delivery; `None` before the first of a consumer that may have delivered before.
    last: Option<u64>,
}

/// Joins `prefix` and `rest` without an empty token.
fn under(prefix: &str, rest: &str) -> String {
    format!("{prefix}.{rest}").replace("..", ".")
}

fn api(external: Option<&External>) -> &str {
    external
        .map(|e| e.api.as_str())
        .filter(|api| !api.is_empty())
        .unwrap_or(OWN_API)
}

/// Headers of the request, with the required API level and the origin's identity.
fn heading(level: Level, identity: &str) -> Vec<u8> {
    let (required, name) = (headers::REQUIRED_API_LEVEL, headers::STREAM_IDENTITY);
    let lines = match level {
        Level::Any => String::new(),
        Level::Sourcing => format!("NATS/1.0\r\n{required}: 4\r\n\r\n"),
        Level::Identity => format!("NATS/1.0\r\n{required}: 5\r\n{name}: {identity}\r\n\r\n"),
    };
    lines.into_bytes()
}

/// Request that deletes the consumer of a source; `None` for a configured one.
#[must_use]
pub fn removal(source: &StreamSource, is_mirror: bool, copier: Copier<'_>) -> Option<Request> {
    if source.consumer.is_some() {
        return None;
    }
    let name = copier.consumer_name(source, is_mirror);
    let call = format!("CONSUMER.DELETE.{}.{name}", source.name);
    Some(Request {
        subject: under(api(source.external.as_ref()), &call),
        headers: Vec::new(),
        body: Vec::new(),
    })
}

impl RemoteSource {
    /// Begins to copy from an origin by messages.
    #[must_use]
    pub fn new(ask: &Ask, copier: Copier<'_>, random: &mut dyn FnMut() -> u64) -> Self {
        let (source, is_mirror) = (&ask.source, ask.is_mirror);
        let external = source.external.as_ref();
        let level = match (is_mirror, &source.consumer) {
            (true, Some(_)) => Level::Any,
            (true, None) => Level::Sourcing,
            (false, _) => Level::Identity,
        };
        let (mut request, deliver_subject, config) = if let Some(given) = &source.consumer {
            let call = format!("CONSUMER.RESET.{}.{}", source.name, given.name);
            let request = Request {
                subject: under(api(external), &call),
                headers: Vec::new(),
                body: match ask.start {
                    Start::Seq(seq) if ask.resumes => json::to_vec(&Reset { seq }),
                    _ => Vec::new(),
                },
            };
            (request, given.deliver_subject.clone(), None)
        } else {
            let deliver = deliver_subject(external, is_mirror, random);
            let config = wanted(ask, copier, &deliver);
            (creation(source, &config), deliver, Some(Box::new(config)))
        };
        request.headers = heading(level, &ask.identity);
        let name = config.as_ref().map(|config| config.name.clone());
        Self {
            request,
            level,
            config,
            deliver_subject,
            source: source.clone(),
            is_mirror,
            name,
            identity: ask.identity.clone(),
            acks: false,
            behind: None,
            last: None,
        }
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

    /// Whether the consumer is an existing one, which is reset.
    #[must_use]
    pub const fn is_given(&self) -> bool {
        self.name.is_none()
    }

    /// Whether an update of other sources has renamed the consumer.
    #[must_use]
    pub fn is_renamed(&self, copier: Copier<'_>) -> bool {
        let name = self.name.as_deref();
        name.is_some_and(|name| name != copier.consumer_name(&self.source, self.is_mirror))
    }

    /// Whether the origin expects acks for durable messages.
    #[must_use]
    pub const fn acks(&self) -> bool {
        self.acks
    }

    /// Rewrites the request for an older server, if that is why `answer` refuses it. Returns whether to send it again.
    #[doc(hidden)]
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
            (Level::Identity, _) => self.level = Level::Sourcing,
            (Level::Sourcing, Some(config)) => {
                self.level = Level::Any;
                config.sourcing = false;
                // Such a server would refuse the name while the previous consumer exists.
                config.name.push('_');
                random_name(8, random, &mut config.name);
                self.request = creation(&self.source, config);
            }
            _ => return false,
        }
        self.request.headers = heading(self.level, "");
        true
    }

    /// Takes the origin's answer to the request.
    ///
    /// # Errors
    /// Why it delivers nothing. When it is another stream than the one that was copied before, [`Self::identity`] says
    /// so, and it is to be read from its beginning.
    pub fn on_answer(&mut self, block: &[u8], body: &[u8]) -> Result<(), ApiError> {
        let refused = |_| errors::BAD_REQUEST;
        let answer: Refusal = json::from_slice(body).map_err(refused)?;
        if let Some(error) = answer.error {
            let error = ApiError::from(error);
            if error.err_code == errors::consumer_stream_identity_mismatch("").err_code {
                let (_, other) = error.description.rsplit_once(' ').unwrap_or_default();
                other.clone_into(&mut self.identity);
            }
            return Err(error);
        }
        let info: ConsumerInfo = json::from_slice(body).map_err(refused)?;
        self.acks = info.config.ack_policy == AckPolicy::FlowControl;
        if self.is_given() && !self.acks {
            return Err(if self.is_mirror {
                errors::MIRROR_CONSUMER_REQUIRES_ACK_FC
            } else {
                errors::SOURCE_CONSUMER_REQUIRES_ACK_FC
            });
        }
        // After a delivery, `delivered` is no longer the consumer's start: skipping up to it would lose messages.
        self.behind = (info.delivered.consumer_seq == 0).then_some(Seq(info.delivered.stream_seq));
        // A new consumer starts with delivery 1.
        if !self.acks && self.last.is_none() {
            self.last = Some(0);
        }
        if let Some(identity) = value(block, headers::STREAM_IDENTITY) {
            self.identity = String::from_utf8_lossy(identity).into_owned();
        }
        Ok(())
    }

    /// Takes the sequence before the consumer's start.
    pub const fn take_behind(&mut self) -> Option<Seq> {
        self.behind.take()
    }

    /// Parses a message on the deliver subject.
    pub fn on_delivery(&mut self, subject: &[u8], reply: &[u8], block: &[u8], payload: &[u8]) -> Arrived {
        if reply.starts_with(ACK_PREFIX)
            && let Some(ack) = AckSubject::parse(reply)
        {
            return self.on_message(&ack, subject, block, payload);
        }
        if !reply.is_empty() {
            return Arrived::Flow(reply.to_vec());
        }
        if let Some(stalled) = value(block, headers::CONSUMER_STALLED) {
            return Arrived::Flow(stalled.to_vec());
        }
        let number = |name| std::str::from_utf8(value(block, name)?).ok()?.parse::<u64>().ok();
        let told = number(headers::LAST_CONSUMER);
        match (told, self.last) {
            (Some(told), Some(last)) if told > last => Arrived::Lost,
            _ => Arrived::Beat,
        }
    }

    fn on_message(&mut self, ack: &AckSubject<'_>, subject: &[u8], block: &[u8], payload: &[u8]) -> Arrived {
        if self.last.is_some_and(|last| ack.consumer_seq != last + 1) {
            return Arrived::Lost;
        }
        self.last = Some(ack.consumer_seq);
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
        message.map_or(Arrived::Beat, |message| Arrived::Message {
            message,
            consumer_seq: ack.consumer_seq,
            pending: ack.pending,
        })
    }
}

fn deliver_subject(external: Option<&External>, is_mirror: bool, random: &mut dyn FnMut() -> u64) -> String {
    let prefix = external.map(|e| e.deliver.as_str()).filter(|d| !d.is_empty());
    let kind = if is_mirror { "M." } else { "S." };
    let mut subject = under(prefix.unwrap_or("$JS"), kind);
    random_name(8, random, &mut subject);
    subject
}

/// Configuration of a consumer without acks; an origin that needs them adapts it.
fn wanted(ask: &Ask, copier: Copier<'_>, deliver_subject: &str) -> ConsumerConfig {
    let mut config = super::durable::consumer_start(ask);
    config.name = copier.consumer_name(&ask.source, ask.is_mirror);
    config.metadata = copier.metadata(ask.is_mirror);
    deliver_subject.clone_into(&mut config.deliver_subject);
    config.ack_policy = AckPolicy::None;
    config.ack_wait = Nanos(ACK_WAIT_NS);
    config.max_deliver = 1;
    config.flow_control = true;
    config.idle_heartbeat = Nanos(HEARTBEAT_NS);
    config.inactive_threshold = Nanos(INACTIVE_NS);
    config.direct = true;
    config.sourcing = true;
    config
}

/// Request that creates the consumer. A single filter is part of the subject, where permissions can check it.
fn creation(source: &StreamSource, config: &ConsumerConfig) -> Request {
    let (stream, name, filter) = (&source.name, &config.name, &config.filter_subject);
    let call = if filter.is_empty() {
        format!("CONSUMER.CREATE.{stream}")
    } else {
        format!("CONSUMER.CREATE.{stream}.{name}.{filter}")
    };
    Request {
        subject: under(api(source.external.as_ref()), &call),
        headers: Vec::new(),
        body: json::to_vec(&CreateRequest {
            stream_name: stream.clone(),
            config: config.clone(),
            ..CreateRequest::default()
        }),
    }
}

#[cfg(test)]
mod tests {
    use natterjack_jsapi::stream::StreamSource;
    use natterjack_subject::FilterSet;

    use super::*;

    const COPIER: Copier<'static> = Copier {
        stream: "S",
        account: "$G",
        domain: "",
        sources: &[],
    };

    fn ask(is_mirror: bool, source: StreamSource) -> Ask {
        Ask {
            source,
            is_mirror,
            start: Start::Seq(1),
            filters: FilterSet::new(Vec::new()),
            resumes: false,
            begins: true,
            identity: String::new(),
        }
    }

    fn elsewhere() -> StreamSource {
        StreamSource {
            name: "ORIGIN".into(),
            external: Some(External {
                api: "EXT.API".into(),
                deliver: "DLV".into(),
            }),
            ..StreamSource::default()
        }
    }

    fn text(bytes: &[u8]) -> &str {
        std::str::from_utf8(bytes).unwrap()
    }

    fn answered(ask: &Ask, policy: &str) -> RemoteSource {
        let mut crossing = RemoteSource::new(ask, COPIER, &mut || 7);
        let body = format!(r#"{{"type":"x","config":{{"ack_policy":"{policy}"}},"num_pending":3}}"#);
        let block = b"NATS/1.0\r\nNats-Stream-Identity: abc\r\n\r\n";
        crossing.on_answer(block, body.as_bytes()).unwrap();
        crossing
    }

    #[test]
    fn requests_are_nats_servers() {
        let crossing = RemoteSource::new(&ask(false, elsewhere()), COPIER, &mut || 7);
        let request = crossing.request();
        assert_eq!(request.subject, "EXT.API.CONSUMER.CREATE.ORIGIN");
        assert_eq!(
            text(&request.headers),
            "NATS/1.0\r\nNats-Required-Api-Level: 5\r\nNats-Stream-Identity: \r\n\r\n"
        );
        let body = text(&request.body);
        let name = COPIER.consumer_name(&elsewhere(), false);
        let begins =
            format!(r#"{{"stream_name":"ORIGIN","config":{{"name":"{name}","deliver_policy":"all","#);
        assert!(body.starts_with(&begins), "{body}");
        let rest = r#""ack_policy":"none","ack_wait":79200000000000,"max_deliver":1,"#;
        assert!(body.contains(rest), "{body}");
        assert!(crossing.deliver_subject().starts_with("DLV.S."));
        let mirror = StreamSource {
            filter_subject: "o.1".into(),
            ..elsewhere()
        };
        let asked = Ask {
            start: Start::Seq(4),
            ..ask(true, mirror)
        };
        let request = RemoteSource::new(&asked, COPIER, &mut || 7).request().clone();
        let name = COPIER.consumer_name(&asked.source, true);
        assert_eq!(
            request.subject,
            format!("EXT.API.CONSUMER.CREATE.ORIGIN.{name}.o.1")
        );
        assert_eq!(
            text(&request.headers),
            "NATS/1.0\r\nNats-Required-Api-Level: 4\r\n\r\n"
        );
        let body = text(&request.body);
        assert!(
            body.contains(r#""deliver_policy":"by_start_sequence","opt_start_seq":4"#),
            "{body}"
        );
        let gone = removal(&elsewhere(), false, COPIER).unwrap();
        let name = COPIER.consumer_name(&elsewhere(), false);
        assert_eq!(gone.subject, format!("EXT.API.CONSUMER.DELETE.ORIGIN.{name}"));
    }

    #[test]
    fn requests_fall_back_until_an_older_server_knows_them() {
        let refusal =
            |code: u16| format!(r#"{{"error":{{"code":400,"err_code":{code},"description":"x"}}}}"#);
        for (is_mirror, code) in [(false, 10185), (true, 10185), (false, 10025), (true, 10025)] {
            let filtered = StreamSource {
                filter_subject: "o.1".into(),
                ..elsewhere()
            };
            let name = COPIER.consumer_name(&filtered, is_mirror);
            let mut source = RemoteSource::new(&ask(is_mirror, filtered), COPIER, &mut || 7);
            let fall_back =
                |source: &mut RemoteSource, code| source.fall_back(refusal(code).as_bytes(), &mut || 7);
            assert!(!fall_back(&mut source, 10059));
            assert!(is_mirror || fall_back(&mut source, code));
            let request = source.request();
            assert_eq!(
                text(&request.headers),
                "NATS/1.0\r\nNats-Required-Api-Level: 4\r\n\r\n"
            );
            assert!(text(&request.body).contains("sourcing"));

            assert!(fall_back(&mut source, code));
            let request = source.request();
            assert!(request.headers.is_empty() && !text(&request.body).contains("sourcing"));
            assert!(
                request
                    .subject
                    .starts_with(&format!("EXT.API.CONSUMER.CREATE.ORIGIN.{name}_"))
            );
            assert!(!source.is_renamed(COPIER) && !fall_back(&mut source, code));
        }
    }

    #[test]
    fn a_prefix_that_is_left_out_is_the_own() {
        let mut source = elsewhere();
        if let Some(external) = &mut source.external {
            external.deliver.clear();
        }
        let crossing = RemoteSource::new(&ask(true, source), COPIER, &mut || 7);
        assert!(crossing.deliver_subject().starts_with("$JS.M."));
        let local = StreamSource {
            name: "O".into(),
            ..StreamSource::default()
        };
        let crossing = RemoteSource::new(&ask(false, local), COPIER, &mut || 7);
        assert_eq!(crossing.request().subject, "$JS.API.CONSUMER.CREATE.O");
    }

    #[test]
    fn deliveries_become_messages_and_gaps_are_seen() {
        let mut crossing = answered(&ask(false, elsewhere()), "none");
        assert_eq!((crossing.identity(), crossing.acks()), ("abc", false));
        let mut deliver =
            |reply: &str, block: &[u8]| crossing.on_delivery(b"o.1", reply.as_bytes(), block, b"x");
        let Arrived::Message {
            message,
            consumer_seq,
            pending,
        } = deliver("$JS.ACK.ORIGIN.c.1.9.1.123.4", b"")
        else {
            panic!("no message");
        };
        assert_eq!(
            (message.seq(), message.ts_ns(), message.subject()),
            (Seq(9), 123, &b"o.1"[..])
        );
        assert_eq!((consumer_seq, pending), (1, 4));
        let beat = |last: u64| format!("NATS/1.0 100 Idle Heartbeat\r\nNats-Last-Consumer: {last}\r\n\r\n");
        assert_eq!(deliver("", beat(1).as_bytes()), Arrived::Beat);
        assert_eq!(deliver("", beat(2).as_bytes()), Arrived::Lost);
        assert_eq!(deliver("$JS.ACK.ORIGIN.c.1.11.3.123.2", b""), Arrived::Lost);
        let asked = deliver("$JS.FC.ORIGIN.c.x", b"NATS/1.0 100 FlowControl Request\r\n\r\n");
        assert_eq!(asked, Arrived::Flow(b"$JS.FC.ORIGIN.c.x".to_vec()));
        let stalled = b"NATS/1.0 100 Idle Heartbeat\r\nNats-Consumer-Stalled: $JS.FC.a\r\n\r\n";
        assert_eq!(deliver("", stalled), Arrived::Flow(b"$JS.FC.a".to_vec()));
    }

    #[test]
    fn a_replaced_origin_gives_its_identity() {
        let mut crossing = answered(&ask(false, elsewhere()), "flow_control");
        assert!(crossing.acks());
        let refusal = br#"{"error":{"code":400,"err_code":10225,"description":"consumer's stream identity does not match: xyz"}}"#;
        let error = crossing.on_answer(b"", refusal).unwrap_err();
        assert_eq!((error.err_code, crossing.identity()), (10225, "xyz"));
        let missing = br#"{"error":{"code":404,"err_code":10059,"description":"stream not found"}}"#;
        let error = crossing.on_answer(b"", missing).unwrap_err();
        assert_eq!((error.err_code, crossing.identity()), (10059, "xyz"));
    }

    #[test]
    fn another_source_of_the_same_origin_gives_another_name() {
        let crossing = answered(&ask(false, elsewhere()), "none");
        assert!(!crossing.is_renamed(COPIER));
        let sources = [elsewhere(), elsewhere()];
        let copier = Copier {
            sources: &sources,
            ..COPIER
        };
        assert!(crossing.is_renamed(copier));
    }

    #[test]
    fn a_given_consumer_needs_acknowledgements() {
        let mut given = elsewhere();
        given.consumer = Some(natterjack_jsapi::stream::SourceConsumer {
            name: "C".into(),
            deliver_subject: "d".into(),
        });
        let mut crossing = RemoteSource::new(&ask(false, given.clone()), COPIER, &mut || 7);
        assert_eq!(crossing.request().subject, "EXT.API.CONSUMER.RESET.ORIGIN.C");
        assert!(crossing.request().body.is_empty());
        let body = br#"{"config":{"ack_policy":"explicit"}}"#;
        assert_eq!(crossing.on_answer(b"", body).unwrap_err().err_code, 10217);
        assert_eq!(removal(&given, false, COPIER), None);
    }
}
