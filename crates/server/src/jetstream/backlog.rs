//! Bounds the input that waits for a stream: chooses the gate for its senders, and refuses senders that do not wait.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use natterjack_jetstream::limits::{UNAPPLIED_BYTES_MAX, UNLOGGED_BYTES_MAX};
use parking_lot::Mutex;

use super::inbox::{Inbox, weight};
use super::stream::Stream;
use crate::mailbox::{Claim, Gate};
use crate::router::lane::Lane;
use crate::router::message::Routed;

/// Backlog above which input from other servers and from this server itself is refused, bytes.
const OVERRUN_BYTES: usize = 128 * 1024 * 1024;
/// Room for unsent refusals beyond that, bytes. Further messages get no answer.
const REFUSALS_BYTES: usize = 16 * 1024 * 1024;
/// Memory of a waiting call beside its message, bytes.
const CALL_BYTES: usize = 256;

/// Gates for input that has left a stream's inbox.
#[derive(Debug)]
pub(super) struct Backlog {
    /// Holds publishers while many messages wait for the disk or a quorum.
    pub(super) unapplied: Arc<Gate>,
    /// Holds acks while many changes of consumers wait.
    pub(super) unlogged: Arc<Gate>,
    /// Gate that a republished message found full. Its bytes never depend on another gate, so streams that republish to
    /// each other cannot hold each other for ever.
    downstream: Mutex<Option<Arc<Gate>>>,
    /// Whether there is one; saves publishers the lock.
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
    /// Has publishers wait at `gate` as well, until it opens.
    pub(super) fn set_downstream(&self, gate: Arc<Gate>) {
        let mut downstream = self.downstream.lock();
        *downstream = Some(gate);
        self.has_downstream.store(true, Ordering::Relaxed);
    }

    /// The gate at which further messages should wait, if one is full.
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

    /// Waits until the stream can take further messages.
    pub(super) async fn wait(&self) {
        while let Some(gate) = self.full_gate() {
            gate.wait().await;
        }
    }

    /// Lets all senders go on, because the stream has ended.
    pub(super) fn open(&self) {
        self.unapplied.set(0);
        self.unlogged.set(0);
    }
}

impl Stream {
    /// Has the publisher behind `lane` wait if the stream cannot keep up.
    pub(super) fn hold_publisher(&self, lane: &mut Lane) {
        // The backlog goes first: one large message fills the inbox, which opens as soon as the message has left it.
        if let Some(gate) = self.backlog.full_gate() {
            lane.wait_at(&gate);
        } else if self.inbox.gate.is_full() {
            lane.wait_at(&self.inbox.gate);
        }
    }

    /// Refuses a published message if the backlog is too large and no client of this server waits behind it. Returns
    /// whether it did.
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

    /// Whether to drop a request for the same reason. Clients repeat pulls and gets, and consumers redeliver.
    pub(super) fn sheds_request(&self, request: &Routed<'_>) -> bool {
        request.from.is_none() && self.inbox.gate.bytes() >= OVERRUN_BYTES
    }

    /// Counts a copy of `message` in a call as part of the inbox, for as long as the call keeps the claim. Has its sender
    /// wait if the inbox is full.
    pub(super) fn claim(&self, message: &Routed<'_>, lane: &mut Lane) -> Claim {
        let claim = self.inbox.gate.claim(weight(message) + CALL_BYTES);
        if self.inbox.gate.is_full() {
            lane.wait_at(&self.inbox.gate);
        }
        claim
    }
}
