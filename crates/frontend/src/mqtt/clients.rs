//! The MQTT clients of one account: which connection holds each session, and which inbox receives its JetStream
//! responses.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use natterjack_broker::account::Account;
use natterjack_broker::conn::{CloseReason, Conn};
use natterjack_broker::router::dispatcher::Dispatcher;
use natterjack_broker::router::message::Routed;
use natterjack_broker::router::sub::{Service, Sub};
use natterjack_mqtt::record;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::inbox::{Inbox, Item, OwnedMessage, put};
use super::retained::markers::Markers;
use super::streams::Streams;

/// How long a client id is blocked after a takeover. This slows down two clients that keep replacing each other.
const TAKEOVER_COOLDOWN: Duration = Duration::from_secs(1);
/// How long an evicted client has to handle the packets that it has already sent.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long it then has to release its session.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of remembered takeovers at which expired ones are pruned.
const REPLACED_MAX: usize = 10_000;

/// The connections that hold sessions, by client id.
#[derive(Debug, Default)]
struct Holders {
    by_id: HashMap<String, Arc<Conn>>,
    /// When each client id was last taken over.
    replaced: HashMap<String, Instant>,
}

/// The MQTT state of one account on this server.
#[derive(Debug, Default)]
pub(super) struct MqttClients {
    holders: Mutex<Holders>,
    /// Wakes clients that wait for a session.
    released: Notify,
    inboxes: Mutex<HashMap<u64, Arc<Inbox>>>,
    /// Locked while a client creates the streams.
    pub(super) streams: tokio::sync::Mutex<Streams>,
    pub(super) markers: Markers,
}

/// Why a client cannot claim its session.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ClaimError {
    /// Clients with this id keep replacing each other.
    RecentTakeover,
    /// The previous connection did not release the session in time.
    InUse,
}

impl MqttClients {
    /// Assigns the session `id` to `conn`, first closing any other connection that holds it.
    pub(super) async fn claim(&self, id: &str, conn: &Arc<Conn>) -> Result<(), ClaimError> {
        let replaced = self.holders.lock().replaced.get(id).copied();
        if replaced.is_some_and(|at| at.elapsed() < TAKEOVER_COOLDOWN) {
            return Err(ClaimError::RecentTakeover);
        }
        let since = Instant::now();
        loop {
            // Created before the check, so that a release in between is not missed.
            let released = self.released.notified();
            let Some(holder) = self.try_claim(id, conn) else {
                return Ok(());
            };
            let Some(left) = (DRAIN_TIMEOUT + RELEASE_TIMEOUT).checked_sub(since.elapsed()) else {
                return Err(ClaimError::InUse);
            };
            if holder.is_closed() {
                let _timed_out = timeout(left, released).await;
            } else {
                self.evict(id, conn, &holder).await;
            }
        }
    }

    /// Assigns the session to `conn` if it is free. Otherwise returns its holder.
    fn try_claim(&self, id: &str, conn: &Arc<Conn>) -> Option<Arc<Conn>> {
        let mut holders = self.holders.lock();
        let holder = holders.by_id.get(id).cloned();
        if holder.is_none() {
            holders.by_id.insert(id.to_owned(), Arc::clone(conn));
        }
        holder
    }

    /// Closes `holder` once it has read its last packets: a device's new connection may overtake its own DISCONNECT.
    async fn evict(&self, id: &str, conn: &Conn, holder: &Conn) {
        holder.is_evicted.store(true, Ordering::Release);
        holder.outbound.wake.notify_one();
        let drained = async {
            loop {
                let released = self.released.notified();
                if holder.is_closed() {
                    return;
                }
                released.await;
            }
        };
        let _timed_out = timeout(DRAIN_TIMEOUT, drained).await;
        holder.close(CloseReason::DuplicateClientId);
        if holder.state.lock().reason != Some(CloseReason::DuplicateClientId) {
            return;
        }
        tracing::warn!(
            "{} - Replacing old client {:?} since both have the same client ID {id:?}",
            conn.label(),
            holder.label()
        );
        let replaced = &mut self.holders.lock().replaced;
        if replaced.len() >= REPLACED_MAX {
            replaced.retain(|_, at| at.elapsed() < TAKEOVER_COOLDOWN);
        }
        replaced.insert(id.to_owned(), Instant::now());
    }

