//! The state of core NATS that all tasks share: accounts, connections, links, configuration and counters.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use natterjack_auth::nkey::ServerKeys;
use natterjack_config::Options;
use natterjack_config::operator::Resolver;
use natterjack_jsapi::GoTime;
use natterjack_jsapi::versioning::{API_LEVEL, NATS_SERVER_VERSION};
use natterjack_net::clock;
use natterjack_net::tls::{Endpoint, Throttle};
use natterjack_proto::Info;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::account::{Account, Accounts, SYSTEM_ACCOUNT, Traffic};
use crate::active_config::{self, ActiveConfig};
use crate::conn::closed_conns::{ClosedConn, ClosedConns};
use crate::conn::{CloseReason, Conn};
use crate::hooks::JetStreamHooks;
use crate::link::gateway::Gateways;
use crate::link::leaf::LeafNodes;
use crate::link::link_counters::LinkCounters;
use crate::link::raft_channel::PeerHooks;
use crate::link::route::Cluster;
use crate::login::password_checks::PasswordChecks;
use crate::login::unauthenticated::Unauthenticated;
use crate::ocsp::peer::OcspState;
use crate::operator::Fetches;
use crate::router::sub::Sub;
use crate::system::{self, RequestHandlers};

/// The Go version of the nats-server release that this server is compatible with.
pub(crate) const GO_VERSION: &str = "go1.27.2";

/// Counters of the whole server.
#[derive(Debug, Default)]
pub struct Counters {
    /// Sent to clients.
    pub sent: Traffic,
    /// Received from clients.
    pub received: Traffic,
    /// Connections since the start.
    pub connections: AtomicU64,
    /// Clients closed as slow consumers.
    pub slow_consumers: AtomicU64,
    /// Clients closed for unanswered pings.
    pub stale_connections: AtomicU64,
    /// Routes, gateways and leaf nodes closed as slow or stale.
    pub links: LinkCounters,
    /// Number of times that a producer was stalled for a slow consumer.
    pub stalled_clients: AtomicU64,
    /// Logins refused because their account is not pinned.
    pub pinned_account_failures: AtomicU64,
}

#[derive(Debug)]
pub struct Broker {
    /// Options at start; read them only for settings that a reload cannot change.
    pub options: Options,
    /// The active configuration.
    pub config: ArcSwap<ActiveConfig>,
    /// Public key, new at each start.
    pub id: String,
    pub name: String,
    xkey: String,
    /// The server's private keys.
    pub(crate) keys: ServerKeys,
    pub accounts: Accounts,
    global: Arc<Account>,
    conns: Mutex<HashMap<u64, Arc<Conn>>>,
    closed: Mutex<ClosedConns>,
    next_conn: AtomicU64,
    /// Rate limit for TLS handshakes of clients.
    pub tls_throttle: Throttle,
    /// Counts of connections that still have to log in.
    pub unauthenticated: Unauthenticated,
    pub(crate) password_checks: PasswordChecks,
    pub counters: Counters,
    /// Start time.
    pub started: GoTime,
    /// Address of the client listener.
    pub listening: OnceLock<SocketAddr>,
    /// Address of the WebSocket listener.
    pub websockets: OnceLock<SocketAddr>,
    /// Whether clients are served.
    pub ready: AtomicBool,
    /// Whether the server is in lame duck mode.
    pub lame_duck: AtomicBool,
    /// JetStream, if it is on.
    jetstream: ArcSwapOption<Arc<dyn JetStreamHooks>>,
    /// Routes, if the server is clustered.
    pub cluster: OnceLock<Arc<Cluster>>,
    /// Gateways, if configured.
    pub gateways: OnceLock<Arc<Gateways>>,
    /// Leaf node and hub connections, if configured.
    pub leafnodes: OnceLock<Arc<LeafNodes>>,
    /// The other JetStream servers, if JetStream is clustered.
    pub peers: OnceLock<Arc<dyn PeerHooks>>,
    /// Handlers of the `$SYS.REQ` monitoring and administration requests.
    pub request_handlers: OnceLock<Box<dyn RequestHandlers>>,
    /// Notified when the server must stop, for example because its certificate was revoked.
    pub shutdown_requested: Arc<Notify>,
    /// The commit that the server was built from, for `INFO`.
    pub git_commit: &'static str,
    /// The account resolver, in operator mode.
    pub resolver: OnceLock<Resolver>,
    /// TLS for an account server.
    pub resolver_tls: ArcSwapOption<Endpoint>,
    /// TLS of leaf node remotes.
    pub remote_tls: active_config::tls_renewal::Remotes,
    /// OCSP response cache and stapling tasks.
    pub ocsp: OcspState,
    /// Account JWT fetches in progress.
    pub(crate) fetches: Fetches,
    /// Notified when the accounts have changed.
    pub accounts_changed: Notify,
    /// Changes whenever connections to other servers must be revalidated.
    pub(crate) revalidations: watch::Sender<()>,
    /// Serializes reloads and account updates.
    pub reload_lock: tokio::sync::Mutex<()>,
    /// Notified when the last connection closes.
    pub last_conn_closed: Notify,
    /// Other servers that share the system account.
    pub active_servers: system::ActiveServers,
}

