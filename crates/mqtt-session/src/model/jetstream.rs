//! The streams and consumers, as far as sessions use them. Messages are never removed for lack of interest, as if
//! another session always kept them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use natterjack_jsapi::ack::AckSubject;
use natterjack_jsapi::consumer::{ConsumerConfig, ConsumerInfo};
use natterjack_jsapi::extensions::mqtt::epoch;
use natterjack_mqtt::QoS;
use natterjack_mqtt::message::Message;
use natterjack_proto::Headers;
use natterjack_subject::matches;

use crate::host::{Delivery, Failure, FailureKind, Reply, Request, Response, StoredMessage, Stream};

/// A request that owns its arguments. It returns `None` where JetStream does not answer.
pub(super) type Operation = Box<dyn FnOnce(&mut JetStream) -> Option<Response>>;

#[derive(Debug)]
struct Pending {
    deliveries: u64,
    due_ms: u64,
    inbox: String,
}

#[derive(Debug)]
struct Consumer {
    stream: Stream,
    config: ConsumerConfig,
    next: u64,
    last_delivery: u64,
    pending: BTreeMap<u64, Pending>,
    /// Inbox, messages left, and expiry.
    pulls: VecDeque<(String, usize, u64)>,
}

/// A stream of the account, which captures some of the topics.
#[derive(Debug, Default)]
pub(super) struct Telemetry {
    /// Counts the leader changes. What was sent to an earlier leader is lost.
    pub(super) term: u64,
    /// When the leader of this term takes over.
    pub(super) elected_ms: u64,
    /// The stream refuses messages until this time.
    pub(super) full_until_ms: u64,
    pub(super) payloads: Vec<Vec<u8>>,
    /// The payloads that the stream has refused at least once.
    pub(super) refused: BTreeSet<Vec<u8>>,
    ids: BTreeSet<Vec<u8>>,
}

impl Telemetry {
    pub(super) fn captures(subject: &[u8]) -> bool {
        [&b"a.2"[..], b"b", b"wills"].contains(&subject)
    }

    /// Stores `message`, which was sent to the leader of `term`.
    pub(super) fn operation(term: u64, message: &Message<'_>) -> Operation {
        let (payload, id) = (message.payload.to_vec(), message.id.map(<[u8]>::to_vec));
        Box::new(move |jetstream| {
            let stream = &mut jetstream.telemetry;
            if term != stream.term {
                return None;
            }
            if id.as_ref().is_some_and(|id| stream.ids.contains(id)) {
                return Some(Ok(Reply::Duplicate(1)));
            }
            if jetstream.now_ms < stream.full_until_ms {
                stream.refused.insert(payload);
                return Some(fail(FailureKind::Full));
            }
            stream.ids.extend(id);
            stream.payloads.push(payload);
            Some(Ok(Reply::Sequence(1)))
        })
    }
}

#[derive(Debug, Default)]
pub(super) struct JetStream {
    pub(super) now_ms: u64,
    messages: BTreeMap<Stream, BTreeMap<u64, StoredMessage>>,
    last_sequences: BTreeMap<Stream, u64>,
    ids: BTreeMap<(Stream, Vec<u8>), u64>,
    pub(super) telemetry: Telemetry,
    consumers: BTreeMap<String, Consumer>,
}

fn always(run: impl FnOnce(&mut JetStream) -> Response + 'static) -> Operation {
    Box::new(|jetstream| Some(run(jetstream)))
}

fn fail(kind: FailureKind) -> Response {
    Err(Failure::new(kind, format!("{kind:?}")))
}

impl Consumer {
    fn wants(&self, message: &StoredMessage) -> bool {
        let mut filters = self
            .config
            .filter_subjects
            .iter()
            .chain([&self.config.filter_subject]);
        filters.any(|filter| !filter.is_empty() && matches(&message.subject, filter.as_bytes()))
    }

