//! An inbound gateway connection: announces this cluster's interest, and receives messages.
//!
//! The handshake, after TLS if it is configured:
//!
//! 1. This server sends INFO.
//! 2. The remote server sends CONNECT, and is authenticated. A CONNECT with `nj_raft_name` turns the connection into a
//!    raft channel.
//! 3. The remote server sends its INFO and a PING.
//! 4. This server gossips the addresses of other clusters, sends the interest of each account, and dials the remote
//!    cluster unless it already does.
//!
//! Interest belongs to the connection: nothing is stored, and all of it is sent again after a reconnect.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use natterjack_net::clock;
use natterjack_net::listen::{Incoming, Listener};
use natterjack_net::spawn::spawn_isolated;
use natterjack_proto::encode;
use natterjack_proto::route::{Forwarded, RouteConnect, RouteInfo, RouteOp};
use natterjack_text::go::quote;
use tokio::net::TcpStream;

use super::{Gateways, Inbound, channel};
use crate::broker::Broker;
use crate::conn::CloseReason;
use crate::link::api_interest::is_meta_request;
use crate::link::remote::{self, Dispatchers, check_version, log_closed};
use crate::link::{HandshakeOp, LinkHandler, Refused, ServerLink, read_loop, unquoted};
use crate::login::revalidate::admit_server;
use crate::login::unauthenticated::{ListenerGroup, Slot};
use crate::router::dispatcher::Dispatcher;
use crate::router::message::Via;
use crate::router::sub::{SubRef, Target};
use crate::router::trace::Link;

/// A request in the system account to which only servers with JetStream subscribe.
const STEP_DOWN: &[u8] = b"$JS.API.META.LEADER.STEPDOWN";

struct Task {
    broker: Arc<Broker>,
    gateways: Arc<Gateways>,
    link: ServerLink,
    inbound: Inbound,
    remote_name: String,
    dispatchers: Dispatchers,
    is_unregistered: bool,
}

/// Accepts gateway connections until shutdown.
pub(super) async fn accept(broker: Arc<Broker>, gateways: Arc<Gateways>, mut listener: Listener) {
    loop {
        let Incoming { stream, address, .. } = listener.next().await;
        let Some(unauthenticated_slot) = Slot::try_take(&broker, ListenerGroup::Gateways, address.ip())
        else {
            continue;
        };
        let (broker, gateways) = (Arc::clone(&broker), Arc::clone(&gateways));
        spawn_isolated(
            serve(broker, gateways, stream, address, unauthenticated_slot),
            || {},
        );
    }
}

async fn serve(
    broker: Arc<Broker>,
    gateways: Arc<Gateways>,
    stream: TcpStream,
    address: SocketAddr,
    unauthenticated_slot: Slot,
) {
    let mut link = gateways.open_link(&broker, stream, address);
    let label = link.conn.label();
    tracing::info!("{label} - Processing inbound gateway connection");
    let info = handshake(&broker, &gateways, &mut link).await;
    drop(unauthenticated_slot);
    let info = match info {
        Ok(Purpose::Gateway(info)) => info,
        Ok(Purpose::Raft(connect)) => {
            gateways.on_reachable(&broker, &connect.gateway);
            let served = Box::pin(channel::serve(&broker, &mut link, *connect)).await;
            return close(&broker, &link, served.err()).await;
        }
        Err(refused) => return close(&broker, &link, Some(refused)).await,
    };
    let (cluster, id) = (&info.gateway, &info.server_id);
    tracing::info!("{label} - Inbound gateway connection from {cluster:?} ({id}) registered");
    link.deadline = None;
    link.send_first_ping();
    link.conn.state.lock().connect.name.clone_from(id);
    let mut task = Task {
        inbound: Inbound {
            conn: Arc::clone(&link.conn),
            cluster: cluster.clone(),
        },
        remote_name: info.server_name.clone(),
        dispatchers: Dispatchers::default(),
        is_unregistered: false,
        broker,
        gateways,
        link,
    };
    task.register(&info);
    // Boxed, so that an unauthenticated connection holds no memory for this future.
    Box::pin(read_loop(&mut task)).await;
    task.unregister();
    task.link.finish(&task.broker).await;
}

