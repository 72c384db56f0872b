//! Shared by routes, gateways and leaf nodes: link setup, a remote server's subscriptions, and the dispatchers for its
//! messages.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use natterjack_config::Tls;
use natterjack_config::link::WritePolicy;
use natterjack_net::clock;
use natterjack_net::socket::io::Io;
use natterjack_net::socket::keepalive::Keepalive;
use natterjack_proto::route::RouteInfo;
use tokio::net::TcpStream;

use super::Refused;
use crate::account::Account;
use crate::active_config::activation;
use crate::broker::Broker;
use crate::conn::{CloseReason, Conn, Kind};
use crate::link::ServerLink;
use crate::router::dispatcher::Dispatcher;
use crate::router::sub::Sub;
use crate::router::trace::supports_tracing;

/// Number of accounts at which no more placeholders are created for remote interest.
const ACCOUNTS_MAX: usize = 100_000;

/// A remote subscription and its account.
type AccountSub = (Arc<Account>, Arc<Sub>);

/// The subscriptions of a remote server, by `remote_sub_key`.
#[derive(Debug, Default)]
pub(crate) struct RemoteSubs(HashMap<Box<[u8]>, AccountSub>);

impl RemoteSubs {
    pub(super) fn get(&self, key: &[u8]) -> Option<&Arc<Sub>> {
        self.0.get(key).map(|(_, sub)| sub)
    }

    /// Subscribes in `account`. Returns `false` if the subject is invalid.
    pub(crate) fn add(&mut self, key: Box<[u8]>, account: Arc<Account>, sub: Arc<Sub>) -> bool {
        let is_valid = account.subscribe(&sub);
        if is_valid {
            self.0.insert(key, (account, sub));
        }
        is_valid
    }

    /// Removes the subscription for `key`. Returns whether there was one.
    pub(crate) fn remove(&mut self, key: &[u8]) -> bool {
        let removed = self.0.remove(key);
        if let Some((account, sub)) = &removed {
            account.unsubscribe(sub);
        }
        removed.is_some()
    }

    /// Removes all subscriptions, in one batch per account.
    pub(crate) fn remove_all(&mut self) {
        let mut removed: Vec<_> = std::mem::take(&mut self.0).into_values().collect();
        removed.sort_by(|(a, _), (b, _)| a.name.cmp(&b.name));
        for of_account in removed.chunk_by(|(a, _), (b, _)| Arc::ptr_eq(a, b)) {
            let subs: Vec<_> = of_account.iter().map(|(_, sub)| Arc::clone(sub)).collect();
            if let [(account, _), ..] = of_account {
                account.unsubscribe_all(&subs);
            }
        }
    }
}

/// The link's dispatchers, one for each account that has received messages over it.
#[derive(Debug, Default)]
pub(crate) struct Dispatchers(foldhash::HashMap<Box<[u8]>, Dispatcher>);

impl Dispatchers {
    /// Returns the dispatcher for the account that the remote server calls `name`. `find` looks the account up on first
    /// use.
    pub(crate) fn get_or_create(
        &mut self,
        broker: &Arc<Broker>,
        name: &[u8],
        find: impl FnOnce() -> Option<Arc<Account>>,
    ) -> Option<&mut Dispatcher> {
        if !self.0.contains_key(name) {
            let account = find()?;
            self.0.insert(name.into(), Dispatcher::new(broker, &account));
        }
        self.0.get_mut(name)
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Dispatcher> + Send {
        self.0.values_mut()
    }
}

/// The account of a remote subscription. An unknown account gets a placeholder: the remote server announces its
/// interest only once, and a reload or a resolver may add the account later.
pub(crate) fn account_or_placeholder(
    broker: &Broker,
    conn: &Conn,
    name: &[u8],
    subject: &[u8],
) -> Option<Arc<Account>> {
    match std::str::from_utf8(name) {
        Ok(name) if !name.is_empty() && broker.accounts.count() < ACCOUNTS_MAX => {
            Some(activation::ensure_account(broker, name))
        }
        _ => lookup_account(broker, conn, name, subject),
    }
}

/// Looks up the account that a remote server calls `name`, and logs an unknown one.
pub(crate) fn lookup_account(
    broker: &Broker,
    conn: &Conn,
    name: &[u8],
    subject: &[u8],
) -> Option<Arc<Account>> {
    let text = std::str::from_utf8(name).ok();
    let account = text.and_then(|name| broker.accounts.get(name));
    if account.is_none() {
        let (name, subject) = (String::from_utf8_lossy(name), String::from_utf8_lossy(subject));
        natterjack_net::debug!(
            "{} - Unknown account {name:?} for remote subject {subject:?}",
            conn.label()
        );
    }
    account
}

/// Warns if one of the TLS `blocks` for `links`, such as `routes`, skips the check of the other server's certificate.
pub(crate) fn warn_if_insecure<'a>(links: &str, blocks: impl IntoIterator<Item = &'a Tls>) {
    if blocks.into_iter().any(|tls| tls.insecure) {
        tracing::warn!(
            "TLS certificate chain and hostname of solicited {links} will not be verified. DO NOT USE IN PRODUCTION!"
        );
    }
}

