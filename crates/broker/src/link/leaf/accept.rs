//! The hub's side of the leaf node handshake.
//!
//! 1. The hub sends INFO with a nonce. The TLS handshake follows it, or precedes it with `handshake_first`.
//! 2. A leaf node that wants compression sends INFO, and the hub repeats its own as the first compressed line.
//! 3. The leaf node sends CONNECT. The hub checks its cluster name and version, and authenticates it into an account.
//! 4. The hub sends an INFO with `connect_info`, which has the account, the permissions, and whether JetStream is
//!    extended.
//!
//! No interest or message is accepted before the last step. Nothing is stored, so a reconnect starts from the first.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use natterjack_config::cluster::Compression;
use natterjack_config::leafnodes::version;
use natterjack_config::tls::Handshake;
use natterjack_net::clock;
use natterjack_net::listen::{Incoming, Listener};
use natterjack_net::socket::io::Io;
use natterjack_net::spawn::spawn_isolated;
use natterjack_proto::Connect;
use natterjack_proto::leaf::{LeafConnect, LeafInfo};
use natterjack_text::go::quote;
use tokio::time::timeout;

use super::errors::SAME_CLUSTER;
use super::rules::Rules;
use super::task::{self, Terms, open_link};
use super::{LeafNodes, check_cluster_name, compression, extension};
use crate::account::Account;
use crate::broker::Broker;
use crate::conn::{CloseReason, log_text};
use crate::link::remote::log_closed;
use crate::link::{HandshakeOp, Refused, ServerLink, tls};
use crate::login::revalidate::RevalidationTask;
use crate::login::unauthenticated::Slot;
use crate::login::{Admitted, Denied, Login};
use crate::router::trace::supports_tracing;
use crate::system;

/// Accepts leaf nodes until the server shuts down.
pub(super) async fn accept(broker: Arc<Broker>, leafs: Arc<LeafNodes>, listener: Listener) {
    let on_incoming = |incoming: Incoming| {
        let (unauthenticated, limits) = (&broker.logins.unauthenticated, &broker.options.limits);
        if !incoming.uses_reserved_fd && unauthenticated.has_capacity(incoming.address.ip(), limits) {
            admit(&broker, &leafs, Io::tcp(incoming.stream), incoming.address);
        }
    };
    listener.accept_all(on_incoming).await;
}

/// Serves a leaf node at `address`.
pub(super) fn admit(broker: &Arc<Broker>, leafs: &Arc<LeafNodes>, io: Io, address: SocketAddr) {
    if broker.lame_duck.load(Ordering::Relaxed) {
        return io.shutdown();
    }
    let (broker, leafs) = (Arc::clone(broker), Arc::clone(leafs));
    spawn_isolated(serve(broker, leafs, io, address), || {});
}

async fn serve(broker: Arc<Broker>, leafs: Arc<LeafNodes>, io: Io, address: SocketAddr) {
    let slot = Slot::take(&broker, address.ip());
    let mut link = open_link(&broker, io, address, leafs.options.auth_timeout_ns);
    let label = link.conn.label();
    tracing::info!("{label} - Leafnode connection created");
    link.handshake_bytes_max = broker.options.limits.pre_auth_bytes_max;
    let nonce = natterjack_auth::nkey::nonce(rand::random());
    let terms = Box::pin(handshake(&broker, &leafs, &mut link, &nonce)).await;
    drop(slot);
    match terms {
        // Boxed, so that an unauthenticated connection holds no memory for this future.
        Ok(terms) => drop(Box::pin(task::run(broker, leafs, link, terms, None)).await),
        Err(refused) => {
            link.refuse(refused);
            log_closed(&link.conn, None);
            Box::pin(link.finish(&broker)).await;
        }
    }
}

/// Whether the TLS handshake comes before the INFO. With a delay in `handshake_first` the leaf node decides.
async fn is_tls_first(leafs: &LeafNodes, link: &ServerLink) -> bool {
    let (Some(endpoint), Some(stream)) = (leafs.tls.load_full(), link.conn.io.socket()) else {
        return false;
    };
    match endpoint.options.handshake {
        Handshake::FirstWithin(ns) if link.conn.io.websocket().is_none() => {
            let peeked = timeout(Duration::from_nanos(ns), stream.peek(&mut [0])).await;
            matches!(peeked, Ok(Ok(1)))
        }
        handshake => handshake == Handshake::First,
    }
}

