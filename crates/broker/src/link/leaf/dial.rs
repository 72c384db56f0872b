//! Keeps this server connected to a hub: tries the hub's servers in turn, reconnects, and waits longer after persistent
//! errors.

use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use natterjack_config::cluster::RouteUrl;
use natterjack_config::leafnodes::{Proxy, Remote};
use natterjack_config::tls::Tls;
use natterjack_net::dial::{self, TlsNames};
use natterjack_net::socket::io::Io;
use natterjack_net::tls::{Endpoint, LoadError};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::LeafNodes;
use super::solicit::Solicited;
use super::task::{self, DiscoveryCallback, open_link};
use super::websocket::{HttpError, tunnel};
use crate::broker::Broker;
use crate::link::dial::{Attempts, dial_error_text};
use crate::link::remote::log_closed;
use crate::login::revalidate::RevalidationTask;
use crate::operator;

/// Most hub addresses remembered from the hub's INFO.
const DISCOVERED_MAX: usize = 64;

/// Why no connection to a hub was opened.
#[derive(Debug, thiserror::Error)]
enum DialError {
    #[error("Unable to lookup account {0} for solicited leafnode connection")]
    UnknownAccount(String),
    #[error("dial tcp {address}: {}", dial_error_text(.error))]
    Connect { address: String, error: io::Error },
    #[error(transparent)]
    Socket(io::Error),
    #[error("the connection is closed")]
    Closed,
    #[error(transparent)]
    TlsFiles(#[from] LoadError),
    #[error("{0}")]
    Handshake(String),
    #[error("failed to connect to proxy: {0}")]
    ProxyUnreachable(Box<Self>),
    #[error("proxy TLS handshake failed: {0}")]
    ProxyTls(Box<Self>),
    #[error("proxy CONNECT failed: {0}")]
    Tunnel(#[from] HttpError),
}

/// Addresses of a hub, tried round-robin.
#[derive(Debug)]
struct Urls {
    configured: Vec<RouteUrl>,
    discovered: Vec<RouteUrl>,
    next: usize,
}

impl Urls {
    fn new(remote: &Remote) -> Self {
        let mut configured = remote.urls.clone();
        if !remote.no_randomize {
            let count = configured.len().max(1) as u64;
            let by = usize::try_from(rand::random::<u64>() % count).unwrap_or(0);
            configured.rotate_left(by);
        }
        Self {
            configured,
            discovered: Vec::new(),
            next: 0,
        }
    }

    /// The next address to try.
    fn next(&mut self) -> Option<RouteUrl> {
        let count = self.configured.len() + self.discovered.len();
        let at = self.next % count.max(1);
        self.next = at + 1;
        let mut all = self.configured.iter().chain(&self.discovered);
        all.nth(at).cloned()
    }

    /// Replaces the discovered addresses of the hub. They get the user and password of the first configured URL.
    fn discover(&mut self, addresses: &[String]) {
        let Some(first) = self.configured.first() else {
            return;
        };
        let urls = addresses.iter().take(DISCOVERED_MAX).filter_map(|address| {
            let mut url = Remote::url(address)?;
            (url.user, url.password, url.tls) = (first.user.clone(), first.password.clone(), first.tls);
            url.websocket.clone_from(&first.websocket);
            Some(url)
        });
        let is_new = |url: &RouteUrl| {
            self.configured
                .iter()
                .all(|known| known.address() != url.address())
        };
        self.discovered = urls.filter(is_new).collect();
    }
}

/// Maintains the connection to the hub of `remote` until shutdown.
pub(super) async fn reconnect_loop(broker: Arc<Broker>, leafs: Arc<LeafNodes>, remote: Remote) {
    let urls = Arc::new(Mutex::new(Urls::new(&remote)));
    let tls_names = TlsNames::default();
    let mut attempts = Attempts::default();
    let mut outage = HubOutage::default();
    leafs.extension.await_decision(&broker, &remote).await;
    loop {
        let url = urls.lock().next();
        let Some(url) = url else { return };
        let remote = leafs.current(&remote).unwrap_or_else(|| remote.clone());
        let mut attempt = Attempt {
            broker: &broker,
            leafs: &leafs,
            remote: &remote,
            urls: &urls,
            tls_names: &tls_names,
            outage: &mut outage,
        };
        attempts.begin();
        let result = attempt.run(&url).await;
        let delay = match result {
            Ok(delay) => {
                attempts.on_connected();
                delay
            }
            Err(error) => {
                outage.begin(&broker, &remote);
                if attempts.should_log(&broker) {
                    let (number, address) = (attempts.count, url.address());
                    tracing::error!(
                        "Error trying to connect as leafnode to remote server {address:?} (attempt {number}): {error}"
                    );
                }
                None
            }
        };
        let delay = delay.unwrap_or_else(|| {
            let base = Duration::from_nanos(leafs.options.reconnect_ns);
            // Jitter keeps many leaf nodes from reconnecting to one hub at once.
            base + base.mul_f64(rand::random::<f64>())
        });
        sleep(delay).await;
    }
}

/// Tracks a lost hub connection. While it is down, other servers lead the account's streams, if the remote is
/// configured to migrate them.
#[derive(Debug, Default)]
struct HubOutage {
    /// At most one task, which is aborted when the hub is connected again.
    task: JoinSet<()>,
}

impl HubOutage {
    fn begin(&mut self, broker: &Arc<Broker>, remote: &Remote) {
        let Some(delay_ns) = remote.migrate_after_ns.filter(|_| self.task.is_empty()) else {
            return;
        };
        let (broker, account) = (Arc::clone(broker), remote.local_account().to_owned());
        self.task.spawn(async move {
            sleep(Duration::from_nanos(delay_ns)).await;
            let Some(peers) = broker.peers.get() else { return };
            let _guard = Arc::clone(peers).mark_hub_lost(&account);
            tracing::info!("Lost the hub of account {account:?}: moving its stream leaders to other servers");
            pending::<()>().await;
        });
    }

    fn end(&mut self) {
        self.task = JoinSet::new();
    }
}

/// Connects to `address`, waiting up to `timeout_ns` nanoseconds for each of its IP addresses.
async fn connect_tcp(address: &str, timeout_ns: u64) -> Result<(Io, SocketAddr), DialError> {
    let stream = dial::connect(address, Duration::from_nanos(timeout_ns)).await;
    let stream = stream.map_err(|error| DialError::Connect {
        address: address.to_owned(),
        error,
    })?;
    let peer = stream.peer_addr().map_err(DialError::Socket)?;
    let _unsupported = stream.set_nodelay(true);
    Ok((Io::tcp(stream), peer))
}

/// Runs the TLS handshake with the proxy at `peer`, whose certificate must name `host`.
async fn proxy_tls_handshake(io: &Io, tls: &Tls, host: &str, peer: SocketAddr) -> Result<(), DialError> {
    let endpoint = Endpoint::for_outbound(tls)?;
    let stream = io.socket().ok_or(DialError::Closed)?;
    let session = endpoint.connect(&stream, host).await;
    let session =
        session.map_err(|failure| DialError::Handshake(failure.text(stream.local_addr().ok(), peer)))?;
    io.enable_tls(session, true);
    Ok(())
}

/// Connects to `address` through `proxy`.
async fn connect_via_proxy(
    proxy: &Proxy,
    address: &str,
    default_ns: u64,
) -> Result<(Io, SocketAddr), DialError> {
    let timeout_ns = match proxy.timeout_ns {
        0 => default_ns,
        own => own,
    };
    let result = connect_tcp(&proxy.address, timeout_ns).await;
    let (io, peer) = result.map_err(|error| DialError::ProxyUnreachable(error.into()))?;
    if let Some(tls) = &proxy.tls {
        let result = proxy_tls_handshake(&io, tls, proxy.host(), peer).await;
        result.map_err(|error| DialError::ProxyTls(error.into()))?;
    }
    let connected = timeout(Duration::from_nanos(timeout_ns), tunnel(&io, proxy, address)).await;
    connected.map_err(|_| HttpError::Timeout)??;
    Ok((io, peer))
}

/// Waits until this server's cluster name changes.
async fn cluster_renamed(renames: Option<watch::Receiver<()>>) {
    match renames {
        Some(mut renames) => drop(renames.changed().await),
        None => pending().await,
    }
}

/// One attempt to connect to a hub.
struct Attempt<'a> {
    broker: &'a Arc<Broker>,
    leafs: &'a Arc<LeafNodes>,
    remote: &'a Remote,
    urls: &'a Arc<Mutex<Urls>>,
    tls_names: &'a TlsNames,
    outage: &'a mut HubOutage,
}

impl Attempt<'_> {
    /// Connects to `url` and serves the connection until it closes. Returns the reconnect delay if it differs from the
    /// default.
    async fn run(&mut self, url: &RouteUrl) -> Result<Option<Duration>, DialError> {
        let (broker, remote) = (self.broker, self.remote);
        let name = remote.local_account();
        operator::ensure_account(broker, name).await;
        let Some(account) = broker.accounts.get(name) else {
            return Err(DialError::UnknownAccount(name.to_owned()));
        };
        let address = url.address();
        natterjack_net::debug!("Trying to connect as leafnode to remote server on {address:?}");
        let timeout_ns = match remote.dial_timeout_ns {
            0 => self.leafs.options.dial_timeout_ns,
            own => own,
        };
        let proxy = remote.proxy.as_ref().filter(|_| url.websocket.is_some());
        let (io, peer) = match proxy {
            None => connect_tcp(&address, timeout_ns).await?,
            Some(proxy) => connect_via_proxy(proxy, &address, timeout_ns).await?,
        };
        let mut link = open_link(broker, io, peer, u64::MAX / 2);
        link.rtt_thresholds = remote.rtt_thresholds;
        tracing::info!(
            "{} - Leafnode connection created for account: {name}",
            link.conn.label()
        );
        link.conn.state.lock().account = Arc::clone(&account);
        let mut solicited = Solicited {
            broker,
            remote,
            extension: &self.leafs.extension,
            url,
            tls_names: self.tls_names,
            account: &account,
            link: &mut link,
            reconnect_delay: None,
        };
        let renames = broker.cluster.get().map(|cluster| cluster.renamed.subscribe());
        let extension_watch = self.leafs.extension.watch();
        let handshake = solicited.handshake().await;
        let delay = solicited.reconnect_delay;
        match handshake {
            Ok((terms, info)) => {
                self.outage.end();
                let on_info = self.discovery_callback();
                on_info(&info);
                let (leafs, hub) = (Arc::clone(self.leafs), remote.clone());
                link.watch = RevalidationTask::dialled(broker, &link.conn, move || {
                    Some(leafs.current(&hub)?.tls?.pinned)
                });
                let (broker, leafs) = (Arc::clone(broker), Arc::clone(self.leafs));
                tokio::select! {
                    delay = task::run(broker, leafs, link, terms, Some(on_info)) => Ok(delay),
                    // Reconnect: the hub suppresses echoes by the cluster name in CONNECT.
                    () = cluster_renamed(renames) => Ok(None),
                    () = extension_watch.wait_until_outdated(&info) => Ok(Some(Duration::ZERO)),
                }
            }
            Err(refused) => {
                self.outage.begin(broker, remote);
                link.refuse(refused);
                log_closed(&link.conn, None);
                link.finish(broker).await;
                Ok(delay)
            }
        }
    }

