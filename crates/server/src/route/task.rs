//! Task of a route: handshake, then the other server's interest and messages until the connection ends.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use natterjack_auth::access::Action;
use natterjack_config::cluster::{PING_INTERVAL_NS_MAX, RouteUrl};
use natterjack_proto::encode;
use natterjack_proto::route::{Forwarded, Interest, RouteOp};
use tokio::net::TcpStream;
use tokio::sync::oneshot;

use super::link::{RemoteSub, Route};
use super::members::Slot;
use super::{Begun, Cluster};
use crate::account::uncounted::is_counted_on_route;
use crate::conn::{CloseReason, Kind};
use crate::remote::{self, Lanes, RemoteSubs, Timers, opened};
use crate::router::lane::Lane;
use crate::router::message::Via;
use crate::router::sub::Sub;
use crate::router::trace::Link;
use crate::server::Server;
use crate::server_link::{Refused, ServerLink, Speaker, converse, line_of, unquoted};
use crate::{clock, unauthenticated};

/// Which side opened a connection.
pub(super) enum Origin {
    /// The remote server. It already has this server's INFO, unless TLS comes first.
    Accepted {
        /// When it connected.
        at_ns: u64,
        /// Counts the connection as unauthenticated until its CONNECT is accepted.
        counted: Option<unauthenticated::Slot>,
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
        reached: Option<oneshot::Sender<Reached>>,
    },
}

/// The outcome of dialling another server.
pub(super) enum Reached {
    /// A route to the server with this id is established.
    Ready(String),
    /// The server with this id already had a route in the slot.
    Known(String),
    /// The connection leads to this server itself.
    Oneself,
    /// The connection closed during the handshake.
    Lost,
}

pub(super) struct Task {
    pub(super) server: Arc<Server>,
    pub(super) cluster: Arc<Cluster>,
    pub(super) link: ServerLink,
    pub(super) origin: Origin,
    pub(super) begun: Begun,
    /// Set once the handshake is over.
    pub(super) route: Option<Arc<Route>>,
    lanes: Lanes,
    subs: RemoteSubs,
}

/// Serves one route until it ends.
pub(super) async fn serve(
    server: Arc<Server>,
    cluster: Arc<Cluster>,
    stream: TcpStream,
    address: SocketAddr,
    origin: Origin,
    begun: Begun,
) {
    let local = stream.local_addr().ok();
    let mut task = Task::new(server, cluster, stream, address, origin, begun);
    // Boxed, like `read_loop` below, so that an idle connection holds no memory for these futures.
    if Box::pin(task.encrypt()).await {
        task.greet(local);
        tracing::info!("{} - Route connection created", task.link.conn.label());
        match task.await_login().await {
            Ok(None) => Box::pin(converse(&mut task)).await,
            Ok(Some(connect)) => {
                if let Err(refused) = Box::pin(task.serve_channel(connect)).await {
                    task.link.refuse(refused);
                }
            }
            Err(refused) => task.link.refuse(refused),
        }
    }
    task.leave();
    task.link.finish(&task.server).await;
}

/// The account of a protocol line: that of a dedicated route, or else the one `named` in the line.
fn account_name<'a>(slot: Option<&'a Slot>, named: &'a [u8]) -> &'a [u8] {
    match slot {
        Some(Slot::Account(name)) => name.as_bytes(),
        _ => named,
    }
}

impl Speaker for Task {
    fn link(&mut self) -> &mut ServerLink {
        &mut self.link
    }

    fn on_op(&mut self, op: &RouteOp<'_>, shared: Option<&Bytes>) -> Result<(), Refused> {
        match op {
            RouteOp::Connect { json } => self.on_connect(json),
            RouteOp::Info { json } => self.on_info(json),
            RouteOp::Ping => {
                self.link.say(encode::PONG);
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
            RouteOp::Sub(interest) => self.registered().map(|route| self.on_interest(&route, interest)),
            RouteOp::Unsub(interest) => self.registered().map(|_| self.on_interest_gone(interest)),
            RouteOp::Message(message) => self.on_message(message, shared),
            _ => Ok(()),
        }
    }

    fn lanes(&mut self) -> impl Iterator<Item = &mut Lane> + Send {
        self.lanes.all()
    }
}

impl Task {
    pub(super) fn new(
        server: Arc<Server>,
        cluster: Arc<Cluster>,
        stream: TcpStream,
        address: SocketAddr,
        origin: Origin,
        begun: Begun,
    ) -> Self {
        let options = cluster.current();
        let ping_max = options.ping_max.unwrap_or(server.options.limits.ping_max);
        // Without `cluster.ping_interval`, a shorter top-level `ping_interval` applies.
        let interval_ns = match options.ping_interval_ns {
            PING_INTERVAL_NS_MAX => server.options.limits.ping_interval_ns.min(PING_INTERVAL_NS_MAX),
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
            writes: options.writes(),
        };
        let mut link = opened(&server, stream, address, Kind::Route, timers);
        link.rtt_thresholds = options.rtt_thresholds;
        Self {
            link,
            begun,
            route: None,
            lanes: Lanes::default(),
            subs: RemoteSubs::default(),
            server,
            cluster,
            origin,
        }
    }

    /// Returns the route, or an error if the handshake is not complete.
    fn registered(&self) -> Result<Arc<Route>, Refused> {
        self.route
            .clone()
            .ok_or(Refused::silently(CloseReason::ProtocolViolation))
    }

    pub(super) fn report(&mut self, outcome: Reached) {
        if let Origin::Dialled { reached, .. } = &mut self.origin
            && let Some(reached) = reached.take()
        {
            let _nobody_waits = reached.send(outcome);
        }
    }

    fn on_pong(&mut self) {
        self.link.on_pong();
        if let Some(route) = &self.route {
            let id = route.remote_id.clone();
            self.report(Reached::Ready(id));
        }
    }

    fn on_interest(&mut self, route: &Arc<Route>, interest: &Interest<'_>) {
        let key = line_of(interest);
        if let Some(sub) = self.subs.get(&key) {
            sub.reweigh(interest.weight);
            return;
        }
        if !route.allows(Action::Subscribe, interest.subject, interest.queue) {
            return;
        }
        let (conn, name) = (&self.link.conn, account_name(Some(&route.slot), interest.account));
        let Some(account) = remote::account_of_interest(&self.server, conn, name, interest.subject) else {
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

    fn on_interest_gone(&mut self, interest: &Interest<'_>) {
        if let (true, Some(route)) = (self.subs.end(&line_of(interest)), &self.route)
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
        let (server, conn) = (&self.server, &self.link.conn);
        let find = || remote::account(server, conn, account_name(slot, message.account), message.subject);
        let Some(lane) = self.lanes.of(server, message.account, find) else {
            return Ok(());
        };
        let via = Via::Route {
            origin: message.origin,
        };
        lane.take(Link::Route(route), message, shared, via);
        Ok(())
    }

    /// Unregisters the route.
    fn leave(&mut self) {
        let reason = self
            .link
            .conn
            .facts
            .lock()
            .reason
            .unwrap_or(CloseReason::ClientClosed);
        if let Some(route) = self.route.take() {
            self.cluster.remove(&self.server, &route);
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
        self.subs.end_all();
        self.report(Reached::Lost);
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        // Also unregisters after a panic.
        if self.route.is_some() {
            self.leave();
            self.link.conn.io.shutdown();
        }
    }
}