/// Runs the TLS handshake if leaf nodes use TLS. A WebSocket connection has already had its own.
async fn tls_handshake(leafs: &LeafNodes, link: &ServerLink, is_first: bool) -> Result<(), Refused> {
    if link.conn.io.websocket().is_some() {
        return Ok(());
    }
    let (Some(endpoint), Some(stream)) = (leafs.tls.load_full(), link.conn.io.socket()) else {
        return Ok(());
    };
    link.flush();
    let result = tls::handshake(&link.conn, &stream, &endpoint, None, is_first).await;
    result.map_err(|_| tls::FAILED)
}

async fn handshake(
    broker: &Arc<Broker>,
    leafs: &LeafNodes,
    link: &mut ServerLink,
    nonce: &str,
) -> Result<Terms, Refused> {
    // Boxed, like the login below, so that an idle connection holds no memory for these futures.
    let is_first = Box::pin(is_tls_first(leafs, link)).await;
    if is_first {
        Box::pin(tls_handshake(leafs, link, true)).await?;
    }
    let mut info = leafs.info(broker, link.conn.io.local_address());
    info.client_id = link.conn.id;
    nonce.clone_into(&mut info.nonce);
    if link.conn.io.websocket().is_some() {
        // WebSocket has its own compression. Some leaf nodes would compress its frames a second time.
        Compression::Off.name().clone_into(&mut info.compression);
    }
    send_info(link, &info);
    if !is_first {
        Box::pin(tls_handshake(leafs, link, false)).await?;
    }
    let deadline = clock::mono() + leafs.options.auth_timeout_ns;
    let on_timeout = Refused::with_error("Authentication Timeout", CloseReason::AuthenticationTimeout);
    let violation = |_| Refused::silent(CloseReason::ProtocolViolation);
    let connect = loop {
        match link.read_handshake_op(deadline, &on_timeout).await? {
            HandshakeOp::Connect(json) => break json,
            // A leaf node that wants compression sends INFO first, and gets another INFO in response.
            HandshakeOp::Info(json) => {
                let theirs = LeafInfo::parse(&json).map_err(violation)?.compression;
                let own = match link.conn.io.websocket() {
                    Some(_) => Compression::Off,
                    None => compression(&broker.config.load().leafnodes, None),
                };
                let mode = own.agreed(&theirs);
                let mut line = Vec::new();
                info.encode(&mut line);
                let is_first = link.conn.io.s2().is_none();
                link.compress(mode, line);
                if let Some(s2) = link.conn.io.s2().filter(|_| is_first) {
                    s2.limit_input(Some(link.handshake_bytes_max));
                }
            }
            HandshakeOp::Error(text) => {
                tracing::error!("{} - Leafnode Error '{text}'", link.conn.label());
                return Err(Refused::unauthenticated());
            }
            HandshakeOp::Other => return Err(Refused::unauthenticated()),
        }
    };
    let connect = LeafConnect::parse(&connect).map_err(violation)?;
    validate_connect(broker, leafs, link, &connect)?;
    Box::pin(authenticate(broker, leafs, link, &connect, info)).await
}

fn send_info(link: &ServerLink, info: &LeafInfo) {
    let mut line = Vec::new();
    info.encode(&mut line);
    link.send(&line);
    link.flush();
}

/// Rejects clients, gateways, and leaf nodes with an invalid or identical cluster name or too old a version.
fn validate_connect(
    broker: &Broker,
    leafs: &LeafNodes,
    link: &ServerLink,
    connect: &LeafConnect,
) -> Result<(), Refused> {
    if !connect.lang.is_empty() {
        let text = "attempted to connect to leaf node port";
        return Err(Refused::with_error(text, CloseReason::IncorrectPort));
    }
    if !connect.gateway.is_empty() {
        let gateway = quote(connect.gateway.as_bytes());
        let text = format!("Rejecting connection from gateway {gateway} on the leafnode port");
        return Err(Refused::with_error(text, CloseReason::IncorrectPort));
    }
    check_cluster_name(&connect.cluster)?;
    let own = broker.cluster.get().map(|cluster| cluster.name());
    if !connect.cluster.is_empty() && own.as_ref() == Some(&connect.cluster) {
        return Err(Refused::with_error(
            SAME_CLUSTER,
            CloseReason::ClusterNamesIdentical,
        ));
    }
    let min_version = &leafs.options.min_version;
    if let Some(wanted) = version(min_version)
        && version(&connect.version).is_none_or(|theirs| theirs < wanted)
    {
        // Old nats-server versions apply the right reconnect delay only if an INFO has identified the sender of the
        // error.
        send_info(link, &leafs.info(broker, link.conn.io.local_address()));
        let text = format!("connection rejected since minimum version required is {min_version:?}");
        return Err(Refused::with_error(text, CloseReason::MinimumVersionRequired));
    }
    Ok(())
}