    /// The next message to deliver: the oldest that is due again, or else a new one.
    fn select<'a>(
        &mut self,
        messages: &'a BTreeMap<u64, StoredMessage>,
        now_ms: u64,
    ) -> Option<&'a StoredMessage> {
        if let Some((sequence, _)) = self.pending.iter().find(|(_, pending)| pending.due_ms <= now_ms) {
            return messages.get(sequence);
        }
        (self.pending.len() < usize::try_from(self.config.max_ack_pending).unwrap()).then_some(())?;
        let found = messages
            .range(self.next..)
            .map(|(_, message)| message)
            .find(|message| self.wants(message));
        self.next = self
            .next
            .max(found.or_else(|| messages.values().last())?.sequence + 1);
        found
    }

    fn deliver(&mut self, message: &StoredMessage, inbox: &str, now_ms: u64) -> Delivery {
        let deliveries = self
            .pending
            .get(&message.sequence)
            .map_or(1, |pending| pending.deliveries + 1);
        let due_ms = now_ms + self.config.ack_wait.as_u64() / 1_000_000;
        self.pending.insert(
            message.sequence,
            Pending {
                deliveries,
                due_ms,
                inbox: inbox.to_owned(),
            },
        );
        self.last_delivery += 1;
        let ack = format!(
            "$JS.ACK.S.{}.{deliveries}.{}.{}.0.0",
            self.config.durable_name, message.sequence, self.last_delivery
        );
        Delivery {
            message: message.clone(),
            ack: ack.into_bytes().into(),
            is_redelivery: deliveries > 1,
            consumer_sequence: self.last_delivery,
        }
    }
}

impl JetStream {
    pub(super) fn with_retained() -> Self {
        let mut jetstream = Self::default();
        for (subject, qos) in [
            (&b"a.1"[..], QoS::AtLeastOnce),
            (b"a.2", QoS::ExactlyOnce),
            (b"b", QoS::AtMostOnce),
        ] {
            let message = Message {
                subject,
                payload: b"retained",
                qos,
                ..Message::default()
            };
            let (subject, headers) = message.retained_copy("", None);
            jetstream
                .store(StoredMessage {
                    subject,
                    headers,
                    payload: message.payload.to_vec(),
                    ..StoredMessage::default()
                })
                .unwrap();
        }
        jetstream
    }

    fn store(&mut self, mut message: StoredMessage) -> Response {
        let prefixes = [
            "$MQTT.sess.",
            "$MQTT.msgs.",
            "$MQTT.qos2.",
            "$MQTT.out.",
            "$MQTT.rmsgs.",
        ];
        let stream = Stream::ALL[prefixes
            .iter()
            .position(|prefix| message.subject.starts_with(prefix.as_bytes()))
            .unwrap()];
        let (messages, headers) = (
            self.messages.entry(stream).or_default(),
            Headers::new(&message.headers),
        );
        let id = headers.get("Nats-Msg-Id").map(|id| (stream, id.to_vec()));
        if let Some(sequence) = id.as_ref().and_then(|id| self.ids.get(id)) {
            return Ok(Reply::Duplicate(*sequence));
        }
        if !matches!(stream, Stream::Messages | Stream::Releases) {
            let last = messages
                .values()
                .find(|other| other.subject == message.subject)
                .map_or(0, |other| other.sequence);
            let expected = headers.get("Nats-Expected-Last-Subject-Sequence");
            if expected.is_some_and(|expected| *expected != *last.to_string().as_bytes())
                || (stream == Stream::Incoming && last > 0)
            {
                return fail(FailureKind::Conflict);
            }
            messages.remove(&last);
        }
        let last = self.last_sequences.entry(stream).or_default();
        *last += 1;
        (message.sequence, message.time_ms) = (*last, self.now_ms);
        messages.insert(*last, message);
        self.ids.extend(id.map(|id| (id, *last)));
        Ok(Reply::Sequence(*last))
    }