    /// Releases the session `id` if `conn` holds it.
    pub(super) fn release(&self, id: &str, conn: &Arc<Conn>) {
        let mut holders = self.holders.lock();
        if holders
            .by_id
            .get(id)
            .is_some_and(|holder| Arc::ptr_eq(holder, conn))
        {
            holders.by_id.remove(id);
        }
        drop(holders);
        self.released.notify_waiters();
    }

    /// Closes the local holder of session `id`, because a client of another server has taken it over.
    fn on_remote_takeover(&self, id: &str) {
        let holder = self.holders.lock().by_id.get(id).cloned();
        if let Some(holder) = holder.filter(|holder| !holder.is_closed()) {
            tracing::warn!(
                "{} - Closing because a remote connection has started with the same client ID: {id:?}",
                holder.label()
            );
            holder.close(CloseReason::DuplicateClientId);
        }
    }

    /// Routes the responses for connection `id` to `inbox`.
    pub(super) fn register_inbox(&self, id: u64, inbox: &Arc<Inbox>) {
        self.inboxes.lock().insert(id, Arc::clone(inbox));
    }

    /// Undoes [`Self::register_inbox`].
    pub(super) fn unregister_inbox(&self, id: u64) {
        self.inboxes.lock().remove(&id);
    }
}

/// The reply subject for request `number` of connection `id`.
pub(super) fn reply_subject(server: &str, id: u64, number: u64) -> String {
    format!("$MQTT.JSA.{server}.{id}.{number}")
}

/// Subscribes to the JetStream responses for `clients`, and to the session records that other servers store.
pub(super) fn subscribe(clients: &Arc<MqttClients>, account: &Account, server: &str, prefix: &str) {
    let subject = format!("$MQTT.JSA.{server}.*.*");
    let responses = ResponseRouter(Arc::clone(clients));
    account.subscribe(&Sub::service(subject.as_bytes(), Arc::new(responses)));
    let subject = format!("{prefix}*");
    let watcher = SessionWatcher {
        clients: Arc::clone(clients),
        server: server.to_owned(),
    };
    account.subscribe(&Sub::service(subject.as_bytes(), Arc::new(watcher)));
}

/// Watches session records for takeovers by other servers.
#[derive(Debug)]
struct SessionWatcher {
    clients: Arc<MqttClients>,
    /// The `origin` in this server's own records.
    server: String,
}

impl Service for SessionWatcher {
    fn on_message(&self, message: &Routed<'_>, _: &mut Dispatcher) -> bool {
        if message.groups.is_some()
            && let Ok(record) = serde_json::from_slice::<record::Session>(message.payload())
            && record.origin != self.server
        {
            self.clients.on_remote_takeover(&record.id);
        }
        // Do not count as a receiver: the response comes from the stream.
        false
    }
}

/// Routes JetStream responses to the inbox of the requesting connection.
#[derive(Debug)]
struct ResponseRouter(Arc<MqttClients>);

impl Service for ResponseRouter {
    fn on_message(&self, message: &Routed<'_>, _: &mut Dispatcher) -> bool {
        let mut tokens = natterjack_subject::tokens(message.subject).rev();
        let mut number = || str::from_utf8(tokens.next()?).ok()?.parse::<u64>().ok();
        let (Some(request), Some(id)) = (number(), number()) else {
            return false;
        };
        let inbox = self.0.inboxes.lock().get(&id).cloned();
        let Some(inbox) = inbox else { return false };
        put(&inbox, Item::Response(request, OwnedMessage::new(message)));
        true
    }
}
