//! Another server's place in the accounts of this one: its subscriptions, and the lanes on which its messages go on.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use natterjack_config::Tls;
use natterjack_config::link::Writes;
use natterjack_proto::route::RouteInfo;
use tokio::net::TcpStream;

use crate::account::Account;
use crate::conn::io::Io;
use crate::conn::keepalive::Keepalive;
use crate::conn::{Conn, Kind};
use crate::router::lane::Lane;
use crate::router::sub::Sub;
use crate::router::trace::announces_tracing;
use crate::server::Server;
use crate::server_link::ServerLink;
use crate::{clock, reload};

/// Number of accounts from which other servers get no more placeholders.
const ACCOUNTS_MAX: usize = 100_000;

/// A subscription of another server, and its account.
type Held = (Arc<Account>, Arc<Sub>);

/// Subscriptions of another server, by its lines without weight.
#[derive(Debug, Default)]
pub(crate) struct RemoteSubs(HashMap<Box<[u8]>, Held>);

impl RemoteSubs {
    /// The subscription of `line`.
    pub(crate) fn get(&self, line: &[u8]) -> Option<&Arc<Sub>> {
        self.0.get(line).map(|(_, sub)| sub)
    }

    /// Subscribes in `account`; `false` when the subject is not valid.
    pub(crate) fn add(&mut self, line: Box<[u8]>, account: Arc<Account>, sub: Arc<Sub>) -> bool {
        let is_valid = account.subscribe(&sub);
        if is_valid {
            self.0.insert(line, (account, sub));
        }
        is_valid
    }

    /// Ends the subscription of `line`, if there is one.
    pub(crate) fn end(&mut self, line: &[u8]) -> bool {
        let ended = self.0.remove(line);
        if let Some((account, sub)) = &ended {
            account.unsubscribe(sub);
        }
        ended.is_some()
    }

    /// Ends all of them, account by account.
    pub(crate) fn end_all(&mut self) {
        let mut gone: Vec<_> = std::mem::take(&mut self.0).into_values().collect();
        gone.sort_by(|(a, _), (b, _)| a.name.cmp(&b.name));
        for of_account in gone.chunk_by(|(a, _), (b, _)| Arc::ptr_eq(a, b)) {
            let subs: Vec<_> = of_account.iter().map(|(_, sub)| Arc::clone(sub)).collect();
            if let [(account, _), ..] = of_account {
                account.unsubscribe_all(&subs);
            }
        }
    }
}

/// A lane into each account that messages of another server came for.
#[derive(Debug, Default)]
pub(crate) struct Lanes(foldhash::HashMap<Box<[u8]>, Lane>);

impl Lanes {
    /// The lane into the account that the other server calls `name`, which `find` looks up the first time.
    pub(crate) fn of(
        &mut self,
        server: &Arc<Server>,
        name: &[u8],
        find: impl FnOnce() -> Option<Arc<Account>>,
    ) -> Option<&mut Lane> {
        if !self.0.contains_key(name) {
            let account = find()?;
            self.0.insert(name.into(), Lane::new(server, &account));
        }
        self.0.get_mut(name)
    }

    /// All of them.
    pub(crate) fn all(&mut self) -> impl Iterator<Item = &mut Lane> + Send {
        self.0.values_mut()
    }
}

/// The account of another server's subscription. An unknown one gets a placeholder, since the other server announces its interest
/// only once: a reload or a resolver may bring the account later.
pub(crate) fn account_of_interest(
    server: &Server,
    conn: &Conn,
    name: &[u8],
    subject: &[u8],
) -> Option<Arc<Account>> {
    match std::str::from_utf8(name) {
        Ok(name) if !name.is_empty() && server.accounts.count() < ACCOUNTS_MAX => {
            Some(reload::introduce(server, name))
        }
        _ => account(server, conn, name, subject),
    }
}

/// The account that another server calls `name`. Logs a missing one.
pub(crate) fn account(server: &Server, conn: &Conn, name: &[u8], subject: &[u8]) -> Option<Arc<Account>> {
    let text = std::str::from_utf8(name).ok();
    let account = text.and_then(|name| server.accounts.get(name));
    if account.is_none() {
        let (name, subject) = (String::from_utf8_lossy(name), String::from_utf8_lossy(subject));
        tracing::debug!(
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

/// Notes on `conn`, a route or gateway, which features the server of `info` has.
pub(crate) fn note_features(server: &Server, conn: &Conn, info: &RouteInfo) {
    conn.set_supports_tracing(announces_tracing(info));
    // Natterjack servers need headers for their own requests, whatever their clients may use.
    conn.set_headers(info.nj_trace || (info.headers && !server.options.no_header_support));
}

/// The timers of a connection to another server.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Timers {
    pub(crate) ping_interval_ns: u64,
    pub(crate) ping_max: u32,
    pub(crate) handshake_ns: u64,
    pub(crate) writes: Writes,
}

/// Begins the connection to another server.
pub(crate) fn opened(
    server: &Arc<Server>,
    stream: TcpStream,
    address: std::net::SocketAddr,
    kind: Kind,
    timers: Timers,
) -> ServerLink {
    let _unsupported = stream.set_nodelay(true);
    connected(server, Io::tcp(stream), address, kind, timers)
}

/// The same for a stream that may be encrypted already.
pub(crate) fn connected(
    server: &Arc<Server>,
    io: Io,
    address: std::net::SocketAddr,
    kind: Kind,
    timers: Timers,
) -> ServerLink {
    let writes = timers.writes;
    let conn = Conn::new(
        server.next_conn_id(),
        io,
        address,
        server.first_account(),
        server.options.limits.max_pending_bytes,
        writes.retry.unwrap_or(true),
    );
    let now = clock::mono();
    let keepalive = Keepalive::new(now, timers.ping_interval_ns, timers.ping_max, rand::random());
    let conn = Arc::new(conn.of_server(kind));
    let mut link = ServerLink::new(conn, keepalive, now.saturating_add(timers.handshake_ns));
    // Closing a link loses its backlog, so only a block that asks for a deadline has one.
    let inherited = writes
        .retry
        .map(|_| server.live.load().options.limits.write_deadline_ns);
    link.write_deadline = writes.deadline_ns.or(inherited).map(Duration::from_nanos);
    link
}
