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

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use natterjack_proto::encode;
use natterjack_proto::quote::quote;
use natterjack_proto::route::{Forwarded, RouteConnect, RouteInfo, RouteOp};

use super::interest::asks_cluster;
use super::{Gateways, Inbound, channel, log_end};
use crate::clock;
use crate::conn::CloseReason;
use crate::listen::{Incoming, Listener};
use crate::login::revalidate::admit_server;
use crate::peers::legacy::{self, Arrival};
use crate::remote::{self, Lanes};
use crate::router::lane::Lane;
use crate::router::message::Via;
use crate::router::sub::{SubRef, Target};
use crate::router::trace::Link;
use crate::server::Server;
use crate::server_link::{Heard, Refused, ServerLink, Speaker, converse, unquoted};
use crate::spawn::contained;
use crate::unauthenticated::{Ports, Slot};

/// A request in the system account to which only servers with JetStream subscribe.
const STEP_DOWN: &[u8] = b"$JS.API.META.LEADER.STEPDOWN";

struct Task {
    server: Arc<Server>,
    gateways: Arc<Gateways>,
    link: ServerLink,
    inbound: Inbound,
    remote_name: String,
    lanes: Lanes,
    is_over: bool,
}

/// Accepts gateway connections until shutdown.
pub(super) async fn accept(server: Arc<Server>, gateways: Arc<Gateways>, mut listener: Listener) {
    loop {
        let Incoming { stream, address, .. } = listener.next().await;
        let Some(counted) = Slot::try_take(&server, Ports::Gateways, address.ip()) else {
            continue;
        };
        let (server, gateways) = (Arc::clone(&server), Arc::clone(&gateways));
        let arrival = Arrival {
            stream,
            address,
            counted,
        };
        contained(serve(server, gateways, arrival), || {});
    }
}

async fn serve(server: Arc<Server>, gateways: Arc<Gateways>, arrival: Arrival) {
    let mut line = Vec::new();
    if gateways.tls.load().all.is_none() {
        gateways
            .info(&server, arrival.stream.local_addr().ok())
            .encode(&mut line);
    }
    let deadline = clock::mono() + gateways.options.auth_timeout_ns;
    let limit = Duration::from_nanos(gateways.options.auth_timeout_ns);
    let Some(arrival) = legacy::divert(&server, arrival, &line, limit).await else {
        return;
    };
    let mut link = gateways.opened(&server, arrival.stream, arrival.address);
    let label = link.conn.label();
    tracing::info!("{label} - Processing inbound gateway connection");
    let info = shake(&server, &gateways, &mut link, deadline).await;
    drop(arrival.counted);
    let info = match info {
        Ok(Purpose::Gateway(info)) => info,
        Ok(Purpose::Raft(connect)) => {
            let served = Box::pin(channel::serve(&server, &mut link, *connect)).await;
            return end(&server, &link, served.err()).await;
        }
        Err(refused) => return end(&server, &link, Some(refused)).await,
    };
    let (cluster, id) = (&info.gateway, &info.server_id);
    tracing::info!("{label} - Inbound gateway connection from {cluster:?} ({id}) registered");
    link.deadline = None;
    link.probe();
    link.conn.facts.lock().connect.name.clone_from(id);
    let mut task = Task {
        inbound: Inbound {
            conn: Arc::clone(&link.conn),
            cluster: cluster.clone(),
        },
        remote_name: info.server_name.clone(),
        lanes: Lanes::default(),
        is_over: false,
        server,
        gateways,
        link,
    };
    task.join(&info);
    // Boxed, so that an unauthenticated connection holds no memory for this future.
    Box::pin(converse(&mut task)).await;
    task.leave();
    task.link.finish(&task.server).await;
}

/// Closes a connection that has not become a gateway.
async fn end(server: &Server, link: &ServerLink, refused: Option<Refused>) {
    if let Some(refused) = refused {
        link.refuse(refused);
    }
    log_end(&link.conn, None);
    link.finish(server).await;
}

/// What an authenticated server of another cluster has connected for.
enum Purpose {
    Gateway(Box<RouteInfo>),
    Raft(Box<RouteConnect>),
}

/// Runs TLS and then sends INFO, if TLS is configured. Reads the remote server's CONNECT and, for a gateway, its INFO.
async fn shake(
    server: &Arc<Server>,
    gateways: &Gateways,
    link: &mut ServerLink,
    mut deadline: u64,
) -> Result<Purpose, Refused> {
    let tls = gateways.tls.load_full();
    Box::pin(Gateways::encrypt(link, tls.all.as_ref(), None)).await?;
    if tls.all.is_some() {
        let mut line = Vec::new();
        gateways
            .info(server, link.conn.io.local_address())
            .encode(&mut line);
        link.say(&line);
        link.flush();
        deadline = clock::mono() + gateways.options.auth_timeout_ns;
    }
    let late = Refused::saying("Authentication Timeout", CloseReason::AuthenticationTimeout);
    let violation = || Refused::silently(CloseReason::ProtocolViolation);
    let mut is_admitted = false;
    let before_login = server.live.load().options.limits.pre_auth_bytes_max;
    let after_login = std::mem::replace(&mut link.early_max, before_login);
    loop {
        match link.hear(deadline, &late).await? {
            Heard::Connect(json) if !is_admitted => {
                let connect = RouteConnect::parse(&json).map_err(|_| violation())?;
                Box::pin(check(server, gateways, link, &connect)).await?;
                if !connect.nj_raft_name.is_empty() {
                    gateways.check_name(server, link, &connect.nj_raft_name)?;
                    return Ok(Purpose::Raft(Box::new(connect)));
                }
                is_admitted = true;
                // The INFO of a large cluster is long.
                link.early_max = after_login;
            }
            Heard::Info(json) if is_admitted => {
                let info = RouteInfo::parse(&json).map_err(|_| violation())?;
                gateways.check_name(server, link, &info.server_name)?;
                return if info.gateway.is_empty() {
                    Err(violation())
                } else {
                    Ok(Purpose::Gateway(Box::new(info)))
                };
            }
            Heard::Error(text) => tracing::error!("{} - Gateway Error '{text}'", link.conn.label()),
            _ if is_admitted => return Err(violation()),
            _ => return Err(Refused::not_logged_in()),
        }
    }
}

