//! The sending half of a raft channel. Calls are sent in order, and their replies may arrive in any order.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Poll, ready};

use bytes::Bytes;
use futures_util::{Stream, stream};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use super::frames::{BODY_BYTES_MAX, Frame, Item, MESSAGE_BYTES_MAX};
use super::pieces;

/// Maximum number of frames that wait to be written.
const QUEUE: usize = 1024;
/// Maximum size of the calls that wait to be written. A larger call is queued when no other call waits.
const ROOM_KIB: usize = 16 << 10;

/// A queued frame, with the share of the budget that it holds until it is written.
struct Queued {
    frame: Frame,
    room: Option<OwnedSemaphorePermit>,
}

type Waiting = HashMap<u64, oneshot::Sender<io::Result<Bytes>>>;

/// Which server opened a channel, and with which handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Dialled,
    Accepted,
    LegacyDialled,
    /// Carries only the calls of the other server.
    LegacyAccepted,
}

impl Role {
    pub(super) const fn is_legacy(self) -> bool {
        matches!(self, Self::LegacyDialled | Self::LegacyAccepted)
    }
}

/// Sends frames on an open channel, and matches replies to calls.
pub(super) struct Session {
    pub(super) role: Role,
    queue: mpsc::Sender<Queued>,
    room: Arc<Semaphore>,
    next: AtomicU64,
    /// Calls that wait for a reply; `None` once the session is closed.
    waiting: Mutex<Option<Waiting>>,
}

/// Removes a pending call when its caller stops waiting.
struct Waits<'a>(&'a Session, u64);

impl Drop for Waits<'_> {
    fn drop(&mut self) {
        if let Some(waiting) = self.0.waiting.lock().as_mut() {
            waiting.remove(&self.1);
        }
    }
}

fn lost() -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionAborted, "the connection has ended")
}

impl Session {
    /// Returns the session, and the stream of frames to write to the connection.
    pub(super) fn new(role: Role) -> (Self, impl Stream<Item = Frame> + Send + 'static) {
        let (queue, mut queued) = mpsc::channel::<Queued>(QUEUE);
        let session = Self {
            role,
            queue,
            room: Arc::new(Semaphore::new(ROOM_KIB)),
            next: AtomicU64::new(1),
            waiting: Mutex::new(Some(HashMap::new())),
        };
        // The frame whose body is being sent in pieces.
        let mut unfinished = None;
        let frames = stream::poll_fn(move |context| {
            if unfinished.is_none() {
                unfinished = ready!(queued.poll_recv(context));
            }
            if let Some(Queued { frame, .. }) = unfinished.as_mut().filter(|_| !role.is_legacy())
                && let Some(piece) = pieces::split_off(frame)
            {
                return Poll::Ready(Some(piece));
            }
            Poll::Ready(unfinished.take().map(|Queued { frame, room }| {
                drop(room);
                frame
            }))
        });
        (session, frames)
    }

    /// Queues a frame that expects no reply. Returns `false` if the queue is full.
    pub(super) fn say(&self, item: Item) -> bool {
        let frame = item.into();
        self.queue.try_send(Queued { frame, room: None }).is_ok()
    }

    /// Sends the reply to one of the other server's calls.
    pub(super) async fn reply(&self, n: u64, answer: io::Result<Bytes>) {
        let item = Some(answer.map_or_else(|error| Item::Failed(error.to_string()), Item::Answer));
        let frame = Frame { n, item };
        let _ended = self.queue.send(Queued { frame, room: None }).await;
    }

    /// Rejects one of the other server's calls. The error is dropped if the queue is full, because that server is not
    /// reading.
    pub(super) fn refuse(&self, n: u64, why: &str) {
        let item = Some(Item::Failed(why.to_owned()));
        let frame = Frame { n, item };
        let _full = self.queue.try_send(Queued { frame, room: None });
    }

    /// Sends `item` and waits for the reply. The caller must apply a timeout.
    pub(super) async fn call(&self, item: Item) -> io::Result<Bytes> {
        let bytes = item.body_len();
        let bytes_max = if self.role.is_legacy() {
            MESSAGE_BYTES_MAX - 1024
        } else {
            BODY_BYTES_MAX
        };
        if bytes > bytes_max {
            let text = "the request is too large for the other server";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
        }
        let n = self.next.fetch_add(1, Ordering::Relaxed);
        let (sender, answer) = oneshot::channel();
        let _waits = Waits(self, n);
        self.waiting.lock().as_mut().ok_or_else(lost)?.insert(n, sender);
        let kib = u32::try_from((bytes / 1024 + 1).min(ROOM_KIB)).unwrap_or(u32::MAX);
        let room = Arc::clone(&self.room).acquire_many_owned(kib).await;
        let queued = Queued {
            frame: Frame { n, item: Some(item) },
            room: room.ok(),
        };
        self.queue.send(queued).await.map_err(|_| lost())?;
        answer.await.map_err(|_| lost())?
    }

    /// Passes a received reply to its pending call.
    pub(super) fn answered(&self, n: u64, answer: io::Result<Bytes>) {
        let waits = self
            .waiting
            .lock()
            .as_mut()
            .and_then(|waiting| waiting.remove(&n));
        if let Some(waits) = waits {
            let _given_up = waits.send(answer);
        }
    }

    pub(super) fn has_ended(&self) -> bool {
        self.waiting.lock().is_none()
    }

    /// Fails all pending and future calls. The channel closes at its next heartbeat tick.
    pub(super) fn end(&self) {
        let waiting = self.waiting.lock().take();
        drop(waiting);
    }
}
