//! Task of a route: handshake, then the other server's interest and messages until the connection ends.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use natterjack_auth::access::Action;
use natterjack_config::cluster::{PING_INTERVAL_NS_MAX, RouteUrl};
use natterjack_net::clock;
use natterjack_proto::encode;
use natterjack_proto::route::{Forwarded, Interest, RouteOp};
use tokio::net::TcpStream;
use tokio::sync::oneshot;

use super::link::{RemoteSub, Route};
use super::members::Slot;
use super::{Cluster, HandshakeSettings};
use crate::account::uncounted::is_counted_on_route;
use crate::broker::Broker;
use crate::conn::{CloseReason, Kind};
use crate::link::remote::{self, Dispatchers, RemoteSubs, Timers, open_tcp_link};
use crate::link::{LinkHandler, Refused, ServerLink, read_loop, remote_sub_key, unquoted};
use crate::login::unauthenticated;
use crate::router::dispatcher::Dispatcher;
use crate::router::message::Via;
use crate::router::sub::Sub;
use crate::router::trace::Link;

/// Which side opened a connection.
pub(super) enum Origin {
    /// The remote server. It already has this server's INFO, unless TLS comes first.
    Accepted {
        /// When it connected.
        at_ns: u64,
        /// Counts the connection as unauthenticated until its CONNECT is accepted.
        unauthenticated_slot: Option<unauthenticated::Slot>,
    },
    /// This server.
    Dialled {
        /// The URL that was dialled.
        url: RouteUrl,
        /// The pool slot to fill.
        slot: Slot,
        /// Whether the configuration names the other server.
        is_configured: bool,
        /// Receives the outcome.
        outcome_tx: Option<oneshot::Sender<DialOutcome>>,
    },
}

/// The outcome of dialling another server.
pub(super) enum DialOutcome {
    /// A route to the server with this id is established.
    Established(String),
    /// The server with this id already had a route in the slot.
    Duplicate(String),
    /// The connection leads to this server itself.
    SelfConnect,
    /// The connection closed during the handshake.
    Lost,
}

pub(super) struct Task {
    pub(super) broker: Arc<Broker>,
    pub(super) cluster: Arc<Cluster>,
    pub(super) link: ServerLink,
    pub(super) origin: Origin,
    pub(super) settings: HandshakeSettings,
    /// Set once the handshake is over.
    pub(super) route: Option<Arc<Route>>,
    dispatchers: Dispatchers,
    subs: RemoteSubs,
}

/// Serves one route until it ends.
pub(super) async fn serve(
    broker: Arc<Broker>,
    cluster: Arc<Cluster>,
    stream: TcpStream,
    address: SocketAddr,
    origin: Origin,
    settings: HandshakeSettings,
) {
    let local = stream.local_addr().ok();
    let mut task = Task::new(broker, cluster, stream, address, origin, settings);
    // Boxed, like `read_loop` below, so that an idle connection holds no memory for these futures.
    if Box::pin(task.tls_handshake()).await {
        task.send_greeting(local);
        tracing::info!("{} - Route connection created", task.link.conn.label());
        match task.await_login().await {
            Ok(None) => Box::pin(read_loop(&mut task)).await,
            Ok(Some(connect)) => {
                if let Err(refused) = Box::pin(task.serve_channel(connect)).await {
                    task.link.refuse(refused);
                }
            }
            Err(refused) => task.link.refuse(refused),
        }
    }
    task.unregister();
    task.link.finish(&task.broker).await;
}

/// The account of a protocol line: that of a dedicated route, or else the one `named` in the line.
fn account_name<'a>(slot: Option<&'a Slot>, named: &'a [u8]) -> &'a [u8] {
    match slot {
        Some(Slot::Account(name)) => name.as_bytes(),
        _ => named,
    }
}

impl LinkHandler for Task {
    fn link(&mut self) -> &mut ServerLink {
        &mut self.link
    }

    fn on_op(&mut self, op: &RouteOp<'_>, shared: Option<&Bytes>) -> Result<(), Refused> {
        match op {
            RouteOp::Connect { json } => self.on_connect(json),
            RouteOp::Info { json } => self.on_info(json),
            RouteOp::Ping => {
                self.link.send(encode::PONG);
                Ok(())
            }
            RouteOp::Pong => {
                self.on_pong();
                Ok(())
            }
            RouteOp::Err { text } => {
                let text = unquoted(text);
                tracing::error!("{} - Route Error '{text}'", self.link.conn.label());
                self.link.conn.close(CloseReason::ParseError);
                Ok(())
            }
            RouteOp::Sub(interest) => self.registered().map(|route| self.on_sub(&route, interest)),
            RouteOp::Unsub(interest) => self.registered().map(|_| self.on_unsub(interest)),
            RouteOp::Message(message) => self.on_message(message, shared),
            _ => Ok(()),
        }
    }

    fn dispatchers(&mut self) -> impl Iterator<Item = &mut Dispatcher> + Send {
        self.dispatchers.iter_mut()
    }
}