    /// Returns the callback that records the addresses in the hub's INFO, unless the configuration ignores them.
    fn discovery_callback(&self) -> DiscoveryCallback {
        let urls = Arc::clone(self.urls);
        let is_ignored = self.remote.ignore_discovered;
        let is_by_websocket = self.remote.is_by_websocket();
        Box::new(move |info| {
            let addresses = if is_by_websocket {
                Some(&info.ws_connect_urls)
            } else {
                info.leafnode_urls.as_ref()
            };
            if let Some(addresses) = addresses.filter(|_| !is_ignored) {
                urls.lock().discover(addresses);
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_of_a_hub_are_tried_in_turn() {
        let url = |text: &str| Remote::url(text).unwrap();
        let mut urls = Urls {
            configured: vec![url("nats://u:p@a:1"), url("b")],
            discovered: Vec::new(),
            next: 0,
        };
        urls.discover(&["b:7422".into(), "c:3".into(), "not an address".into()]);
        let mut next = || urls.next().map(|url| (url.address(), url.user));
        assert_eq!(next(), Some(("a:1".into(), Some("u".into()))));
        assert_eq!(next(), Some(("b:7422".into(), None)));
        assert_eq!(next(), Some(("c:3".into(), Some("u".into()))));
        assert_eq!(next(), Some(("a:1".into(), Some("u".into()))));
    }
}