    fn read(&mut self, stream: Stream, filter: &str, from: u64, max: usize) -> Response {
        let all = self
            .messages
            .entry(stream)
            .or_default()
            .range(from..)
            .map(|(_, message)| message);
        let messages: Vec<_> = all
            .filter(|message| matches(&message.subject, filter.as_bytes()))
            .take(max)
            .cloned()
            .collect();
        Ok(Reply::Messages {
            has_more: messages.len() == max,
            messages,
        })
    }

    fn info(&self, name: &str) -> Option<ConsumerInfo> {
        let consumer = self.consumers.get(name)?;
        let later = self
            .messages
            .get(&consumer.stream)
            .into_iter()
            .flat_map(|all| all.range(consumer.next..));
        Some(ConsumerInfo {
            name: name.to_owned(),
            config: consumer.config.clone(),
            num_pending: later.filter(|(_, message)| consumer.wants(message)).count() as u64,
            num_ack_pending: consumer.pending.len().try_into().unwrap(),
            ..ConsumerInfo::default()
        })
    }

    fn put_consumer(&mut self, stream: Stream, config: ConsumerConfig, must_exist: bool) -> Response {
        let name = config.durable_name.clone();
        match self.consumers.get_mut(&name) {
            None if must_exist => return fail(FailureKind::NotFound),
            None => {
                let next = self.last_sequences.get(&stream).unwrap_or(&0) + 1;
                let consumer = Consumer {
                    stream,
                    config,
                    next,
                    last_delivery: 0,
                    pending: BTreeMap::new(),
                    pulls: VecDeque::new(),
                };
                self.consumers.insert(name.clone(), consumer);
            }
            Some(consumer) if epoch(&config) < epoch(&consumer.config) => return fail(FailureKind::Conflict),
            Some(consumer) => {
                if consumer.config.deliver_subject != config.deliver_subject {
                    consumer
                        .pending
                        .values_mut()
                        .for_each(|pending| pending.due_ms = 0);
                }
                consumer.config = config;
            }
        }
        Ok(Reply::Consumers(self.info(&name).into_iter().collect()))
    }

    pub(super) fn answer(&mut self, ack: &[u8], body: &[u8]) -> Option<Response> {
        let ack = AckSubject::parse(ack).unwrap();
        let consumer = self.consumers.get_mut(str::from_utf8(ack.consumer).unwrap())?;
        if body.is_empty() {
            consumer.pending.remove(&ack.stream_seq);
        } else if let Some(pending) = consumer.pending.get_mut(&ack.stream_seq)
            && pending.due_ms > 0
        {
            // Progress does not take a message out of the redelivery queue.
            pending.due_ms = self.now_ms + consumer.config.ack_wait.as_u64() / 1_000_000;
        }
        Some(Ok(Reply::Done))
    }

    /// Queues a pull for `batch` messages. A batch of 0 means that the member has left.
    pub(super) fn pull(&mut self, name: &str, inbox: String, batch: usize, expires_ms: u64) {
        let Some(consumer) = self.consumers.get_mut(name) else {
            return;
        };
        if batch > 0 {
            return consumer.pulls.push_back((inbox, batch, self.now_ms + expires_ms));
        }
        consumer.pulls.retain(|(own, ..)| *own != inbox);
        consumer
            .pending
            .values_mut()
            .filter(|pending| pending.inbox == inbox)
            .for_each(|pending| pending.due_ms = 0);
    }

