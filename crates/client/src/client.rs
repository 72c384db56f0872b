//! The connection handle. Clones share the connection, which closes when the last clone and all subscriptions are
//! dropped.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use natterjack_proto::Info;
use natterjack_subject::Filter;
use natterjack_subject::names::nuid;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio::time::timeout;

use crate::connection::conn;
use crate::connection::connect::connect_any;
use crate::connection::shared::{Phase, Shared, Sink, SubscriptionEntry, Waiter};
use crate::error::{ConnectError, FlushError, PublishError, RequestError, SubscribeError};
use crate::event::{Event, Events};
use crate::headers::HeaderBlock;
use crate::message::Message;
use crate::net::address::Server;
use crate::options::{ConnectOptions, Observer};
use crate::publish::{Outgoing, outgoing};
use crate::reply::PendingReply;
use crate::statistics::Statistics;
use crate::subscription::Subscription;

/// A connection to NATS. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Client {
    handle: Arc<Handle>,
}

/// Closes the connection when the last clone is dropped.
#[derive(Debug)]
struct Handle {
    shared: Arc<Shared>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shared.close();
        // `main` may return now and take the connection task with it, so write from this thread.
        self.shared.write_blocking();
    }
}

/// The connection state of a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum State {
    /// The first connection has not been established yet.
    Pending,
    /// The client is connected.
    Connected,
    /// The connection was lost, or the client is closed.
    Disconnected,
}

/// Connects to `servers` with default options: one address, or several separated by commas.
///
/// # Errors
/// As [`ConnectOptions::connect`].
pub async fn connect(servers: impl AsRef<str>) -> Result<Client, ConnectError> {
    ConnectOptions::new().connect(servers).await
}

/// Connects to `servers` with `options`.
///
/// # Errors
/// As [`ConnectOptions::connect`].
pub async fn connect_with_options(
    servers: impl AsRef<str>,
    options: ConnectOptions,
) -> Result<Client, ConnectError> {
    options.connect(servers).await
}

/// Calls `observer` for each event until the client is closed.
async fn observe(mut events: Events, observer: Observer) {
    while let Some(event) = events.next().await {
        let is_last = event == Event::Closed;
        (observer.0)(event).await;
        if is_last {
            return;
        }
    }
}

impl ConnectOptions {
    /// Connects to `servers`: one address, or several separated by commas, which are tried in order. An address is
    /// `[nats|tls|ws|wss://][user:password@|token@]host[:port]`.
    ///
    /// # Errors
    /// [`ConnectError`] of the last address tried.
    pub async fn connect(mut self, servers: impl AsRef<str>) -> Result<Client, ConnectError> {
        // Cloned options share this `Arc`, but each client needs its own peer certificates.
        self.tls.peer = Arc::default();
        let servers = Server::parse_list(servers.as_ref())?;
        let (phase, ready) = match connect_any(&servers, &self).await {
            Ok(ready) => (Phase::Connected, Some(ready)),
            Err(_) if self.retry_initial => (Phase::Reconnecting, None),
            Err(error) => return Err(error),
        };
        let info = ready.as_ref().map(|ready| ready.info.as_ref().clone());
        let observer = self.observer.clone();
        let shared = Shared::new(self, phase, info.unwrap_or_default());
        if let Some(observer) = observer {
            let events = Events(shared.events.subscribe());
            drop(tokio::spawn(observe(events, observer)));
        }
        if phase == Phase::Connected {
            shared.report(Event::Connected);
        }
        let first = ready.map(|ready| conn::attach(&shared, ready));
        // The task runs until the client is closed.
        drop(tokio::spawn(conn::run(Arc::clone(&shared), servers, first)));
        let handle = Arc::new(Handle { shared });
        Ok(Client { handle })
    }
}

impl Client {
    /// Connects with default options.
    ///
    /// # Errors
    /// As [`ConnectOptions::connect`].
    pub async fn connect(servers: impl AsRef<str>) -> Result<Self, ConnectError> {
        ConnectOptions::new().connect(servers).await
    }

    pub(crate) fn shared(&self) -> &Shared {
        &self.handle.shared
    }

    /// The latest `INFO` received from the server.
    #[must_use]
    pub fn server_info(&self) -> Arc<Info> {
        Arc::clone(&self.shared().state.lock().info)
    }

    /// Subscribes to connection events from now on.
    #[must_use]
    pub fn events(&self) -> Events {
        Events(self.shared().events.subscribe())
    }