/// The server with this name is older than the oldest Natterjack version that this one works with.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "server {0:?} is too old for this cluster: first upgrade all servers to Natterjack 0.1.3 (commit 84b40c44)"
)]
pub struct TooOld(pub String);

/// Refuses a route or gateway from a Natterjack server that is [`TooOld`]. Such a server does not announce `nj_grants`.
pub(crate) fn check_version(info: &RouteInfo) -> Result<(), Refused> {
    if info.is_natterjack() && !info.nj_grants {
        let error = TooOld(info.server_name.clone());
        return Err(Refused::with_error(
            error.to_string(),
            CloseReason::ProtocolViolation,
        ));
    }
    Ok(())
}

/// Records on `conn`, a route or gateway, the features that the remote server announces in `info`.
pub(crate) fn record_features(broker: &Broker, conn: &Conn, info: &RouteInfo) {
    conn.set_supports_tracing(supports_tracing(info.proto));
    conn.set_checks_grants(info.nj_grants);
    conn.reads_requester.store(info.nj_requester, Ordering::Relaxed);
    // Natterjack servers need headers for their own requests, whatever their clients may use.
    conn.set_headers(info.is_natterjack() || (info.headers && !broker.options.no_header_support));
}

/// The timers of a connection to another server.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Timers {
    pub(crate) ping_interval_ns: u64,
    pub(crate) ping_max: u32,
    pub(crate) handshake_ns: u64,
    pub(crate) writes: WritePolicy,
}

/// Creates the link for a new TCP connection to another server.
pub(crate) fn open_tcp_link(
    broker: &Arc<Broker>,
    stream: TcpStream,
    address: std::net::SocketAddr,
    kind: Kind,
    timers: Timers,
) -> ServerLink {
    let _unsupported = stream.set_nodelay(true);
    open_link(broker, Io::tcp(stream), address, kind, timers)
}

/// Like [`open_tcp_link`], for an `Io` that may already be encrypted.
pub(crate) fn open_link(
    broker: &Arc<Broker>,
    io: Io,
    address: std::net::SocketAddr,
    kind: Kind,
    timers: Timers,
) -> ServerLink {
    let writes = timers.writes;
    let conn = Conn::new(
        broker.next_conn_id(),
        io,
        address,
        broker.global_account(),
        broker.options.limits.max_pending_bytes,
        writes.retry.unwrap_or(true),
    );
    let now = clock::mono();
    let keepalive = Keepalive::new(now, timers.ping_interval_ns, timers.ping_max, rand::random());
    let conn = Arc::new(conn.into_server_link(kind));
    let mut link = ServerLink::new(conn, keepalive, now.saturating_add(timers.handshake_ns));
    // Closing a link loses its backlog, so it has a write deadline only if its config block asks for one.
    let inherited = writes
        .retry
        .map(|_| broker.config.load().options.limits.write_deadline_ns);
    link.write_deadline = writes.deadline_ns.or(inherited).map(Duration::from_nanos);
    link
}

/// Logs that a gateway or leaf node connection closed; `remote` is the other server, if its name is known.
pub(super) fn log_closed(conn: &Conn, remote: Option<&str>) {
    let protocol = if conn.kind() == Kind::Gateway {
        "Gateway"
    } else {
        "Leafnode"
    };
    let reason = conn.state.lock().reason.unwrap_or(CloseReason::ClientClosed);
    let remote = remote.map_or_else(String::new, |name| format!(" - Remote: {name}"));
    let (label, reason) = (conn.label(), reason.text());
    tracing::info!("{label} - {protocol} connection closed: {reason}{remote}");
}
