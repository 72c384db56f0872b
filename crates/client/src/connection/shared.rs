//! State shared by the client handles and the connection task: subscriptions, pending requests and the write buffer.
//! One lock protects it, and is never held across an await.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use natterjack_proto::{Delivered, Info, encode};
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, broadcast, mpsc, oneshot};

use crate::connection::writer::Writer;
use crate::event::Event;
use crate::limits;
use crate::message::Message;
use crate::options::ConnectOptions;
use crate::statistics::Statistics;

/// The state of the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    Connected,
    Reconnecting,
    Closed,
}

/// Where the messages of a subscription go.
#[derive(Debug)]
pub(crate) enum Sink {
    /// To the subscriber's queue.
    Queue(mpsc::Sender<Message>),
    /// To the pending request whose token is the last subject token.
    Replies,
}

/// The connection's record of one subscription.
#[derive(Debug)]
pub(crate) struct SubscriptionEntry {
    pub(crate) subject: Box<str>,
    pub(crate) queue: Option<Box<str>>,
    pub(crate) sink: Sink,
    /// Auto-unsubscribe after this many messages.
    pub(crate) max: Option<u64>,
    pub(crate) delivered: u64,
    /// Messages delivered on earlier connections, which the current server does not count.
    pub(crate) delivered_earlier: u64,
    pub(crate) dropped: Arc<AtomicU64>,
    /// Whether the previous message was dropped, so that a run of drops is reported once.
    pub(crate) dropping: bool,
}

/// A request awaiting its reply. Dropping it releases the permit, if any.
#[derive(Debug)]
pub(crate) struct Waiter {
    pub(crate) reply: oneshot::Sender<Message>,
    pub(crate) _permit: Option<OwnedSemaphorePermit>,
}

/// State under the lock.
#[derive(Debug)]
pub(crate) struct State {
    pub(crate) phase: Phase,
    pub(crate) info: Arc<Info>,
    /// The write buffer: bytes that the writer has not taken yet.
    pub(crate) out: Vec<u8>,
    /// Number of pings in `out`.
    pub(crate) out_pings: usize,
    /// One entry per outstanding ping, oldest first: the waiting flush, or `None` for a keep-alive ping.
    pub(crate) pongs: VecDeque<Option<oneshot::Sender<()>>>,
    pub(crate) subscriptions: HashMap<u64, SubscriptionEntry>,
    pub(crate) waiters: HashMap<u64, Waiter>,
    pub(crate) sid: u64,
    pub(crate) token: u64,
    /// Prefix of the multiplexed reply inbox, set by the first request.
    pub(crate) reply_prefix: Option<Arc<str>>,
}

/// The locked state, and the notifications for changes to it.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) options: ConnectOptions,
    pub(crate) state: Mutex<State>,
    /// The write side of the connection. Lock it before `state` when both are needed.
    pub(crate) writer: Mutex<Writer>,
    pub(crate) statistics: Arc<Statistics>,
    /// Notified when there is output to write, or the client is closed.
    pub(crate) write_ready: Notify,
    /// Notified when the write buffer has space again, or the phase changes.
    pub(crate) space_available: Notify,
    /// Notified when the client is closed.
    pub(crate) closed: Notify,
    /// Notified to force a reconnect.
    pub(crate) reconnect_requested: Notify,
    /// Set when a delivery leaves a subscription queue more than half full; cleared by the read loop.
    pub(crate) crowded: AtomicBool,
    pub(crate) events: broadcast::Sender<Event>,
}

impl State {
    pub(crate) fn encode_sub(out: &mut Vec<u8>, sid: u64, entry: &SubscriptionEntry) {
        let sid = sid.to_string();
        let queue = entry.queue.as_deref().map(str::as_bytes);
        encode::sub(out, entry.subject.as_bytes(), queue, sid.as_bytes());
        if let Some(max) = entry.max {
            let rest = usize::try_from(max.saturating_sub(entry.delivered)).unwrap_or(usize::MAX);
            encode::unsub(out, sid.as_bytes(), Some(rest.max(1)));
        }
    }

    /// Queues a ping. `waiter`, if any, is notified when its pong arrives.
    pub(crate) fn queue_ping(&mut self, waiter: Option<oneshot::Sender<()>>) {
        self.out.extend_from_slice(encode::PING);
        self.out_pings += 1;
        self.pongs.push_back(waiter);
    }
}

impl Shared {
    pub(crate) fn new(options: ConnectOptions, phase: Phase, info: Info) -> Arc<Self> {
        let state = State {
            phase,
            info: Arc::new(info),
            out: Vec::new(),
            out_pings: 0,
            pongs: VecDeque::new(),
            subscriptions: HashMap::new(),
            waiters: HashMap::new(),
            sid: 0,
            token: 0,
            reply_prefix: None,
        };
        Arc::new(Self {
            options,
            state: Mutex::new(state),
            writer: Mutex::default(),
            statistics: Arc::default(),
            write_ready: Notify::new(),
            space_available: Notify::new(),
            closed: Notify::new(),
            reconnect_requested: Notify::new(),
            crowded: AtomicBool::new(false),
            events: broadcast::channel(limits::EVENTS).0,
        })
    }

    /// Sends `event` to the observers, if there are any.
    pub(crate) fn report(&self, event: Event) {
        drop(self.events.send(event));
    }

