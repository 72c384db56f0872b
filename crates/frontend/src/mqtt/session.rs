//! The session of one client: its subscriptions, and the messages in flight to it.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use natterjack_broker::router::sub::Sub;
use natterjack_mqtt::flight::InFlight;
use natterjack_mqtt::{QoS, Will, record};
use natterjack_subject::names::name_hash;

use super::HASH_LEN;
use super::inbox::OwnedMessage;
use super::owner::Owner;
use super::qos2_cache::Qos2Cache;

/// Consumer number of the PUBREL consumer.
pub(super) const PUBREL_CONSUMER: u32 = 0;
/// First consumer number for subscriptions.
const FIRST_CONSUMER: u32 = 1;
/// Limit of the sum of `max_ack_pending` over all consumers of a session.
pub(super) const TOTAL_ACK_PENDING_MAX: u64 = 65_535;

/// A will, kept until the connection closes.
#[derive(Debug)]
pub(super) struct LastWill {
    pub(super) topic: String,
    pub(super) subject: Vec<u8>,
    pub(super) payload: Vec<u8>,
    pub(super) qos: QoS,
    pub(super) retain: bool,
}

impl From<&Will<'_>> for LastWill {
    fn from(will: &Will<'_>) -> Self {
        Self {
            topic: will.topic.to_owned(),
            subject: will.subject.clone(),
            payload: will.payload.to_vec(),
            qos: will.qos,
            retain: will.retain,
        }
    }
}

/// A consumer that delivers to the client's task.
#[derive(Debug)]
pub(super) struct Consumer {
    /// Its key in the session record, which identifies the subscription.
    pub(super) key: String,
    /// The subscription to its deliver subject.
    pub(super) sub: Arc<Sub>,
}

/// An MQTT subscription.
#[derive(Debug, Default)]
pub(super) struct Subscription {
    pub(super) qos: QoS,
    /// Its NATS subscriptions: one, or for `a/#` a second one for `a`.
    pub(super) subs: Vec<Arc<Sub>>,
    /// Pseudo consumer id under which its retained messages are tracked in flight.
    pub(super) retained_consumer: u32,
}

#[derive(Debug)]
pub(super) struct Session {
    /// The client id.
    pub(super) id: String,
    /// Hash of the client id, which names the session's record and consumers.
    pub(super) hash: String,
    /// The record as it is to be stored.
    pub(super) record: record::Session,
    /// The user who owns the session.
    pub(super) owner: Option<Owner>,
    /// Whether it is stored separately from another user's session with the same client id.
    is_detached: bool,
    /// Sequence of the stored record; 0 before there is one.
    pub(super) sequence: u64,
    pub(super) subscriptions: BTreeMap<String, Subscription>,
    /// Consumers by number.
    pub(super) consumers: HashMap<u32, Consumer>,
    next_consumer: u32,
    pub(super) in_flight: InFlight,
    /// Messages that wait for room within `max_ack_pending`, by sequence and consumer. Each consumer's own limit bounds them.
    pub(super) deferred: BTreeMap<(u64, u32), OwnedMessage>,
    /// Cached QoS 2 messages that wait for their PUBREL.
    pub(super) qos2_cache: Qos2Cache,
    pub(super) will: Option<LastWill>,
}

impl Session {
    pub(super) fn new(id: &str, clean: bool, origin: &str) -> Self {
        Self {
            id: id.to_owned(),
            hash: name_hash(id, HASH_LEN),
            record: record::Session {
                origin: origin.to_owned(),
                id: id.to_owned(),
                clean,
                ..record::Session::default()
            },
            owner: None,
            is_detached: false,
            sequence: 0,
            subscriptions: BTreeMap::new(),
            consumers: HashMap::new(),
            next_consumer: FIRST_CONSUMER,
            in_flight: InFlight::default(),
            deferred: BTreeMap::new(),
            qos2_cache: Qos2Cache::default(),
            will: None,
        }
    }

    /// Switches a clean session to its own record and consumers, so that the stored session with its client id is
    /// preserved.
    pub(super) fn detach(&mut self) {
        // Client ids contain no spaces, so this cannot collide with one.
        self.hash = name_hash(&format!("{} detached", self.id), HASH_LEN);
        self.is_detached = true;
    }

    /// The token that identifies the session in the subjects of incoming QoS 2 messages.
    pub(super) fn qos2_token(&self) -> &str {
        if self.is_detached { &self.hash } else { &self.id }
    }

    /// Allocates a consumer number.
    pub(super) const fn next_consumer_number(&mut self) -> u32 {
        self.next_consumer += 1;
        self.next_consumer - 1
    }

    /// Drops the in-flight and deferred messages of `consumer`.
    pub(super) fn drop_messages(&mut self, consumer: u32) {
        self.in_flight.forget(consumer);
        self.deferred.retain(|(_, other), _| *other != consumer);
    }

    /// The number of the consumer for `key`.
    pub(super) fn consumer(&self, key: &str) -> Option<u32> {
        let mut all = self.consumers.iter();
        all.find(|(_, consumer)| consumer.key == key)
            .map(|(number, _)| *number)
    }

    /// The subscription that `consumer` belongs to. A consumer for `a` may belong to a subscription to `a.>`.
    pub(super) fn subscription_of(&self, consumer: u32) -> Option<(&str, &Subscription)> {
        let key = &self.consumers.get(&consumer)?.key;
        let subject = match key.strip_suffix(PARENT_KEY_SUFFIX) {
            Some(parent) => format!("{parent}.>"),
            None => key.clone(),
        };
        let found = self.subscriptions.get_key_value(&subject);
        found.map(|(subject, subscription)| (&**subject, subscription))
    }
}

/// Suffix of the key of subject `a` when it belongs to a subscription to `a.>`.
pub(super) const PARENT_KEY_SUFFIX: &str = " fwc";

/// The subjects that a subscription to `subject` covers, each with its key.
pub(super) fn covered_subjects(subject: &str) -> Vec<(String, String)> {
    let mut parts = vec![(subject.to_owned(), subject.to_owned())];
    let parent = natterjack_mqtt::topic::level_above(subject.as_bytes());
    if let Some(parent) = parent.and_then(|parent| str::from_utf8(parent).ok()) {
        parts.push((parent.to_owned(), format!("{parent}{PARENT_KEY_SUFFIX}")));
    }
    parts
}
