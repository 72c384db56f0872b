//! Backpressure for a stream's input. Local clients are throttled while the stream cannot keep up. Input from other
//! servers and from this server itself may not wait, and is shed above a hard limit.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use natterjack_broker::router::dispatcher::Dispatcher;
use natterjack_broker::router::message::Routed;
use natterjack_jetstream::limits::{UNAPPLIED_BYTES_MAX, UNLOGGED_BYTES_MAX};
use natterjack_net::mailbox::{Backpressure, ByteReservation};
use parking_lot::Mutex;

use super::Stream;
use super::inbox::{Inbox, weight};

/// Backlog above which input that is not from a local client is rejected.
const OVERRUN_BYTES: usize = 128 * 1024 * 1024;
/// Additional room for queued error responses. Beyond it, messages are dropped without a response.
const REFUSALS_BYTES: usize = 16 * 1024 * 1024;
/// Memory of a queued request in addition to its message.
const REQUEST_OVERHEAD_BYTES: usize = 256;

/// Backpressure for input that has left a stream's inbox but is not durable yet.
#[derive(Debug)]
pub(crate) struct Backlog {
    /// Throttles publishers while many messages wait for the disk or a quorum.
    pub(crate) unapplied: Arc<Backpressure>,
    /// Throttles acks while many consumer changes wait to be logged.
    pub(crate) unlogged: Arc<Backpressure>,
    /// The backpressure that a republished message ran into. Its byte count never depends on another backpressure, so
    /// streams that republish to each other cannot deadlock.
    downstream: Mutex<Option<Arc<Backpressure>>>,
    /// Whether `downstream` is set. Lets publishers skip the lock.
    has_downstream: AtomicBool,
}

impl Default for Backlog {
    fn default() -> Self {
        Self {
            unapplied: Backpressure::shedding(UNAPPLIED_BYTES_MAX),
            unlogged: Backpressure::new(UNLOGGED_BYTES_MAX),
            downstream: Mutex::default(),
            has_downstream: AtomicBool::new(false),
        }
    }
}

impl Backlog {
    /// Throttles publishers on `backpressure` too, until it has capacity again.
    pub(super) fn set_downstream(&self, backpressure: Arc<Backpressure>) {
        let mut downstream = self.downstream.lock();
        *downstream = Some(backpressure);
        self.has_downstream.store(true, Ordering::Relaxed);
    }

    /// Returns the backpressure that further messages should wait on, if one is full.
    pub(crate) fn active_backpressure(&self) -> Option<Arc<Backpressure>> {
        if self.unapplied.is_full() {
            return Some(Arc::clone(&self.unapplied));
        }
        if !self.has_downstream.load(Ordering::Relaxed) {
            return None;
        }
        let mut downstream = self.downstream.lock();
        if downstream
            .take_if(|backpressure| !backpressure.is_full())
            .is_some()
        {
            self.has_downstream.store(false, Ordering::Relaxed);
        }
        downstream.clone()
    }

    /// Waits until the stream can accept more messages.
    pub(crate) async fn wait(&self) {
        while let Some(backpressure) = self.active_backpressure() {
            backpressure.wait().await;
        }
    }

    /// Releases all throttled senders, because the stream's task has ended.
    pub(crate) fn release(&self) {
        self.unapplied.set(0);
        self.unlogged.set(0);
    }
}

impl Stream {
    /// Throttles the publisher that uses `dispatcher` if the stream cannot keep up.
    pub(super) fn throttle_publisher(&self, dispatcher: &mut Dispatcher) {
        // Check the backlog first: one large message fills the inbox, which has capacity again as soon as the task
        // takes it.
        if let Some(backpressure) = self.backlog.active_backpressure() {
            dispatcher.set_backpressure(&backpressure);
        } else if self.inbox.backpressure.is_full() {
            dispatcher.set_backpressure(&self.inbox.backpressure);
        }
    }

    /// Rejects a published message if the backlog exceeds [`OVERRUN_BYTES`] and the sender is not a local client.
    /// Returns whether the message was rejected.
    pub(super) fn shed_message(&self, message: &Routed<'_>) -> bool {
        if message.from.is_some() {
            return false;
        }
        let bytes = self
            .inbox
            .backpressure
            .bytes()
            .saturating_add(self.backlog.unapplied.bytes());
        if (OVERRUN_BYTES..OVERRUN_BYTES + REFUSALS_BYTES).contains(&bytes) {
            let reply = Routed {
                reply: message.reply,
                ..Routed::default()
            };
            let refuse = |inbox: &mut Inbox| inbox.push_refusal(&reply, "size");
            self.inbox.push(weight(&reply), refuse);
        }
        bytes >= OVERRUN_BYTES
    }

    /// Whether to drop a pull, ack or get for the same reason. Clients retry pulls and gets, and consumers redeliver.
    pub(super) fn should_shed_request(&self, request: &Routed<'_>) -> bool {
        request.from.is_none() && self.inbox.backpressure.bytes() >= OVERRUN_BYTES
    }

    /// Counts a request's copy of `message` against the inbox until the result is dropped. Throttles the sender if the
    /// inbox is full.
    pub(super) fn claim(&self, message: &Routed<'_>, dispatcher: &mut Dispatcher) -> ByteReservation {
        let claim = self
            .inbox
            .backpressure
            .reserve(weight(message) + REQUEST_OVERHEAD_BYTES);
        if self.inbox.backpressure.is_full() {
            dispatcher.set_backpressure(&self.inbox.backpressure);
        }
        claim
    }
}
