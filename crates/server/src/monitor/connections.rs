//! Bounds what connections to the monitoring port hold, since they need no login: their number, their time, and their
//! unsent responses. At a limit an old connection is closed instead of the new one, so that health probes get through.

use std::io::{self, IoSlice};
use std::os::fd::RawFd;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use natterjack_net::descriptors::first_reserved;
use natterjack_net::listen::{Incoming, Listener};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until};

const CONNECTIONS_MAX: usize = 256;
/// The limit once only the store's reserved file descriptors are left. Monitoring must still show why clients are refused.
const CONNECTIONS_MIN: usize = 4;
/// Monitoring takes at most one in this many file descriptors.
const DESCRIPTORS_DIVISOR: usize = 4;
/// Time in which a new connection is not closed for another, unless it has had its response.
const GRACE: Duration = Duration::from_millis(100);
/// Interval at which a new connection checks whether an old one has made room.
const ROOM_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Limit for the responses that wait for their readers, not counting the newest.
const UNSENT_BYTES_MAX: u64 = 64 << 20;

/// How long a TLS handshake or the head of a request may take, as in nats-server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a client may read nothing of its response.
const WRITE_TIMEOUT: Duration = Duration::from_secs(20);
/// Unlike the usual scrape intervals, so that a close rarely races with a request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Receiving,
    /// Pages have their own timeouts.
    Handling,
    /// With the size of the response.
    Sending(u64),
    Idle,
}

/// What one connection is doing, and since when.
#[derive(Debug)]
pub(super) struct Activity {
    accepted: Instant,
    state: Mutex<(Phase, Instant)>,
    /// Tells [`Connections`] that a response waits for its reader.
    blocked: Arc<Notify>,
}

impl Activity {
    fn phase(&self) -> Phase {
        self.state.lock().0
    }

    fn enter(&self, phase: Phase) {
        *self.state.lock() = (phase, Instant::now());
    }

    pub(super) fn on_handshake(&self) {
        self.enter(Phase::Receiving);
    }

    pub(super) fn on_request(&self) {
        self.enter(Phase::Handling);
    }

    pub(super) fn on_response(&self, bytes: u64) {
        self.enter(Phase::Sending(bytes));
    }

    fn on_write<T>(&self, result: Poll<T>) -> Poll<T> {
        match (self.phase(), &result) {
            (sending @ Phase::Sending(_), Poll::Ready(_)) => self.enter(sending),
            (Phase::Sending(_), Poll::Pending) => self.blocked.notify_one(),
            _ => {}
        }
        result
    }

    fn deadline(&self) -> Option<Instant> {
        match *self.state.lock() {
            (Phase::Receiving, since) => Some(since + REQUEST_TIMEOUT),
            (Phase::Handling, _) => None,
            (Phase::Sending(_), since) => Some(since + WRITE_TIMEOUT),
            (Phase::Idle, since) => Some(since + IDLE_TIMEOUT),
        }
    }

    /// Runs `serving` until it ends or the deadline passes. Only `serving` moves the deadline.
    async fn limit(&self, serving: impl Future<Output = ()>) {
        let (mut serving, mut timer) = (pin!(serving), pin!(sleep_until(self.accepted)));
        std::future::poll_fn(|context| {
            if serving.as_mut().poll(context).is_ready() {
                return Poll::Ready(());
            }
            let Some(deadline) = self.deadline() else {
                return Poll::Pending;
            };
            if timer.deadline() != deadline {
                timer.as_mut().reset(deadline);
            }
            timer.as_mut().poll(context)
        })
        .await;
    }
}

/// The open connections, oldest first.
#[derive(Debug, Default)]
pub(super) struct Connections {
    open: Vec<(Arc<Activity>, JoinHandle<()>)>,
    blocked: Arc<Notify>,
}

/// The most connections for a process whose descriptors below `first_reserved` are available.
fn capacity(first_reserved: RawFd) -> usize {
    let affordable = usize::try_from(first_reserved).unwrap_or(0) / DESCRIPTORS_DIVISOR;
    affordable.clamp(CONNECTIONS_MIN, CONNECTIONS_MAX)
}

impl Connections {
    /// Waits for the next connection, and makes room for it.
    pub(super) async fn accept(&mut self, listener: &mut Listener) -> Incoming {
        let incoming = loop {
            tokio::select! {
                incoming = listener.next() => break incoming,
                () = self.blocked.notified() => self.limit_unsent(),
            }
        };
        let max = if incoming.uses_reserved_fd {
            CONNECTIONS_MIN
        } else {
            capacity(first_reserved())
        };
        loop {
            self.open.retain(|(_, task)| !task.is_finished());
            if self.open.len() < max {
                return incoming;
            }
            let Some(at) = self.dispensable(Instant::now()) else {
                sleep(ROOM_POLL_INTERVAL).await;
                continue;
            };
            let (_, task) = self.open.remove(at);
            task.abort();
            // The descriptor is free only then.
            let _cancelled = task.await;
        }
    }