    pub(super) fn operation(request: &Request<'_>) -> Operation {
        let text = match *request {
            Request::Last { subject: text, .. }
            | Request::Next { filter: text, .. }
            | Request::Batch { filter: text, .. }
            | Request::Purge { filter: text, .. }
            | Request::DeleteConsumer { name: text, .. }
            | Request::ConsumerInfo { name: text, .. } => text.to_owned(),
            _ => String::new(),
        };
        match *request {
            Request::Store {
                subject,
                headers,
                payload,
            } => {
                let [subject, headers, payload] = [subject, headers, payload].map(<[u8]>::to_vec);
                always(|js| {
                    js.store(StoredMessage {
                        subject,
                        headers,
                        payload,
                        ..StoredMessage::default()
                    })
                })
            }
            Request::Last { stream, .. } => always(move |js| js.read(stream, &text, 0, 1)),
            Request::Next { stream, from, .. } => always(move |js| js.read(stream, &text, from, 1)),
            Request::Batch { stream, from, .. } => always(move |js| js.read(stream, &text, from, 2)),
            Request::DeleteMessage { stream, sequence } => {
                always(move |js| js.remove(stream, |message| message.sequence == sequence))
            }
            Request::Purge { stream, last, .. } => always(move |js| {
                js.remove(stream, |message| {
                    message.sequence <= last && matches(&message.subject, text.as_bytes())
                })
            }),
            Request::LastSequence(stream) => {
                always(move |js| Ok(Reply::Sequence(*js.last_sequences.entry(stream).or_default())))
            }
            Request::PutConsumer {
                stream,
                config,
                must_exist,
            } => {
                let config = config.clone();
                always(move |js| js.put_consumer(stream, config, must_exist))
            }
            Request::ConsumerInfo { .. } => {
                always(move |js| Ok(Reply::Consumers(js.info(&text).into_iter().collect())))
            }
            Request::ListConsumers { offset } => always(move |js| {
                Ok(Reply::Consumers(
                    js.consumers
                        .keys()
                        .skip(offset)
                        .filter_map(|name| js.info(name))
                        .collect(),
                ))
            }),
            Request::DeleteConsumer { .. } => always(move |js| {
                js.consumers
                    .remove(&text)
                    .map_or_else(|| fail(FailureKind::NotFound), |_| Ok(Reply::Done))
            }),
            Request::Ack(ack) => {
                let ack = ack.to_vec();
                Box::new(move |js| js.answer(&ack, b""))
            }
            _ => panic!("{request:?} is for a server"),
        }
    }

    fn remove(&mut self, stream: Stream, is_removed: impl Fn(&StoredMessage) -> bool) -> Response {
        self.messages
            .entry(stream)
            .or_default()
            .retain(|_, message| !is_removed(message));
        Ok(Reply::Done)
    }

    /// The deliveries that are due, each with its subject.
    pub(super) fn deliveries(&mut self, has_interest: impl Fn(&str) -> bool) -> Vec<(String, Delivery)> {
        let mut deliveries = Vec::new();
        for consumer in self.consumers.values_mut() {
            consumer.pulls.retain(|(inbox, left, expires_ms)| {
                *left > 0 && *expires_ms > self.now_ms && has_interest(inbox)
            });
            let inbox = consumer
                .pulls
                .front()
                .map_or(&consumer.config.deliver_subject, |(inbox, ..)| inbox)
                .clone();
            let messages = self.messages.entry(consumer.stream).or_default();
            if has_interest(&inbox)
                && let Some(message) = consumer.select(messages, self.now_ms)
            {
                let served = consumer.pulls.pop_front();
                consumer
                    .pulls
                    .extend(served.map(|(inbox, left, expires_ms)| (inbox, left - 1, expires_ms)));
                deliveries.push((inbox.clone(), consumer.deliver(message, &inbox, self.now_ms)));
            }
        }
        deliveries
    }

    /// The consumers, session records and unreleased messages.
    pub(super) fn leftovers(&self) -> Vec<String> {
        let streams = [Stream::Sessions, Stream::Incoming]
            .into_iter()
            .filter_map(|stream| self.messages.get(&stream));
        let subjects = streams
            .flat_map(BTreeMap::values)
            .map(|message| String::from_utf8_lossy(&message.subject).into_owned());
        subjects.chain(self.consumers.keys().cloned()).collect()
    }
}
