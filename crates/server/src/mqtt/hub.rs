//! The MQTT clients of one account: which connection holds each session, and which inbox receives its JetStream
//! responses.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use natterjack_mqtt::record;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::inbox::{Inbox, Item, KeptMessage, put};
use super::markers::Markers;
use super::streams::Streams;
use crate::account::Account;
use crate::conn::{CloseReason, Conn};
use crate::router::lane::Lane;
use crate::router::message::Routed;
use crate::router::sub::{Service, Sub};

/// How long a client id is blocked after a takeover. This slows down two clients that keep replacing each other.
const REPLACED_FOR: Duration = Duration::from_secs(1);
/// How long an evicted client has to handle the packets that it has already sent.
const DRAINS_WITHIN: Duration = Duration::from_secs(2);
/// How long it then has to release its session.
const LEAVES_WITHIN: Duration = Duration::from_secs(1);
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
pub(super) struct Hub {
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
pub(super) enum Unavailable {
    /// Clients with this id keep replacing each other.
    Replaced,
    /// The previous connection did not release the session in time.
    Held,
}

impl Hub {
    /// Assigns the session `id` to `conn`, first closing any other connection that holds it.
    pub(super) async fn claim(&self, id: &str, conn: &Arc<Conn>) -> Result<(), Unavailable> {
        let replaced = self.holders.lock().replaced.get(id).copied();
        if replaced.is_some_and(|at| at.elapsed() < REPLACED_FOR) {
            return Err(Unavailable::Replaced);
        }
        let since = Instant::now();
        loop {
            // Created before the check, so that a release in between is not missed.
            let released = self.released.notified();
            let Some(holder) = self.take(id, conn) else {
                return Ok(());
            };
            let Some(left) = (DRAINS_WITHIN + LEAVES_WITHIN).checked_sub(since.elapsed()) else {
                return Err(Unavailable::Held);
            };
            if holder.is_closed() {
                let _either = timeout(left, released).await;
            } else {
                self.evict(id, conn, &holder).await;
            }
        }
    }

    /// Assigns the session to `conn` if it is free. Otherwise returns its holder.
    fn take(&self, id: &str, conn: &Arc<Conn>) -> Option<Arc<Conn>> {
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
        let _either = timeout(DRAINS_WITHIN, drained).await;
        holder.close(CloseReason::DuplicateClientId);
        if holder.facts.lock().reason != Some(CloseReason::DuplicateClientId) {
            return;
        }
        tracing::warn!(
            "{} - Replacing old client {:?} since both have the same client ID {id:?}",
            conn.label(),
            holder.label()
        );
        let replaced = &mut self.holders.lock().replaced;
        if replaced.len() >= REPLACED_MAX {
            replaced.retain(|_, at| at.elapsed() < REPLACED_FOR);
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
    fn is_held_elsewhere(&self, id: &str) {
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
    pub(super) fn join(&self, id: u64, inbox: &Arc<Inbox>) {
        self.inboxes.lock().insert(id, Arc::clone(inbox));
    }

    /// Undoes [`Self::register_inbox`].
    pub(super) fn leave(&self, id: u64) {
        self.inboxes.lock().remove(&id);
    }
}

/// The reply subject for request `number` of connection `id`.
pub(super) fn reply_subject(server: &str, id: u64, number: u64) -> String {
    format!("$MQTT.JSA.{server}.{id}.{number}")
}

/// Subscribes to the JetStream responses for `clients`, and to the session records that other servers store.
pub(super) fn listen(hub: &Arc<Hub>, account: &Account, server: &str, prefix: &str) {
    let subject = format!("$MQTT.JSA.{server}.*.*");
    let answers = Answers(Arc::clone(hub));
    account.subscribe(&Sub::service(subject.as_bytes(), Arc::new(answers)));
    let subject = format!("{prefix}*");
    let records = Records {
        hub: Arc::clone(hub),
        server: server.to_owned(),
    };
    account.subscribe(&Sub::service(subject.as_bytes(), Arc::new(records)));
}

/// Watches session records for takeovers by other servers.
#[derive(Debug)]
struct Records {
    hub: Arc<Hub>,
    /// The `origin` in this server's own records.
    server: String,
}

impl Service for Records {
    fn on_message(&self, message: &Routed<'_>, _: &mut Lane) -> bool {
        if message.groups.is_some()
            && let Ok(record) = serde_json::from_slice::<record::Session>(message.payload())
            && record.origin != self.server
        {
            self.hub.is_held_elsewhere(&record.id);
        }
        // Do not count as a receiver: the response comes from the stream.
        false
    }
}

/// Routes JetStream responses to the inbox of the requesting connection.
#[derive(Debug)]
struct Answers(Arc<Hub>);

impl Service for Answers {
    fn on_message(&self, message: &Routed<'_>, _: &mut Lane) -> bool {
        let mut tokens = natterjack_subject::tokens(message.subject).rev();
        let mut number = || str::from_utf8(tokens.next()?).ok()?.parse::<u64>().ok();
        let (Some(request), Some(id)) = (number(), number()) else {
            return false;
        };
        let inbox = self.0.inboxes.lock().get(&id).cloned();
        let Some(inbox) = inbox else { return false };
        put(&inbox, Item::Answer(request, KeptMessage::new(message)));
        true
    }
}