/// Whether `account` has reached its limit of leaf nodes, counted over all servers.
fn is_at_leaf_limit(broker: &Broker, account: &Account) -> bool {
    let limit = account.limits.lock().max_leaf_nodes;
    let count = || {
        (account.leafs.all().len() as u64).saturating_add(account.remote_connections.count(broker).leaf_nodes)
    };
    limit.is_some_and(|limit| count() >= limit)
}

/// The credentials in the `CONNECT` of a leaf node.
fn credentials(connect: &LeafConnect) -> Connect {
    let non_empty = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
    Connect {
        user: non_empty(&connect.user),
        pass: non_empty(&connect.pass),
        auth_token: non_empty(&connect.auth_token),
        nkey: non_empty(&connect.nkey),
        sig: non_empty(&connect.sig),
        jwt: non_empty(&connect.jwt),
        proxy_sig: non_empty(&connect.proxy_sig),
        name: connect.name.clone(),
        version: connect.version.clone(),
        ..Connect::default()
    }
}

/// Reports a failed login to the log, the leaf node and the system account.
fn refuse(broker: &Arc<Broker>, link: &ServerLink, client: Connect, denied: &Denied) -> Refused {
    let conn = &link.conn;
    let who = log_text::credentials(&client);
    tracing::error!("{} - authentication error{who}", conn.label());
    conn.state.lock().connect = client;
    link.send(b"-ERR 'Authorization Violation'\r\n");
    denied.notify_callout(broker, conn);
    system::on_auth_error(broker, conn, denied.reason);
    system::on_closed_without_account(broker, conn, denied.reason);
    Refused::silent(denied.reason)
}

/// Authenticates the leaf node into its user's account, and sends it its permissions.
async fn authenticate(
    broker: &Arc<Broker>,
    leafs: &LeafNodes,
    link: &mut ServerLink,
    connect: &LeafConnect,
    mut info: LeafInfo,
) -> Result<Terms, Refused> {
    link.conn.set_checks_grants(connect.nj_grants);
    link.conn.set_supports_tracing(supports_tracing(connect.protocol));
    link.conn.set_headers(connect.headers && info.headers);
    let mut login = Login::new(broker, &link.conn, credentials(connect), &info.nonce);
    let Admitted {
        grant,
        account,
        limits,
    } = match login.run(None).await {
        Ok(admitted) => admitted,
        Err(denied) => return Err(refuse(broker, link, login.credentials(), &denied)),
    };
    if is_at_leaf_limit(broker, &account) {
        let text = "maximum account active connections exceeded";
        return Err(Refused::with_error(
            text,
            CloseReason::MaxAccountConnectionsExceeded,
        ));
    }
    let quotas = &broker.logins.quotas;
    if !quotas.assign(&mut link.quota, &link.conn, &grant.identity, limits, false) {
        let text = "maximum connections exceeded";
        return Err(Refused::with_error(text, CloseReason::MaxConnectionsExceeded));
    }
    if let Some(s2) = link.conn.io.s2() {
        s2.limit_input(None);
    }
    let rules = Rules::new(grant.identity.permissions.as_deref().cloned().unwrap_or_default());
    info.nonce.clear();
    info.compression.clear();
    info.connect_info = true;
    info.remote_account = account.name.to_string();
    info.acc_is_sys = *account.name == *broker.system_account();
    (info.import, info.export) = rules.encode();
    info.nj_extends = extension::accepts(broker, &account, connect);
    info.nj_queue_permissions = rules.has_queue_entries();
    send_info(link, &info);
    {
        let mut state = link.conn.state.lock();
        state.connect = login.reported_connect(&grant);
        state.account = Arc::clone(&account);
        (state.admission, state.approval) = (grant.admission, grant.approval);
    }
    let identity = grant.identity;
    link.conn
        .set_permissions(identity.user.clone(), identity.permissions.clone());
    link.watch = Some(RevalidationTask::accepted(login, identity, limits));
    let denied = super::rules::expand_denied(&connect.deny_pub, &connect.remote_account, &account.name);
    Ok(Terms {
        account,
        name: connect.name.clone(),
        cluster: connect.cluster.clone(),
        domain: connect.domain.clone(),
        remote_account: connect.remote_account.clone(),
        is_spoke: connect.is_hub,
        shares_jetstream: info.nj_extends,
        is_isolated: leafs.options.isolate || connect.isolate,
        rules: rules.denying(denied.iter().map(String::as_str), []),
        max_payload: None,
        remote: None,
    })
}