    /// Registers a subscription and, if connected, queues its `SUB`. Returns the sid, or `None` if the client is
    /// closed.
    pub(crate) fn subscribe(&self, entry: SubscriptionEntry) -> Option<u64> {
        let mut state = self.state.lock();
        let sid = match state.phase {
            Phase::Closed => return None,
            Phase::Connected | Phase::Reconnecting => state.sid + 1,
        };
        state.sid = sid;
        // While disconnected, the reconnect sends the `SUB` along with all others.
        if state.phase == Phase::Connected {
            State::encode_sub(&mut state.out, sid, &entry);
        }
        state.subscriptions.insert(sid, entry);
        drop(state);
        self.write_ready.notify_one();
        Some(sid)
    }

    /// Queues an `UNSUB`. Messages in flight are still delivered until [`Shared::remove_subscription`].
    pub(crate) fn send_unsub(&self, sid: u64) {
        let mut state = self.state.lock();
        if state.phase == Phase::Connected && state.subscriptions.contains_key(&sid) {
            encode::unsub(&mut state.out, sid.to_string().as_bytes(), None);
            drop(state);
            self.write_ready.notify_one();
        }
    }

    /// Removes a subscription locally. The subscriber gets the queued messages, then `None`.
    pub(crate) fn remove_subscription(&self, sid: u64) {
        let entry = self.state.lock().subscriptions.remove(&sid);
        drop(entry);
    }

    /// Auto-unsubscribes after `max` messages in total.
    pub(crate) fn unsubscribe_after(&self, sid: u64, max: u64) {
        let mut state = self.state.lock();
        let Some(entry) = state.subscriptions.get_mut(&sid) else {
            return;
        };
        entry.max = Some(max);
        let (done, before) = (entry.delivered >= max, entry.delivered_earlier);
        if state.phase == Phase::Connected {
            let remaining = usize::try_from(max - before.min(max)).ok().filter(|_| !done);
            encode::unsub(&mut state.out, sid.to_string().as_bytes(), remaining);
        }
        let removed = if done {
            state.subscriptions.remove(&sid)
        } else {
            None
        };
        drop(state);
        drop(removed);
        self.write_ready.notify_one();
    }

    /// Routes a message to its subscription or pending request.
    pub(crate) fn deliver(&self, chunk: &Bytes, delivered: &Delivered<'_>) {
        let Some(sid) = number(delivered.sid) else {
            return;
        };
        self.statistics.received(delivered.body.len());
        let message = Message::new(chunk, delivered);
        let mut state = self.state.lock();
        let Some(entry) = state.subscriptions.get_mut(&sid) else {
            return;
        };
        entry.delivered += 1;
        let mut slow = None;
        match &entry.sink {
            Sink::Queue(queue) => match queue.try_send(message) {
                Ok(()) => {
                    if queue.capacity() < queue.max_capacity() / 2 {
                        self.crowded.store(true, Ordering::Relaxed);
                    }
                    entry.dropping = false;
                }
                Err(mpsc::error::TrySendError::Closed(_)) => {}
                Err(mpsc::error::TrySendError::Full(_)) => slow = record_drop(entry),
            },
            Sink::Replies => {
                let token = message
                    .subject_bytes()
                    .rsplit(|b| *b == b'.')
                    .next()
                    .and_then(number);
                if let Some(waiter) = token.and_then(|token| state.waiters.remove(&token)) {
                    drop(state);
                    // The requester may have just stopped waiting.
                    drop(waiter.reply.send(message));
                }
                return;
            }
        }
        let done = entry.max.is_some_and(|max| entry.delivered >= max);
        let removed = if done {
            state.subscriptions.remove(&sid)
        } else {
            None
        };
        drop(state);
        drop(removed);
        if let Some(event) = slow {
            self.report(event);
        }
    }

    /// Closes the client permanently. Buffered output is still written if connected, and otherwise discarded and
    /// reported.
    pub(crate) fn close(&self) {
        let mut state = self.state.lock();
        if state.phase == Phase::Closed {
            return;
        }
        let is_disconnected = state.phase == Phase::Reconnecting;
        state.phase = Phase::Closed;
        let unsent = if is_disconnected { state.out.len() } else { 0 };
        if is_disconnected {
            state.out.clear();
        }
        let entries = std::mem::take(&mut state.subscriptions);
        let waiters = std::mem::take(&mut state.waiters);
        let pongs = std::mem::take(&mut state.pongs);
        drop(state);
        drop((entries, waiters, pongs));
        self.write_ready.notify_one();
        self.space_available.notify_waiters();
        self.closed.notify_one();
        if unsent > 0 {
            self.report(Event::Unsent { bytes: unsent });
        }
        self.report(Event::Closed);
    }
}

/// Counts a dropped message. Returns a slow consumer event for the first of a run of drops.
fn record_drop(entry: &mut SubscriptionEntry) -> Option<Event> {
    let dropped = entry.dropped.fetch_add(1, Ordering::Relaxed) + 1;
    let first = !std::mem::replace(&mut entry.dropping, true);
    first.then(|| Event::SlowConsumer {
        subject: entry.subject.to_string(),
        dropped,
    })
}

/// Parses a decimal sid or request token.
fn number(text: &[u8]) -> Option<u64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}
