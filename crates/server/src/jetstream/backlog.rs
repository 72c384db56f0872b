//! Backpressure for a stream's input. Local clients are throttled while the stream cannot keep up. Input from other
//! servers and from this server itself may not wait, and is shed above a hard limit.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use natterjack_jetstream::limits::{UNAPPLIED_BYTES_MAX, UNLOGGED_BYTES_MAX};
use parking_lot::Mutex;

use super::inbox::{Inbox, weight};
use super::stream::Stream;
use crate::mailbox::{Claim, Gate};
use crate::router::lane::Lane;
use crate::router::message::Routed;

/// Backlog above which input that is not from a local client is rejected.
const OVERRUN_BYTES: usize = 128 * 1024 * 1024;
/// Additional room for queued error responses. Beyond it, messages are dropped without a response.
const REFUSALS_BYTES: usize = 16 * 1024 * 1024;
/// Memory of a queued closure in addition to its message.
const CALL_BYTES: usize = 256;

/// Backpressure for input that has left a stream's inbox but is not durable yet.
#[derive(Debug)]
pub(super) struct Backlog {
    /// Throttles publishers while many messages wait for the disk or a quorum.
    pub(super) unapplied: Arc<Gate>,
    /// Throttles acks while many consumer changes wait to be logged.
    pub(super) unlogged: Arc<Gate>,
    /// The backpressure that a republished message ran into. Its byte count never depends on another backpressure, so
    /// streams that republish to each other cannot deadlock.
    downstream: Mutex<Option<Arc<Gate>>>,
    /// Whether `downstream` is set. Lets publishers skip the lock.
    has_downstream: AtomicBool,
}

impl Default for Backlog {
    fn default() -> Self {
        Self {
            unapplied: Gate::shedding(UNAPPLIED_BYTES_MAX),
            unlogged: Gate::new(UNLOGGED_BYTES_MAX),
            downstream: Mutex::default(),
            has_downstream: AtomicBool::new(false),
        }
    }
}

impl Backlog {
    /// Throttles publishers on `backpressure` too, until it has capacity again.
    pub(super) fn set_downstream(&self, gate: Arc<Gate>) {
        let mut downstream = self.downstream.lock();
        *downstream = Some(gate);
        self.has_downstream.store(true, Ordering::Relaxed);
    }

    /// Returns the backpressure that further messages should wait on, if one is full.
    pub(super) fn full_gate(&self) -> Option<Arc<Gate>> {
        if self.unapplied.is_full() {
            return Some(Arc::clone(&self.unapplied));
        }
        if !self.has_downstream.load(Ordering::Relaxed) {
            return None;
        }
        let mut downstream = self.downstream.lock();
        if downstream.take_if(|gate| !gate.is_full()).is_some() {
            self.has_downstream.store(false, Ordering::Relaxed);
        }
        downstream.clone()
    }

    /// Waits until the stream can accept more messages.
    pub(super) async fn wait(&self) {
        while let Some(gate) = self.full_gate() {
            gate.wait().await;
        }
    }

    /// Releases all throttled senders, because the stream's task has ended.
    pub(super) fn open(&self) {
        self.unapplied.set(0);
        self.unlogged.set(0);
    }
}

impl Stream {
    /// Throttles the publisher that uses `dispatcher` if the stream cannot keep up.
    pub(super) fn hold_publisher(&self, lane: &mut Lane) {
        // Check the backlog first: one large message fills the inbox, which has capacity again as soon as the task
        // takes it.
        if let Some(gate) = self.backlog.full_gate() {
            lane.wait_at(&gate);
        } else if self.inbox.gate.is_full() {
            lane.wait_at(&self.inbox.gate);
        }
    }

    /// Rejects a published message if the backlog exceeds [`OVERRUN_BYTES`] and the sender is not a local client.
    /// Returns whether the message was rejected.
    pub(super) fn sheds_message(&self, message: &Routed<'_>) -> bool {
        if message.from.is_some() {
            return false;
        }
        let bytes = self
            .inbox
            .gate
            .bytes()
            .saturating_add(self.backlog.unapplied.bytes());
        if (OVERRUN_BYTES..OVERRUN_BYTES + REFUSALS_BYTES).contains(&bytes) {
            let reply = Routed {
                reply: message.reply,
                ..Routed::default()
            };
            let refuse = |inbox: &mut Inbox| inbox.refuse(&reply, "size");
            self.inbox.push(weight(&reply), refuse);
        }
        bytes >= OVERRUN_BYTES
    }

    /// Whether to drop a pull, ack or get for the same reason. Clients retry pulls and gets, and consumers redeliver.
    pub(super) fn sheds_request(&self, request: &Routed<'_>) -> bool {
        request.from.is_none() && self.inbox.gate.bytes() >= OVERRUN_BYTES
    }

    /// Counts a closure's copy of `message` against the inbox until the result is dropped. Throttles the sender if the
    /// inbox is full.
    pub(super) fn claim(&self, message: &Routed<'_>, lane: &mut Lane) -> Claim {
        let claim = self.inbox.gate.claim(weight(message) + CALL_BYTES);
        if self.inbox.gate.is_full() {
            lane.wait_at(&self.inbox.gate);
        }
        claim
    }
}