impl Task {
    pub(super) fn new(
        broker: Arc<Broker>,
        cluster: Arc<Cluster>,
        stream: TcpStream,
        address: SocketAddr,
        origin: Origin,
        settings: HandshakeSettings,
    ) -> Self {
        let options = cluster.current();
        let ping_max = options.ping_max.unwrap_or(broker.options.limits.ping_max);
        // Without `cluster.ping_interval`, a shorter top-level `ping_interval` applies.
        let interval_ns = match options.ping_interval_ns {
            PING_INTERVAL_NS_MAX => broker.options.limits.ping_interval_ns.min(PING_INTERVAL_NS_MAX),
            own => own,
        };
        let waited_ns = match origin {
            Origin::Accepted { at_ns, .. } => clock::mono().saturating_sub(at_ns),
            Origin::Dialled { .. } => 0,
        };
        let timers = Timers {
            ping_interval_ns: interval_ns,
            ping_max,
            handshake_ns: options.auth_timeout_ns.saturating_sub(waited_ns),
            writes: options.write_policy(),
        };
        let mut link = open_tcp_link(&broker, stream, address, Kind::Route, timers);
        link.rtt_thresholds = options.rtt_thresholds;
        Self {
            link,
            settings,
            route: None,
            dispatchers: Dispatchers::default(),
            subs: RemoteSubs::default(),
            broker,
            cluster,
            origin,
        }
    }

    /// Returns the route, or an error if the handshake is not complete.
    fn registered(&self) -> Result<Arc<Route>, Refused> {
        self.route
            .clone()
            .ok_or(Refused::silent(CloseReason::ProtocolViolation))
    }

    pub(super) fn report(&mut self, outcome: DialOutcome) {
        if let Origin::Dialled {
            outcome_tx: sender, ..
        } = &mut self.origin
            && let Some(sender) = sender.take()
        {
            let _receiver_dropped = sender.send(outcome);
        }
    }

    fn on_pong(&mut self) {
        self.link.on_pong();
        if let Some(route) = &self.route {
            let id = route.remote_id.clone();
            self.report(DialOutcome::Established(id));
        }
    }

    fn on_sub(&mut self, route: &Arc<Route>, interest: &Interest<'_>) {
        let key = remote_sub_key(interest);
        if let Some(sub) = self.subs.get(&key) {
            sub.set_weight(interest.weight);
            return;
        }
        if !route.allows(Action::Subscribe, interest.subject, interest.queue) {
            return;
        }
        let (conn, name) = (&self.link.conn, account_name(Some(&route.slot), interest.account));
        let Some(account) = remote::account_or_placeholder(&self.broker, conn, name, interest.subject) else {
            return;
        };
        let sub = Sub::remote(
            interest.subject,
            interest.queue,
            RemoteSub {
                route: Arc::clone(route),
                weight: interest.weight.into(),
                origin: interest.origin.map(Into::into),
            },
        );
        if self.subs.add(key, account, sub) && is_counted_on_route(interest.subject) {
            route.subscriptions.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn on_unsub(&mut self, interest: &Interest<'_>) {
        if let (true, Some(route)) = (self.subs.remove(&remote_sub_key(interest)), &self.route)
            && is_counted_on_route(interest.subject)
        {
            route.subscriptions.fetch_sub(1, Ordering::Relaxed);
        }
    }

    fn on_message(&mut self, message: &Forwarded<'_>, shared: Option<&Bytes>) -> Result<(), Refused> {
        let Some(route) = &self.route else {
            return self.registered().map(drop);
        };
        // A wildcard that may be announced can match subjects that may not be imported.
        if !route.allows(Action::Publish, message.subject, None) {
            return Ok(());
        }
        let slot = Some(&route.slot);
        let (broker, conn) = (&self.broker, &self.link.conn);
        let find =
            || remote::lookup_account(broker, conn, account_name(slot, message.account), message.subject);
        let Some(dispatcher) = self.dispatchers.get_or_create(broker, message.account, find) else {
            return Ok(());
        };
        let via = Via::Route {
            origin: message.origin,
        };
        dispatcher.route_forwarded(Link::Route(route), message, shared, via);
        Ok(())
    }

    /// Unregisters the route.
    fn unregister(&mut self) {
        let reason = self
            .link
            .conn
            .state
            .lock()
            .reason
            .unwrap_or(CloseReason::ClientClosed);
        if let Some(route) = self.route.take() {
            self.cluster.remove(&self.broker, &route);
            let name = &route.remote_name;
            tracing::info!(
                "{} - Router connection closed: {} - Remote: {name}",
                self.link.conn.label(),
                reason.text()
            );
        } else {
            tracing::info!(
                "{} - Router connection closed: {}",
                self.link.conn.label(),
                reason.text()
            );
        }
        self.subs.remove_all();
        self.report(DialOutcome::Lost);
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        // Also unregisters after a panic.
        if self.route.is_some() {
            self.unregister();
            self.link.conn.io.shutdown();
        }
    }
}