/// Closes a connection that has not become a gateway.
async fn close(broker: &Broker, link: &ServerLink, refused: Option<Refused>) {
    if let Some(refused) = refused {
        link.refuse(refused);
    }
    log_closed(&link.conn, None);
    link.finish(broker).await;
}

/// What an authenticated server of another cluster has connected for.
enum Purpose {
    Gateway(Box<RouteInfo>),
    Raft(Box<RouteConnect>),
}

/// Runs TLS if it is configured, and sends INFO. Reads the remote server's CONNECT and, for a gateway, its INFO.
async fn handshake(
    broker: &Arc<Broker>,
    gateways: &Gateways,
    link: &mut ServerLink,
) -> Result<Purpose, Refused> {
    let tls = gateways.tls.load_full();
    Box::pin(Gateways::tls_handshake(link, tls.default.as_ref(), None)).await?;
    let mut line = Vec::new();
    gateways
        .info(broker, link.conn.io.local_address())
        .encode(&mut line);
    link.send(&line);
    link.flush();
    let deadline = clock::mono() + gateways.options.auth_timeout_ns;
    let on_timeout = Refused::with_error("Authentication Timeout", CloseReason::AuthenticationTimeout);
    let violation = || Refused::silent(CloseReason::ProtocolViolation);
    let mut is_authenticated = false;
    let before_login = broker.config.load().options.limits.pre_auth_bytes_max;
    let after_login = std::mem::replace(&mut link.handshake_bytes_max, before_login);
    loop {
        match link.read_handshake_op(deadline, &on_timeout).await? {
            HandshakeOp::Connect(json) if !is_authenticated => {
                let connect = RouteConnect::parse(&json).map_err(|_| violation())?;
                Box::pin(authenticate(broker, gateways, link, &connect)).await?;
                if !connect.nj_raft_name.is_empty() {
                    gateways.check_name(broker, link, &connect.nj_raft_name)?;
                    return Ok(Purpose::Raft(Box::new(connect)));
                }
                is_authenticated = true;
                // The INFO of a large cluster is long.
                link.handshake_bytes_max = after_login;
            }
            HandshakeOp::Info(json) if is_authenticated => {
                let info = RouteInfo::parse(&json).map_err(|_| violation())?;
                check_version(&info)?;
                gateways.check_name(broker, link, &info.server_name)?;
                return if info.gateway.is_empty() {
                    Err(violation())
                } else {
                    Ok(Purpose::Gateway(Box::new(info)))
                };
            }
            HandshakeOp::Error(text) => tracing::error!("{} - Gateway Error '{text}'", link.conn.label()),
            _ if is_authenticated => return Err(violation()),
            _ => return Err(Refused::unauthenticated()),
        }
    }
}

/// Authenticates the remote server, and rejects it unless its cluster is allowed.
async fn authenticate(
    broker: &Arc<Broker>,
    gateways: &Gateways,
    link: &mut ServerLink,
    connect: &RouteConnect,
) -> Result<(), Refused> {
    if !connect.lang.is_empty() || connect.gateway.is_empty() {
        let text = "attempted to connect to gateway port";
        return Err(Refused::with_error(text, CloseReason::IncorrectPort));
    }
    let options = &gateways.options;
    admit_server(broker, link, connect).await?;
    let is_other = *connect.gateway != *gateways.name();
    if !is_other || (options.reject_unknown && !gateways.is_configured(&connect.gateway)) {
        let name = quote(connect.gateway.as_bytes());
        tracing::error!("{} - Rejecting connection from gateway {name}", link.conn.label());
        let text = format!("Connection to gateway {:?} rejected", gateways.name());
        link.send(format!("-ERR '{text}'\r\n").as_bytes());
        return Err(Refused::silent(CloseReason::WrongGateway));
    }
    Ok(())
}

impl LinkHandler for Task {
    fn link(&mut self) -> &mut ServerLink {
        &mut self.link
    }

