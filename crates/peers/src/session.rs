//! The sending half of a raft channel. Calls are sent in order, and their replies may arrive in any order.

use std::collections::HashMap;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Poll, ready};

use bytes::Bytes;
use futures_util::{Stream, stream};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use super::frames::{BODY_BYTES_MAX, Frame, Item};
use super::pieces;

/// Maximum number of frames that wait to be written.
const QUEUE_FRAMES: usize = 1024;
/// The same for heartbeats.
const QUEUE_HEARTBEATS: usize = 16;
/// Maximum size of the calls that wait to be written. A larger call is queued when no other call waits.
const QUEUE_BUDGET_KIB: usize = 16 << 10;
/// Number of unanswered calls from which a frame is likely to be followed by others.
const BUSY_CALLS_MIN: usize = 2;

/// A queued frame, with the share of the budget that it holds until it is written.
struct Queued {
    frame: Frame,
    permit: Option<OwnedSemaphorePermit>,
}

type PendingCalls = HashMap<u64, oneshot::Sender<io::Result<Bytes>>>;

/// Which server opened a channel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Dialled,
    Accepted,
}

/// Sends frames on an open channel, and matches replies to calls.
pub(super) struct Session {
    pub(super) role: Role,
    queue: mpsc::Sender<Queued>,
    /// Frames that overtake those in `queue`.
    heartbeats: mpsc::Sender<Queued>,
    budget: Arc<Semaphore>,
    next_call_id: AtomicU64,
    /// Has one reference for the session, and one for each unanswered call in either direction.
    calls: Arc<()>,
    /// Calls that wait for a reply; `None` once the session is closed.
    pending: Mutex<Option<PendingCalls>>,
}

/// Removes a pending call when its caller stops waiting.
struct PendingGuard<'a>(&'a Session, u64);

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        if let Some(pending) = self.0.pending.lock().as_mut() {
            pending.remove(&self.1);
        }
    }
}

fn connection_closed() -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionAborted, "the connection has ended")
}

impl Session {
    /// Returns the session, and the stream of frames to write to the connection.
    pub(super) fn new(role: Role) -> (Self, impl Stream<Item = Frame> + Send + 'static) {
        let (queue, mut queued) = mpsc::channel::<Queued>(QUEUE_FRAMES);
        let (heartbeats, mut queued_heartbeats) = mpsc::channel(QUEUE_HEARTBEATS);
        let session = Self {
            role,
            queue,
            heartbeats,
            budget: Arc::new(Semaphore::new(QUEUE_BUDGET_KIB)),
            next_call_id: AtomicU64::new(1),
            calls: Arc::default(),
            pending: Mutex::new(Some(HashMap::new())),
        };
        // The frame whose body is being sent in pieces.
        let mut unfinished = None;
        let (mut is_idle, calls) = (true, Arc::downgrade(&session.calls));
        let frames = stream::poll_fn(move |context| {
            if unfinished.is_none() {
                let next = match queued_heartbeats.poll_recv(context) {
                    heartbeat @ Poll::Ready(Some(_)) => heartbeat,
                    _ => queued.poll_recv(context),
                };
                let was_idle = std::mem::replace(&mut is_idle, next.is_pending());
                unfinished = ready!(next);
                if was_idle && calls.strong_count() > BUSY_CALLS_MIN {
                    // Let the other ready tasks queue their frames, so that they share one write.
                    ready!(pin!(tokio::task::yield_now()).poll(context));
                }
            }
            if let Some(Queued { frame, .. }) = unfinished.as_mut()
                && let Some(piece) = pieces::split_off(frame)
            {
                return Poll::Ready(Some(piece));
            }
            Poll::Ready(unfinished.take().map(|Queued { frame, permit }| {
                drop(permit);
                frame
            }))
        });
        (session, frames)
    }

    /// Counts an unanswered call until the result is dropped.
    pub(super) fn count_call(&self) -> Arc<()> {
        Arc::clone(&self.calls)
    }

    /// Queues a hello or a heartbeat, ahead of calls and replies. Returns `false` if too many are waiting.
    pub(super) fn try_send(&self, item: Item) -> bool {
        let frame = item.into();
        self.heartbeats.try_send(Queued { frame, permit: None }).is_ok()
    }

    /// Sends the reply to one of the other server's calls.
    pub(super) async fn reply(&self, call_id: u64, reply: io::Result<Bytes>) {
        let item = Some(reply.map_or_else(|error| Item::Failed(error.to_string()), Item::Reply));
        let frame = Frame { call_id, item };
        let _ended = self.queue.send(Queued { frame, permit: None }).await;
    }

    /// Sends `item` and waits for the reply. The caller must apply a timeout.
    pub(super) async fn call(&self, item: Item) -> io::Result<Bytes> {
        let bytes = item.body_len();
        if bytes > BODY_BYTES_MAX {
            let text = "the request is too large for the other server";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
        }
        let call_id = self.next_call_id.fetch_add(1, Ordering::Relaxed);
        let (sender, reply) = oneshot::channel();
        let _guards = (PendingGuard(self, call_id), self.count_call());
        self.pending
            .lock()
            .as_mut()
            .ok_or_else(connection_closed)?
            .insert(call_id, sender);
        let kib = u32::try_from((bytes / 1024 + 1).min(QUEUE_BUDGET_KIB)).unwrap_or(u32::MAX);
        let permit = Arc::clone(&self.budget).acquire_many_owned(kib).await;
        let queued = Queued {
            frame: Frame {
                call_id,
                item: Some(item),
            },
            permit: permit.ok(),
        };
        self.queue.send(queued).await.map_err(|_| connection_closed())?;
        reply.await.map_err(|_| connection_closed())?
    }

    /// Passes a received reply to its pending call.
    pub(super) fn on_reply(&self, call_id: u64, reply: io::Result<Bytes>) {
        let sender = self
            .pending
            .lock()
            .as_mut()
            .and_then(|pending| pending.remove(&call_id));
        if let Some(sender) = sender {
            let _receiver_dropped = sender.send(reply);
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.pending.lock().is_none()
    }

    /// Fails all pending and future calls. The channel closes at its next heartbeat tick.
    pub(super) fn close(&self) {
        let pending = self.pending.lock().take();
        drop(pending);
    }
}