    /// The default timeout for requests.
    #[must_use]
    pub fn request_timeout(&self) -> Duration {
        self.shared().options.request_timeout
    }

    /// The same as [`request_timeout`](Self::request_timeout).
    #[must_use]
    pub fn timeout(&self) -> Duration {
        self.request_timeout()
    }

    /// Whether the server's version is at least the given one; `false` if the version is unknown.
    #[must_use]
    pub fn is_server_compatible(&self, major: u64, minor: u64, patch: u64) -> bool {
        let info = self.server_info();
        let version = info.version.split(['-', '+']).next().unwrap_or_default();
        let mut parts = version.split('.').map_while(|part| part.parse::<u64>().ok());
        let Some(first) = parts.next() else {
            return false;
        };
        (first, parts.next().unwrap_or(0), parts.next().unwrap_or(0)) >= (major, minor, patch)
    }

    /// Traffic counters, accumulated across reconnects.
    #[must_use]
    pub fn statistics(&self) -> Arc<Statistics> {
        Arc::clone(&self.shared().statistics)
    }

    /// The server's maximum size of headers plus payload, in bytes.
    #[must_use]
    pub fn max_payload(&self) -> usize {
        usize::try_from(self.shared().state.lock().info.max_payload).unwrap_or(0)
    }

    /// The server's certificate chain in DER, leaf first; empty without TLS.
    #[must_use]
    pub fn server_certificates(&self) -> Vec<Vec<u8>> {
        let peer = self.shared().options.tls.peer.lock();
        peer.iter().map(|certificate| certificate.to_vec()).collect()
    }

    /// The current connection state.
    #[must_use]
    pub fn connection_state(&self) -> State {
        match self.is_connected() {
            true => State::Connected,
            false if self.shared().statistics.connects.load(Ordering::Relaxed) == 0 => State::Pending,
            false => State::Disconnected,
        }
    }

    /// Drops the connection and reconnects, e.g. to use new credentials or to rebalance clients across servers.
    pub fn force_reconnect(&self) {
        if self.is_connected() {
            self.shared().reconnect_requested.notify_one();
        }
    }

    /// Returns a new, unique inbox subject for replies.
    #[must_use]
    pub fn new_inbox(&self) -> String {
        format!(
            "{}.{}",
            self.shared().options.inbox_prefix,
            nuid(&mut rand::random)
        )
    }

    /// Subscribes to `subject`, which may have wildcards.
    ///
    /// # Errors
    /// [`SubscribeError`].
    pub async fn subscribe(&self, subject: impl AsRef<str>) -> Result<Subscription, SubscribeError> {
        self.subscribe_bounded(
            subject.as_ref(),
            None,
            self.shared().options.subscription_messages,
        )
    }

    /// Subscribes as a member of a queue group. Each message is delivered to one member of the group.
    ///
    /// # Errors
    /// [`SubscribeError`].
    pub async fn queue_subscribe(
        &self,
        subject: impl AsRef<str>,
        queue: impl AsRef<str>,
    ) -> Result<Subscription, SubscribeError> {
        let queue = queue.as_ref();
        if queue.is_empty() || queue.contains([' ', '\t', '\r', '\n']) {
            return Err(SubscribeError::Queue);
        }
        self.subscribe_bounded(
            subject.as_ref(),
            Some(queue),
            self.shared().options.subscription_messages,
        )
    }

    /// Subscribes with a buffer of at most `messages`.
    pub(crate) fn subscribe_bounded(
        &self,
        subject: &str,
        queue: Option<&str>,
        messages: usize,
    ) -> Result<Subscription, SubscribeError> {
        Filter::parse(subject.as_bytes())?;
        let (sender, receiver) = mpsc::channel(messages);
        let dropped = Arc::new(AtomicU64::new(0));
        let entry = SubscriptionEntry {
            subject: subject.into(),
            queue: queue.map(Into::into),
            sink: Sink::Queue(sender),
            max: None,
            delivered: 0,
            delivered_earlier: 0,
            dropped: Arc::clone(&dropped),
            dropping: false,
        };
        let sid = self.shared().subscribe(entry).ok_or(SubscribeError::Closed)?;
        Ok(Subscription {
            client: self.clone(),
            sid,
            queue: receiver,
            dropped,
        })
    }

