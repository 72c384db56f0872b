//! The MQTT state of one account on this server.

mod holders;
pub(crate) mod services;
pub(crate) mod subscribing;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use natterjack_broker::account::Account;
use natterjack_broker::broker::Broker;
use natterjack_broker::mqtt::domain;
use natterjack_mqtt_session::host::Counter;
use natterjack_mqtt_session::record::hash;
use natterjack_mqtt_session::sweep::Summary;
use natterjack_subject::names::nuid;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::jetstream::inbox::Inbox;
use crate::jetstream::streams::Streams;
use crate::retained::markers::Markers;
pub(crate) use holders::{Holder, Holders};

/// Most JetStream API requests of an account's clients at a time. The API sheds load from about 200, so a fleet that
/// connects at once waits here, where no timeout is running.
const API_REQUESTS_MAX: usize = 64;

#[derive(Debug)]
pub(crate) struct MqttAccount {
    pub(crate) account: Arc<Account>,
    /// Hash of this server's name.
    pub(crate) origin: String,
    pub(crate) session_prefix: String,
    /// Part of the reply subjects for the streams that capture topics.
    ack_secret: String,
    pub(crate) holders: Holders,
    /// The inboxes of the requesters, by their ids.
    pub(crate) inboxes: Mutex<HashMap<u64, Arc<Inbox>>>,
    pub(crate) subscribing: Arc<subscribing::Subscribing>,
    pub(crate) streams: Streams,
    pub(crate) api_permits: Semaphore,
    pub(crate) markers: Markers,
    pub(crate) from_nats: crate::from_nats::Queue,
    /// Set while this server runs the account's sweeper.
    pub(crate) sweeper: Mutex<Option<Arc<crate::sweeper::Handle>>>,
    counters: [AtomicU64; 4],
}

/// The figures of an account for monitoring.
#[derive(Debug)]
pub struct Stats {
    pub account: Arc<str>,
    /// The connections to this server with MQTT 3.1.1, and with MQTT 5.
    pub connections: [usize; 2],
    /// Session and group counts of the whole cluster. Only the leader of the session stream has them.
    pub summary: Option<Summary>,
    pub wills_published: u64,
    pub sessions_expired: u64,
    pub dropped_from_queue: u64,
    pub dropped_too_large: u64,
}

impl MqttAccount {
    pub(crate) fn new(broker: &Broker, account: &Arc<Account>) -> Arc<Self> {
        let state = Arc::new(Self {
            account: Arc::clone(account),
            origin: hash(&broker.name),
            session_prefix: domain::session_prefix(&broker.config.load(), &account.name),
            ack_secret: nuid(&mut rand::random),
            holders: Holders::default(),
            inboxes: Mutex::default(),
            subscribing: Arc::default(),
            streams: Streams::default(),
            api_permits: Semaphore::new(API_REQUESTS_MAX),
            markers: Markers::default(),
            from_nats: crate::from_nats::Queue::default(),
            sweeper: Mutex::default(),
            counters: Default::default(),
        });
        services::subscribe(&state);
        state
    }

    pub(crate) fn count(&self, counter: Counter) {
        self.counters[counter as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn stats(&self) -> Stats {
        let count = |counter: Counter| self.counters[counter as usize].load(Ordering::Relaxed);
        Stats {
            account: Arc::clone(&self.account.name),
            connections: self.holders.count_by_version(),
            summary: self
                .sweeper
                .lock()
                .as_ref()
                .and_then(|sweeper| *sweeper.summary.lock()),
            wills_published: count(Counter::WillsPublished),
            sessions_expired: count(Counter::SessionsExpired),
            dropped_from_queue: count(Counter::DroppedFromQueue),
            dropped_too_large: count(Counter::DroppedTooLarge),
        }
    }
}
