//! The clients of one account that speak MQTT: which one holds which session, and which inbox gets their answers.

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

/// Time for which an id is blocked after its holder was replaced. It slows down two clients that replace each other over and
/// over.
const REPLACED_FOR: Duration = Duration::from_secs(1);
/// Time that a replaced client has to handle the packets that it has sent.
const DRAINS_WITHIN: Duration = Duration::from_secs(2);
/// Time that it has to leave after that.
const LEAVES_WITHIN: Duration = Duration::from_secs(1);
/// Replaced ids that are remembered.
const REPLACED_MAX: usize = 10_000;

/// Clients that hold sessions.
#[derive(Debug, Default)]
struct Holders {
    by_id: HashMap<String, Arc<Conn>>,
    /// When the holder of an id was last replaced.
    replaced: HashMap<String, Instant>,
}

/// Sessions of an account.
#[derive(Debug, Default)]
pub(super) struct Hub {
    holders: Mutex<Holders>,
    /// Wakes clients that wait for a session.
    released: Notify,
    inboxes: Mutex<HashMap<u64, Arc<Inbox>>>,
    /// Locked while a client prepares them.
    pub(super) streams: tokio::sync::Mutex<Streams>,
    pub(super) markers: Markers,
}

/// Reason why a client does not get its session.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Unavailable {
    /// Clients with this id keep replacing each other.
    Replaced,
    /// The client that holds it does not leave.
    Held,
}

impl Hub {
    /// Gives the session `id` to `conn`. Another client that has it is closed first.
    pub(super) async fn claim(&self, id: &str, conn: &Arc<Conn>) -> Result<(), Unavailable> {
        let replaced = self.holders.lock().replaced.get(id).copied();
        if replaced.is_some_and(|at| at.elapsed() < REPLACED_FOR) {
            return Err(Unavailable::Replaced);
        }
        let since = Instant::now();
        loop {
            // Made before looking, so that nothing that happens in between is missed.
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

    /// Gives the session to `conn` if it is free; else returns its holder.
    fn take(&self, id: &str, conn: &Arc<Conn>) -> Option<Arc<Conn>> {
        let mut holders = self.holders.lock();
        let holder = holders.by_id.get(id).cloned();
        if holder.is_none() {
            holders.by_id.insert(id.to_owned(), Arc::clone(conn));
        }
        holder
    }

    /// Closes `holder` once it has read its last packets: a device that reconnects may be ahead of its own DISCONNECT.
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

    /// Notes that a client of another server holds the session `id` now.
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

    /// Delivers answers for the connection `id` to `inbox`.
    pub(super) fn join(&self, id: u64, inbox: &Arc<Inbox>) {
        self.inboxes.lock().insert(id, Arc::clone(inbox));
    }

    /// Ends [`Self::join`].
    pub(super) fn leave(&self, id: u64) {
        self.inboxes.lock().remove(&id);
    }
}

/// Subject for the answer to request `number` of the connection `id`.
pub(super) fn reply_subject(server: &str, id: u64, number: u64) -> String {
    format!("$MQTT.JSA.{server}.{id}.{number}")
}

/// Subscribes to answers of JetStream for the clients of `hub`, and to news of sessions that other servers store.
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

/// The subject of sessions' records.
#[derive(Debug)]
struct Records {
    hub: Arc<Hub>,
    /// This server, as its own records name it.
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
        // The stream answers.
        false
    }
}

/// The subject of answers.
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
