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
use natterjack_proto::Connect;
use natterjack_proto::leaf::{LeafConnect, LeafInfo};
use natterjack_proto::quote::quote;
use tokio::time::timeout;

use super::errors::SAME_CLUSTER;
use super::rules::Rules;
use super::task::{self, Terms, opened};
use super::{LeafNodes, compression, extension};
use crate::account::Account;
use crate::conn::CloseReason;
use crate::conn::io::Io;
use crate::listen::{Incoming, Listener};
use crate::login::revalidate::Watch;
use crate::login::{Admitted, Denied, Login};
use crate::router::trace::supports_tracing;
use crate::server::Server;
use crate::server_link::{Heard, Refused, ServerLink};
use crate::spawn::contained;
use crate::unauthenticated::Slot;
use crate::{clock, log, system};

/// Accepts leaf nodes until the server shuts down.
pub(super) async fn accept(server: Arc<Server>, leafs: Arc<LeafNodes>, mut listener: Listener) {
    loop {
        let Incoming {
            stream,
            address,
            is_surplus,
        } = listener.next().await;
        if is_surplus {
            drop(stream);
            listener.pause_for_store().await;
            continue;
        }
        let limits = &server.options.limits;
        if !server.unauthenticated.fits(address.ip(), limits) {
            continue;
        }
        let _unsupported = stream.set_nodelay(true);
        admit(&server, &leafs, Io::tcp(stream), address);
    }
}

/// Serves a leaf node at `address`.
pub(super) fn admit(server: &Arc<Server>, leafs: &Arc<LeafNodes>, io: Io, address: SocketAddr) {
    if server.lame_duck.load(Ordering::Relaxed) {
        return io.shutdown();
    }
    let (server, leafs) = (Arc::clone(server), Arc::clone(leafs));
    contained(serve(server, leafs, io, address), || {});
}