impl Broker {
    /// Creates the broker, without starting any task.
    pub fn new(options: Options, git_commit: &'static str) -> Result<Arc<Self>, String> {
        let keys = ServerKeys::new(rand::random(), rand::random()).map_err(|e| e.to_string())?;
        let id = keys.id();
        let name = if options.server_name.is_empty() {
            id.clone()
        } else {
            options.server_name.clone()
        };
        let (accounts, global) = active_config::create_accounts(&options);
        Ok(Arc::new(Self {
            config: ArcSwap::from_pointee(ActiveConfig::new(options.clone())),
            accounts,
            global,
            id,
            name,
            xkey: keys.xkey(),
            keys,
            conns: Mutex::default(),
            closed: Mutex::default(),
            next_conn: AtomicU64::new(1),
            tls_throttle: Throttle::default(),
            unauthenticated: Unauthenticated::default(),
            password_checks: PasswordChecks::default(),
            counters: Counters::default(),
            started: clock::wall(),
            listening: OnceLock::new(),
            websockets: OnceLock::new(),
            ready: AtomicBool::new(false),
            lame_duck: AtomicBool::new(false),
            jetstream: ArcSwapOption::empty(),
            cluster: OnceLock::new(),
            gateways: OnceLock::new(),
            leafnodes: OnceLock::new(),
            peers: OnceLock::new(),
            request_handlers: OnceLock::new(),
            shutdown_requested: Arc::default(),
            git_commit,
            resolver: OnceLock::new(),
            resolver_tls: ArcSwapOption::empty(),
            remote_tls: active_config::tls_renewal::Remotes::default(),
            ocsp: OcspState::default(),
            fetches: Fetches::default(),
            accounts_changed: Notify::new(),
            revalidations: watch::Sender::new(()),
            reload_lock: tokio::sync::Mutex::default(),
            last_conn_closed: Notify::new(),
            active_servers: system::ActiveServers::default(),
            options,
        }))
    }

    /// The active configuration for `conn`, which depends on its listener.
    pub fn config_for(&self, conn: &Conn) -> Arc<ActiveConfig> {
        let config = self.config.load_full();
        let websocket_config = conn
            .is_websocket_client()
            .then(|| config.for_websockets().cloned());
        websocket_config.flatten().unwrap_or(config)
    }

    /// Whether `config` is still the active configuration for `conn`.
    pub fn is_current_config(&self, conn: &Conn, config: &Arc<ActiveConfig>) -> bool {
        let current = self.config.load();
        let websocket_config = conn.is_websocket_client().then(|| current.for_websockets());
        Arc::ptr_eq(websocket_config.flatten().unwrap_or(&current), config)
    }

    /// JetStream, if it is on.
    pub fn jetstream(&self) -> Option<Arc<dyn JetStreamHooks>> {
        self.jetstream.load().as_deref().cloned()
    }