    /// Sends a request and waits for the first reply.
    ///
    /// # Errors
    /// [`RequestError`]; [`RequestError::NoResponders`] if the subject has no subscribers.
    pub async fn request(
        &self,
        subject: impl AsRef<str>,
        payload: impl AsRef<[u8]>,
    ) -> Result<Message, RequestError> {
        self.request_with_headers(subject, &HeaderBlock::new(), payload)
            .await
    }

    /// Sends a request with headers and waits for the first reply.
    ///
    /// # Errors
    /// As [`Client::request`].
    pub async fn request_with_headers(
        &self,
        subject: impl AsRef<str>,
        headers: &HeaderBlock,
        payload: impl AsRef<[u8]>,
    ) -> Result<Message, RequestError> {
        let headers = headers.to_bytes();
        let message = outgoing(subject.as_ref(), None, &headers, payload.as_ref());
        self.start_request(message, None)
            .await?
            .wait(self.request_timeout())
            .await
    }

    /// Sends a request without waiting for the reply. Releases the permit, if any, when the reply arrives or the caller
    /// stops waiting.
    pub(crate) async fn start_request(
        &self,
        message: Outgoing<'_>,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Result<PendingReply, PublishError> {
        let prefix = self.reply_prefix().ok_or(PublishError::Closed)?;
        let (sender, receiver) = oneshot::channel();
        let token = {
            let mut state = self.shared().state.lock();
            state.token += 1;
            let token = state.token;
            let waiter = Waiter {
                reply: sender,
                _permit: permit,
            };
            state.waiters.insert(token, waiter);
            token
        };
        let pending = PendingReply {
            client: self.clone(),
            token,
            receiver,
        };
        let reply = format!("{prefix}.{token}");
        let message = Outgoing {
            reply: Some(&reply),
            ..message
        };
        self.enqueue_request(&message).await?;
        Ok(pending)
    }

    /// The prefix of the multiplexed reply inbox. The first request subscribes to it.
    fn reply_prefix(&self) -> Option<Arc<str>> {
        if let Some(prefix) = &self.shared().state.lock().reply_prefix {
            return Some(Arc::clone(prefix));
        }
        let prefix: Arc<str> = self.new_inbox().into();
        let entry = SubscriptionEntry {
            subject: format!("{prefix}.*").into(),
            queue: None,
            sink: Sink::Replies,
            max: None,
            delivered: 0,
            delivered_earlier: 0,
            dropped: Arc::default(),
            dropping: false,
        };
        let sid = self.shared().subscribe(entry)?;
        let mut state = self.shared().state.lock();
        // Two first requests can race. The loser uses the winner's inbox and unsubscribes from its own.
        if let Some(first) = &state.reply_prefix {
            let first = Arc::clone(first);
            drop(state);
            self.shared().send_unsub(sid);
            self.shared().remove_subscription(sid);
            return Some(first);
        }
        state.reply_prefix = Some(Arc::clone(&prefix));
        Some(prefix)
    }

    /// Waits until the server has processed everything sent so far.
    ///
    /// # Errors
    /// [`FlushError`].
    pub async fn flush(&self) -> Result<(), FlushError> {
        let (sender, pong) = oneshot::channel();
        {
            let mut state = self.shared().state.lock();
            if state.phase == Phase::Closed {
                return Err(FlushError::Closed);
            }
            state.queue_ping(Some(sender));
        }
        self.shared().write_ready.notify_one();
        let max_wait = self.request_timeout();
        match timeout(max_wait, pong).await {
            Err(_) => Err(FlushError::Timeout(max_wait)),
            Ok(Err(_)) => Err(FlushError::Disconnected),
            Ok(Ok(())) => Ok(()),
        }
    }

    /// Unsubscribes from everything, receives the messages already sent by the server, flushes, and closes.
    /// Subscriptions yield their queued messages and then end. To reply to those messages first, call
    /// [`Subscription::drain`] before this.
    ///
    /// # Errors
    /// [`FlushError`] if the server does not confirm; the client is closed anyway.
    pub async fn drain(&self) -> Result<(), FlushError> {
        let sids: Vec<u64> = self.shared().state.lock().subscriptions.keys().copied().collect();
        for sid in sids {
            self.shared().send_unsub(sid);
        }
        let flushed = self.flush().await;
        self.shared().close();
        flushed
    }

    /// Flushes and closes the connection. Subscriptions end; later calls fail.
    pub async fn close(&self) {
        // A disconnected client cannot flush.
        if self.is_connected() {
            drop(self.flush().await);
        }
        self.shared().close();
    }

    /// Whether the client is currently connected.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.shared().state.lock().phase == Phase::Connected
    }
}