    fn on_op(&mut self, op: &RouteOp<'_>, shared: Option<&Bytes>) -> Result<(), Refused> {
        match op {
            RouteOp::Message(message) => self.on_message(message, shared),
            RouteOp::Ping => self.link.send(encode::PONG),
            RouteOp::Pong => self.link.on_pong(),
            RouteOp::Info { json } => {
                if let Ok(info) = RouteInfo::parse(json) {
                    self.gateways.on_gossip(&self.broker, &info);
                }
            }
            RouteOp::Err { text } => {
                tracing::error!("{} - Gateway Error '{}'", self.link.conn.label(), unquoted(text));
            }
            // Interest arrives on this server's outbound connection.
            RouteOp::Connect { .. } | RouteOp::Sub(_) | RouteOp::Unsub(_) => {
                return Err(Refused::silent(CloseReason::ProtocolViolation));
            }
            _ => {}
        }
        Ok(())
    }

    fn dispatchers(&mut self) -> impl Iterator<Item = &mut Dispatcher> + Send {
        self.dispatchers.iter_mut()
    }
}

impl Task {
    /// Registers the connection, announces this cluster's interest, and dials the other cluster in return.
    fn register(&self, info: &RouteInfo) {
        self.gateways.gossip_all(&self.link.conn, &info.gateway);
        {
            let mut inbound = self.gateways.inbound.lock();
            for account in self.broker.accounts.all() {
                if let Some(interest) = account.gateways.get() {
                    interest.attach(&self.link.conn);
                }
            }
            inbound.push(self.inbound.clone());
            // Servers that joined this cluster during the handshake are in neither the first INFO nor an update.
            let has_other_servers = self.gateways.known.lock().local_urls().next().is_some();
            if has_other_servers {
                self.gateways.send_info(&self.broker, &self.link.conn);
            }
        }
        self.link.flush();
        self.gateways
            .discover(&self.broker, &info.gateway, &info.gateway_urls, false);
        self.gateways.register_peers(&self.broker, info, None);
        self.gateways.on_reachable(&self.broker, &info.gateway);
    }

    /// Whether the other cluster runs a separate JetStream, and so answers its clients' API requests itself.
    fn has_separate_jetstream(&self) -> bool {
        let (broker, cluster) = (&self.broker, &self.inbound.cluster);
        if broker
            .jetstream()
            .is_some_and(|jetstream| jetstream.shares_meta_group(cluster))
        {
            return false;
        }
        let Some(system) = broker.accounts.get(broker.system_account()) else {
            return false;
        };
        let found = system.sublist.read().matches(STEP_DOWN);
        let is_theirs =
            |sub: &SubRef| matches!(&sub.0.target, Target::Gateway(to) if to.gateway.cluster == *cluster);
        found.plain.iter().any(is_theirs)
    }

    fn on_message(&mut self, message: &Forwarded<'_>, shared: Option<&Bytes>) {
        if is_meta_request(message.subject) && self.has_separate_jetstream() {
            return;
        }
        let (broker, conn) = (&self.broker, &self.link.conn);
        let find = || remote::lookup_account(broker, conn, message.account, message.subject);
        let Some(dispatcher) = self.dispatchers.get_or_create(broker, message.account, find) else {
            return;
        };
        if let Some(interest) = dispatcher.account.gateways.get() {
            interest.received.add_one(message.body.len());
        }
        let server_name = &self.remote_name;
        dispatcher.route_forwarded(Link::Gateway { conn, server_name }, message, shared, Via::Gateway);
    }

    /// Unregisters the connection.
    fn unregister(&mut self) {
        if std::mem::replace(&mut self.is_unregistered, true) {
            return;
        }
        let conn = &self.link.conn;
        self.gateways
            .inbound
            .lock()
            .retain(|other| !Arc::ptr_eq(&other.conn, conn));
        for account in self.broker.accounts.all() {
            if let Some(interest) = account.gateways.get() {
                interest.detach(conn);
            }
        }
        log_closed(conn, Some(&self.remote_name));
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        // Also unregisters after a panic.
        if !self.is_unregistered {
            self.unregister();
            self.link.conn.io.shutdown();
        }
    }
}