    #[inline]
    pub fn has_jetstream(&self) -> bool {
        self.jetstream.load().is_some()
    }

    pub fn set_jetstream(&self, jetstream: Option<Arc<dyn JetStreamHooks>>) {
        self.jetstream.store(jetstream.map(Arc::new));
    }

    /// Whether the server is a leaf node configured to join its hub's meta group.
    pub fn extends_hub(&self) -> bool {
        let leafs = self.leafnodes.get();
        self.options.jetstream.enabled && leafs.is_some_and(|leafs| leafs.extension.is_configured())
    }

    /// The global account, which connections belong to before their login.
    pub fn global_account(&self) -> Arc<Account> {
        Arc::clone(&self.global)
    }

    /// Allocates a connection id.
    pub fn next_conn_id(&self) -> u64 {
        self.next_conn.fetch_add(1, Ordering::Relaxed)
    }

    /// Registers a new connection. Returns `false` if a connection limit is reached.
    pub fn on_opened(&self, conn: &Arc<Conn>) -> bool {
        self.counters.connections.fetch_add(1, Ordering::Relaxed);
        let mut conns = self.conns.lock();
        let config = self.config.load();
        let limits = &config.options.limits;
        let fits = config.max_connections().is_none_or(|max| conns.len() < max)
            && self.unauthenticated.has_capacity(conn.address.ip(), limits);
        if fits {
            conns.insert(conn.id, Arc::clone(conn));
        }
        fits
    }

    /// Deregisters a closed connection, updates the counters and publishes its disconnect event.
    pub fn on_closed(self: &Arc<Self>, conn: &Arc<Conn>, reason: CloseReason, subs: Vec<Arc<Sub>>) {
        let label = conn.label();
        if reason.is_slow() {
            self.counters.slow_consumers.fetch_add(1, Ordering::Relaxed);
            let account = Arc::clone(&conn.state.lock().account);
            account.slow_consumers.fetch_add(1, Ordering::Relaxed);
            let limits = &self.config.load().options.limits;
            conn.log_if_slow(
                limits.max_pending_bytes,
                Duration::from_nanos(limits.write_deadline_ns),
            );
        }
        if reason == CloseReason::StaleConnection {
            self.counters.stale_connections.fetch_add(1, Ordering::Relaxed);
        }
        tracing::debug!("{label} - Client connection closed: {}", reason.text());
        if conn.is_logged_in.load(Ordering::Relaxed) {
            system::on_closed(self, conn, reason);
        } else {
            system::on_closed_without_account(self, conn, reason);
        }
        self.record_closed(conn, subs);
        let mut conns = self.conns.lock();
        conns.remove(&conn.id);
        if conns.is_empty() {
            self.last_conn_closed.notify_waiters();
        }
    }

    /// Keeps a closed connection and its subscriptions for `/connz`.
    pub(crate) fn record_closed(&self, conn: &Arc<Conn>, subs: Vec<Arc<Sub>>) {
        let max = self.options.limits.max_closed_clients;
        self.closed.lock().push(Arc::clone(conn), subs, max);
    }

    /// The open connection `id`.
    pub fn connection(&self, id: u64) -> Option<Arc<Conn>> {
        self.conns.lock().get(&id).cloned()
    }

    /// Open connections, sorted by id.
    pub fn connections(&self) -> Vec<Arc<Conn>> {
        let mut all: Vec<_> = self.conns.lock().values().cloned().collect();
        all.sort_unstable_by_key(|c| c.id);
        all
    }

    /// Number of open connections.
    pub fn connection_count(&self) -> usize {
        self.conns.lock().len()
    }

    /// Calls `visit` for each recently closed connection, oldest first.
    pub fn for_each_closed(&self, mut visit: impl FnMut(&ClosedConn)) {
        self.closed.lock().iter().for_each(&mut visit);
    }