/// Authenticates the remote server, and rejects it unless its cluster is allowed.
async fn check(
    server: &Arc<Server>,
    gateways: &Gateways,
    link: &mut ServerLink,
    connect: &RouteConnect,
) -> Result<(), Refused> {
    if !connect.lang.is_empty() || connect.gateway.is_empty() {
        let text = "attempted to connect to gateway port";
        return Err(Refused::saying(text, CloseReason::IncorrectPort));
    }
    let options = &gateways.options;
    admit_server(server, link, connect).await?;
    let is_other = *connect.gateway != *gateways.name();
    if !is_other || (options.reject_unknown && !gateways.is_configured(&connect.gateway)) {
        let name = quote(connect.gateway.as_bytes());
        tracing::error!("{} - Rejecting connection from gateway {name}", link.conn.label());
        let text = format!("Connection to gateway {:?} rejected", gateways.name());
        link.say(format!("-ERR '{text}'\r\n").as_bytes());
        return Err(Refused::silently(CloseReason::WrongGateway));
    }
    Ok(())
}

impl Speaker for Task {
    fn link(&mut self) -> &mut ServerLink {
        &mut self.link
    }

    fn on_op(&mut self, op: &RouteOp<'_>, shared: Option<&Bytes>) -> Result<(), Refused> {
        match op {
            RouteOp::Message(message) => self.on_message(message, shared),
            RouteOp::Ping => self.link.say(encode::PONG),
            RouteOp::Pong => self.link.on_pong(),
            RouteOp::Info { json } => {
                if let Ok(info) = RouteInfo::parse(json) {
                    self.gateways.learn(&self.server, &info);
                }
            }
            RouteOp::Err { text } => {
                tracing::error!("{} - Gateway Error '{}'", self.link.conn.label(), unquoted(text));
            }
            // Interest arrives on this server's outbound connection.
            RouteOp::Connect { .. } | RouteOp::Sub(_) | RouteOp::Unsub(_) => {
                return Err(Refused::silently(CloseReason::ProtocolViolation));
            }
            _ => {}
        }
        Ok(())
    }

    fn lanes(&mut self) -> impl Iterator<Item = &mut Lane> + Send {
        self.lanes.all()
    }
}

impl Task {
    /// Registers the connection, announces this cluster's interest, and dials the other cluster in return.
    fn join(&self, info: &RouteInfo) {
        self.gateways.tell_all(&self.link.conn, &info.gateway);
        {
            let mut inbound = self.gateways.inbound.lock();
            for account in self.server.accounts.all() {
                if let Some(interest) = account.gateways.get() {
                    interest.attach(&self.link.conn);
                }
            }
            inbound.push(self.inbound.clone());
        }
        self.link.flush();
        self.gateways
            .meet(&self.server, &info.gateway, &info.gateway_urls, false);
        self.gateways.meet_peers(&self.server, info, None);
        self.gateways.changed.notify_waiters();
    }

    /// Whether the other cluster runs a separate JetStream, and so answers its clients' API requests itself.
    fn has_own_streams(&self) -> bool {
        let (server, cluster) = (&self.server, &self.inbound.cluster);
        let group = server
            .jetstream()
            .and_then(|jetstream| jetstream.group().cloned());
        if group.is_some_and(|group| group.includes(cluster)) {
            return false;
        }
        let Some(system) = server.accounts.get(server.system_account()) else {
            return false;
        };
        let found = system.sublist.read().matches(STEP_DOWN);
        let is_theirs =
            |sub: &SubRef| matches!(&sub.0.target, Target::Gateway(to) if to.gateway.cluster == *cluster);
        found.plain.iter().any(is_theirs)
    }

    fn on_message(&mut self, message: &Forwarded<'_>, shared: Option<&Bytes>) {
        if asks_cluster(message.subject) && self.has_own_streams() {
            return;
        }
        let (server, conn) = (&self.server, &self.link.conn);
        let find = || remote::account(server, conn, message.account, message.subject);
        let Some(lane) = self.lanes.of(server, message.account, find) else {
            return;
        };
        if let Some(interest) = lane.account.gateways.get() {
            interest.received.add_one(message.body.len());
        }
        let server_name = &self.remote_name;
        lane.take(Link::Gateway { conn, server_name }, message, shared, Via::Gateway);
    }

    /// Unregisters the connection.
    fn leave(&mut self) {
        if std::mem::replace(&mut self.is_over, true) {
            return;
        }
        let conn = &self.link.conn;
        self.gateways
            .inbound
            .lock()
            .retain(|held| !Arc::ptr_eq(&held.conn, conn));
        for account in self.server.accounts.all() {
            if let Some(interest) = account.gateways.get() {
                interest.detach(conn);
            }
        }
        log_end(conn, Some(&self.remote_name));
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        // Also unregisters after a panic.
        if !self.is_over {
            self.leave();
            self.link.conn.io.shutdown();
        }
    }
}