    /// The connection to close for a new one: an idle one, or else one that owes its request, or else the oldest.
    fn dispensable(&self, now: Instant) -> Option<usize> {
        let rank = |activity: &Activity| match activity.phase() {
            Phase::Idle => Some(0),
            _ if now < activity.accepted + GRACE => None,
            Phase::Receiving => Some(1),
            Phase::Handling | Phase::Sending(_) => Some(2),
        };
        let all = self.open.iter().enumerate();
        let ranked = all.filter_map(|(at, (activity, _))| Some((rank(activity)?, at)));
        ranked.min().map(|(_, at)| at)
    }

    /// Closes the oldest connections whose responses exceed the limit.
    fn limit_unsent(&self) {
        let mut newer_bytes = 0;
        for (activity, task) in self.open.iter().rev().filter(|(_, task)| !task.is_finished()) {
            if let Phase::Sending(bytes) = activity.phase() {
                if newer_bytes > UNSENT_BYTES_MAX {
                    task.abort();
                }
                newer_bytes += bytes;
            }
        }
    }

    /// Runs `serve` for `stream` in a task of its own.
    pub(super) fn spawn<F>(&mut self, stream: TcpStream, serve: impl FnOnce(Watched, Arc<Activity>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let activity = self.new_activity();
        let watched = Watched {
            stream,
            activity: Arc::clone(&activity),
        };
        let (serving, own) = (serve(watched, Arc::clone(&activity)), Arc::clone(&activity));
        let task = tokio::spawn(async move { own.limit(serving).await });
        self.open.push((activity, task));
    }

    fn new_activity(&self) -> Arc<Activity> {
        let accepted = Instant::now();
        Arc::new(Activity {
            accepted,
            state: Mutex::new((Phase::Receiving, accepted)),
            blocked: Arc::clone(&self.blocked),
        })
    }
}

/// A socket that reports its progress.
#[derive(Debug)]
pub(super) struct Watched {
    stream: TcpStream,
    activity: Arc<Activity>,
}

impl AsyncRead for Watched {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_read(cx, buf);
        if result.is_ready() && self.activity.phase() == Phase::Idle {
            self.activity.enter(Phase::Receiving);
        }
        result
    }
}

impl AsyncWrite for Watched {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.activity.on_write(result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.activity.on_write(result)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    /// hyper flushes once it has written a whole response.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if matches!(self.activity.phase(), Phase::Sending(_)) {
            self.activity.enter(Phase::Idle);
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    fn in_phases(phases: &[Phase]) -> Connections {
        let mut connections = Connections::default();
        for phase in phases {
            let activity = connections.new_activity();
            activity.enter(*phase);
            connections.open.push((activity, tokio::spawn(pending())));
        }
        connections
    }

    #[tokio::test]
    async fn connections_that_wait_for_nothing_are_closed_first() {
        let start = Instant::now();
        let mut connections = in_phases(&[Phase::Handling, Phase::Sending(1), Phase::Receiving, Phase::Idle]);
        assert_eq!(connections.dispensable(start), Some(3));
        connections.open.pop();
        assert_eq!(connections.dispensable(start), None);
        assert_eq!(connections.dispensable(Instant::now() + GRACE), Some(2));
        connections.open.pop();
        assert_eq!(connections.dispensable(Instant::now() + GRACE), Some(0));
        assert_eq!([0, 224, RawFd::MAX].map(capacity), [4, 56, 256]);
    }

    #[tokio::test]
    async fn old_responses_give_way_to_new_ones() {
        let large = Phase::Sending(UNSENT_BYTES_MAX);
        let connections = in_phases(&[Phase::Idle, large, large, large]);
        connections.limit_unsent();
        tokio::task::yield_now().await;
        let closed: Vec<_> = connections
            .open
            .iter()
            .map(|(_, task)| task.is_finished())
            .collect();
        assert_eq!(closed, [false, true, false, false]);
    }

    #[tokio::test]
    async fn every_wait_for_the_client_ends() {
        for phase in [Phase::Receiving, Phase::Sending(1), Phase::Idle] {
            let activity = Connections::default().new_activity();
            *activity.state.lock() = (phase, Instant::now() - IDLE_TIMEOUT.max(WRITE_TIMEOUT));
            let limited = tokio::time::timeout(REQUEST_TIMEOUT, activity.limit(pending()));
            assert!(limited.await.is_ok(), "{phase:?}");
        }
    }
}