    /// The host and port advertised to clients.
    pub fn advertised(&self) -> (String, u16) {
        let port = self.listening.get().map_or(0, SocketAddr::port);
        advertised(
            &self.config.load().options.client_advertise,
            &self.options.host,
            port,
        )
    }

    /// This server's URLs for clients. If it listens on all interfaces, these use the addresses by which other servers
    /// reach it: `local`, and the local addresses of all routes.
    pub(crate) fn own_connect_urls(&self, local: Option<SocketAddr>) -> Vec<String> {
        let (host, port) = self.advertised();
        self.connect_urls_for(host, port, local)
    }

    /// Like [`Self::own_connect_urls`], for WebSocket clients. Empty without a WebSocket listener.
    pub(crate) fn own_websocket_urls(&self, local: Option<SocketAddr>) -> Vec<String> {
        let config = self.config.load();
        let (Some(port), Some(address)) = (&config.tls.websocket, self.websockets.get()) else {
            return Vec::new();
        };
        let (host, port) = advertised(&port.options.advertise, &port.options.host, address.port());
        self.connect_urls_for(host, port, local)
    }

    /// The `host:port` URLs under which clients reach a listener.
    fn connect_urls_for(&self, host: String, port: u16, local: Option<SocketAddr>) -> Vec<String> {
        let is_unspecified = host.is_empty() || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified());
        if !is_unspecified {
            let host = if host.contains(':') {
                format!("[{host}]")
            } else {
                host
            };
            return vec![format!("{host}:{port}")];
        }
        let routes = self
            .cluster
            .get()
            .map_or_else(Vec::new, |cluster| cluster.routes());
        let route_addresses = routes.iter().filter_map(|route| route.conn.io.local_address());
        let mut urls: Vec<_> = local
            .into_iter()
            .chain(route_addresses)
            .map(|address| SocketAddr::new(address.ip(), port).to_string())
            .collect();
        urls.sort_unstable();
        urls.dedup();
        urls
    }

    /// Sends the changed cluster addresses to clients and leaf nodes.
    pub(crate) fn notify_cluster_change(&self) {
        if let Some(leafs) = self.leafnodes.get() {
            leafs.send_addresses(self);
        }
        if self
            .cluster
            .get()
            .is_none_or(|cluster| cluster.current().no_advertise)
        {
            return;
        }
        for conn in self.connections() {
            if conn.accepts_async_info.load(Ordering::Relaxed) {
                let mut info = self.info_for(&conn, true);
                // These belong only in the INFO that follows CONNECT.
                (info.connect_info, info.acc_is_sys) = (false, false);
                info.remote_account.clear();
                conn.send_async_info(&info);
            }
        }
    }

    /// The INFO fields that are the same for all clients.
    pub fn info(&self) -> Info {
        let config = self.config.load();
        let options = &config.options;
        let (host, port) = self.advertised();
        let jetstream = self.has_jetstream();
        let cluster = self.cluster.get();
        let mut connect_urls = cluster.map_or_else(Vec::new, |cluster| cluster.connect_urls());
        let includes_self = cluster.is_some_and(|cluster| cluster.advertises_self(&connect_urls));
        if includes_self && !self.lame_duck.load(Ordering::Relaxed) {
            connect_urls.extend(self.own_connect_urls(None));
            connect_urls.sort_unstable();
            connect_urls.dedup();
        }
        Info {
            server_id: self.id.clone(),
            server_name: self.name.clone(),
            version: NATS_SERVER_VERSION.into(),
            proto: 1,
            git_commit: self.git_commit.into(),
            go: GO_VERSION.into(),
            host,
            port,
            headers: !options.no_header_support,
            auth_required: config.advertises_auth_required(),
            tls_required: config.tls.encryption.is_required(),
            tls_verify: config.client_tls().is_some_and(|tls| tls.options.verify),
            tls_available: config.tls.encryption.is_available(),
            ldm: self.lame_duck.load(Ordering::Relaxed),
            max_payload: i64::try_from(options.limits.max_payload_bytes).unwrap_or(i64::MAX),
            jetstream,
            cluster: self.cluster_name(),
            connect_urls,
            domain: options.jetstream.domain.clone(),
            api_lvl: API_LEVEL.unsigned_abs(),
            xkey: self.xkey.clone(),
            natterjack: env!("CARGO_PKG_VERSION").into(),
            ..Info::default()
        }
    }

    /// The INFO for `conn`. `connected` is set once it has logged in.
    pub fn info_for(&self, conn: &Conn, connected: bool) -> Info {
        let mut info = self.info();
        info.client_id = conn.id;
        let config = self.config_for(conn);
        if conn.io.websocket().is_some() {
            self.apply_websocket_info(&config, &mut info);
        }
        // Behind a proxy the first INFO goes out before the proxy has sent the client's address.
        if connected || !self.options.proxy_protocol {
            info.client_ip = conn.client_address().ip().to_string();
        }
        if connected || conn.is_logged_in.load(Ordering::Relaxed) {
            // Only before the login does `auth_required` depend on whether anonymous logins are allowed.
            info.auth_required = config.requires_auth();
        }
        if connected {
            let account = Arc::clone(&conn.state.lock().account);
            info.connect_info = true;
            info.remote_account = account.name.to_string();
            info.acc_is_sys = *account.name == *self.system_account();
            if let Some(max) = account.limits.lock().max_payload {
                info.max_payload = i64::try_from(max).unwrap_or(i64::MAX);
            }
            let admission = conn.state.lock().admission.clone();
            if let Some(max) = admission.and_then(|admission| admission.max_payload) {
                info.max_payload = info.max_payload.min(i64::try_from(max).unwrap_or(i64::MAX));
            }
        }
        info
    }

    /// Replaces the client listener's fields in `info` with those of the WebSocket listener.
    fn apply_websocket_info(&self, config: &ActiveConfig, info: &mut Info) {
        let current = self.config.load();
        let (Some(port), Some(address)) = (&current.tls.websocket, self.websockets.get()) else {
            return;
        };
        (info.host, info.port) = (port.options.host.clone(), address.port());
        info.auth_required |= port.options.has_own_logins();
        info.tls_required = config.client_tls().is_some();
        info.tls_available = info.tls_required;
        info.connect_urls = self.websocket_connect_urls();
    }

    /// Addresses of the cluster's servers for WebSocket clients.
    pub fn websocket_connect_urls(&self) -> Vec<String> {
        let Some(cluster) = self.cluster.get() else {
            return Vec::new();
        };
        let mut urls = cluster.websocket_urls();
        if cluster.advertises_self(&urls) && !self.lame_duck.load(Ordering::Relaxed) {
            urls.extend(self.own_websocket_urls(None));
            urls.sort_unstable();
            urls.dedup();
        }
        urls
    }

    /// The cluster name; empty if the server is not clustered.
    pub fn cluster_name(&self) -> String {
        match (self.cluster.get(), self.gateways.get()) {
            (Some(cluster), _) => cluster.name(),
            (None, Some(gateways)) => gateways.name().to_owned(),
            (None, None) => String::new(),
        }
    }

    /// Name of the system account.
    pub fn system_account(&self) -> &str {
        if self.options.system_account.is_empty() {
            SYSTEM_ACCOUNT
        } else {
            &self.options.system_account
        }
    }
}

/// The host and port to advertise for a listener on `host` and `port`.
fn advertised(advertise: &str, host: &str, port: u16) -> (String, u16) {
    if advertise.is_empty() {
        return (host.to_owned(), port);
    }
    let bare = |host: &str| host.trim().trim_matches(['[', ']']).to_owned();
    match advertise.rsplit_once(':') {
        Some((host, advertised_port)) if !advertised_port.ends_with(']') => {
            // If the advertised port is missing, 0 or -1, use the listener's port.
            let advertised_port = advertised_port.trim().parse().ok().filter(|n| *n != 0);
            (bare(host), advertised_port.unwrap_or(port))
        }
        _ => (bare(advertise), port),
    }
}