async fn serve(server: Arc<Server>, leafs: Arc<LeafNodes>, io: Io, address: SocketAddr) {
    let slot = Slot::take(&server, address.ip());
    let mut link = opened(&server, io, address, leafs.options.auth_timeout_ns);
    let label = link.conn.label();
    tracing::info!("{label} - Leafnode connection created");
    link.early_max = server.options.limits.pre_auth_bytes_max;
    let nonce = natterjack_auth::nkey::nonce(rand::random());
    let terms = Box::pin(shake(&server, &leafs, &mut link, &nonce)).await;
    drop(slot);
    match terms {
        // Boxed, so that an unauthenticated connection holds no memory for this future.
        Ok(terms) => drop(Box::pin(task::run(server, leafs, link, terms, None)).await),
        Err(refused) => {
            link.refuse(refused);
            task::log_end(&link.conn, None);
            Box::pin(link.finish(&server)).await;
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
async fn encrypt(leafs: &LeafNodes, link: &ServerLink, is_first: bool) -> Result<(), Refused> {
    if link.conn.io.websocket().is_some() {
        return Ok(());
    }
    let (Some(endpoint), Some(stream)) = (leafs.tls.load_full(), link.conn.io.socket()) else {
        return Ok(());
    };
    link.flush();
    let label = link.conn.label();
    tracing::debug!("{label} - Starting TLS leafnode server handshake");
    match endpoint.accept(&stream, &[]).await {
        Ok(session) => {
            link.conn.io.encrypt(session, is_first);
            Ok(())
        }
        Err(failure) => {
            let text = failure.text(stream.local_addr().ok(), link.conn.address);
            tracing::error!("{label} - TLS leafnode handshake error: {text}");
            Err(Refused::silently(CloseReason::TlsHandshakeFailure))
        }
    }
}

async fn shake(
    server: &Arc<Server>,
    leafs: &LeafNodes,
    link: &mut ServerLink,
    nonce: &str,
) -> Result<Terms, Refused> {
    // Boxed, like the login below, so that an idle connection holds no memory for these futures.
    let is_first = Box::pin(is_tls_first(leafs, link)).await;
    if is_first {
        Box::pin(encrypt(leafs, link, true)).await?;
    }
    let mut info = leafs.info(server, link.conn.io.local_address());
    info.client_id = link.conn.id;
    nonce.clone_into(&mut info.nonce);
    if link.conn.io.websocket().is_some() {
        // WebSocket has its own compression. Some leaf nodes would compress its frames a second time.
        Compression::Off.name().clone_into(&mut info.compression);
    }
    tell(link, &info);
    if !is_first {
        Box::pin(encrypt(leafs, link, false)).await?;
    }
    let deadline = clock::mono() + leafs.options.auth_timeout_ns;
    let late = Refused::saying("Authentication Timeout", CloseReason::AuthenticationTimeout);
    let violation = |_| Refused::silently(CloseReason::ProtocolViolation);
    let connect = loop {
        match link.hear(deadline, &late).await? {
            Heard::Connect(json) => break json,
            // A leaf node that wants compression sends INFO first, and gets another INFO in response.
            Heard::Info(json) => {
                let theirs = LeafInfo::parse(&json).map_err(violation)?.compression;
                let own = match link.conn.io.websocket() {
                    Some(_) => Compression::Off,
                    None => compression(&server.live.load().leafnodes, None),
                };
                let mode = own.agreed(&theirs);
                let mut line = Vec::new();
                info.encode(&mut line);
                link.compress(mode, line);
            }
            Heard::Error(text) => {
                tracing::error!("{} - Leafnode Error '{text}'", link.conn.label());
                return Err(Refused::not_logged_in());
            }
            Heard::Other => return Err(Refused::not_logged_in()),
        }
    };
    let connect = LeafConnect::parse(&connect).map_err(violation)?;
    check(server, leafs, link, &connect)?;
    Box::pin(enter(server, leafs, link, &connect, info)).await
}

fn tell(link: &ServerLink, info: &LeafInfo) {
    let mut line = Vec::new();
    info.encode(&mut line);
    link.say(&line);
    link.flush();
}

/// Rejects clients, gateways, and leaf nodes with an invalid or identical cluster name or too old a version.
fn check(
    server: &Server,
    leafs: &LeafNodes,
    link: &ServerLink,
    connect: &LeafConnect,
) -> Result<(), Refused> {
    if !connect.lang.is_empty() {
        let text = "attempted to connect to leaf node port";
        return Err(Refused::saying(text, CloseReason::IncorrectPort));
    }
    if !connect.gateway.is_empty() {
        let gateway = quote(connect.gateway.as_bytes());
        let text = format!("Rejecting connection from gateway {gateway} on the leafnode port");
        return Err(Refused::saying(text, CloseReason::IncorrectPort));
    }
    if connect.cluster.contains(' ') {
        let text = "cluster name cannot contain spaces";
        return Err(Refused::saying(text, CloseReason::ProtocolViolation));
    }
    let own = server.cluster.get().map(|cluster| cluster.name());
    if !connect.cluster.is_empty() && own.as_ref() == Some(&connect.cluster) {
        return Err(Refused::saying(SAME_CLUSTER, CloseReason::ClusterNamesIdentical));
    }
    let least = &leafs.options.min_version;
    if let Some(wanted) = version(least)
        && version(&connect.version).is_none_or(|theirs| theirs < wanted)
    {
        // Old nats-server versions apply the right reconnect delay only if an INFO has identified the sender of the
        // error.
        tell(link, &leafs.info(server, link.conn.io.local_address()));
        let text = format!("connection rejected since minimum version required is {least:?}");
        return Err(Refused::saying(text, CloseReason::MinimumVersionRequired));
    }
    Ok(())
}

/// Whether `account` has reached its limit of leaf nodes, counted over all servers.
fn is_full(server: &Server, account: &Account) -> bool {
    let most = account.limits.lock().max_leaf_nodes;
    let held =
        || (account.leafs.all().len() as u64).saturating_add(account.elsewhere.count(server).leaf_nodes);
    most.is_some_and(|most| held() >= most)
}

/// The credentials in the `CONNECT` of a leaf node.
fn credentials(connect: &LeafConnect) -> Connect {
    let given = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
    Connect {
        user: given(&connect.user),
        pass: given(&connect.pass),
        auth_token: given(&connect.auth_token),
        nkey: given(&connect.nkey),
        sig: given(&connect.sig),
        jwt: given(&connect.jwt),
        proxy_sig: given(&connect.proxy_sig),
        name: connect.name.clone(),
        version: connect.version.clone(),
        ..Connect::default()
    }
}

/// Reports a failed login to the log, the leaf node and the system account.
fn refuse(server: &Arc<Server>, link: &ServerLink, client: Connect, denied: &Denied) -> Refused {
    let conn = &link.conn;
    let who = log::client::credentials(&client);
    tracing::error!("{} - authentication error{who}", conn.label());
    conn.facts.lock().connect = client;
    link.say(b"-ERR 'Authorization Violation'\r\n");
    denied.notify_callout(server, conn);
    system::on_refused(server, conn, denied.reason);
    system::on_stranger_gone(server, conn, denied.reason);
    Refused::silently(denied.reason)
}

/// Authenticates the leaf node into its user's account, and sends it its permissions.
async fn enter(
    server: &Arc<Server>,
    leafs: &LeafNodes,
    link: &mut ServerLink,
    connect: &LeafConnect,
    mut info: LeafInfo,
) -> Result<Terms, Refused> {
    link.conn.set_supports_tracing(supports_tracing(connect.protocol));
    link.conn.set_headers(connect.headers && info.headers);
    let mut login = Login::new(server, &link.conn, credentials(connect), &info.nonce);
    let Admitted { grant, account } = match login.run(None).await {
        Ok(admitted) => admitted,
        Err(denied) => return Err(refuse(server, link, login.credentials(), &denied)),
    };
    if is_full(server, &account) {
        let text = "maximum account active connections exceeded";
        return Err(Refused::saying(text, CloseReason::MaxAccountConnectionsExceeded));
    }
    let rules = Rules::new(grant.identity.permissions.as_deref().cloned().unwrap_or_default());
    info.nonce.clear();
    info.compression.clear();
    info.connect_info = true;
    info.remote_account = account.name.to_string();
    info.acc_is_sys = *account.name == *server.system_account();
    (info.import, info.export) = rules.encode();
    info.nj_extends = extension::accepts(server, &account, connect);
    info.nj_queue_permissions = rules.has_queue_entries();
    tell(link, &info);
    {
        let mut facts = link.conn.facts.lock();
        facts.connect = login.shown(&grant);
        facts.account = Arc::clone(&account);
        (facts.admission, facts.approval) = (grant.admission, grant.approval);
    }
    let identity = grant.identity;
    link.conn
        .permit(identity.user.clone(), identity.permissions.clone());
    link.watch = Some(Watch::accepted(login, identity));
    let denied = connect.deny_pub.iter().map(String::as_str);
    Ok(Terms {
        account,
        name: connect.name.clone(),
        cluster: connect.cluster.clone(),
        domain: connect.domain.clone(),
        remote_account: connect.remote_account.clone(),
        is_spoke: connect.is_hub,
        shares_jetstream: info.nj_extends,
        is_isolated: leafs.options.isolate || connect.isolate,
        rules: rules.denying(denied, []),
        remote: None,
    })
}
