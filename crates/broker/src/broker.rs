//! The state of core NATS that all tasks share: accounts, connections, links, configuration and counters.

mod info;
mod urls;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use natterjack_auth::nkey::ServerKeys;
use natterjack_config::Options;
use natterjack_config::operator::Resolver;
use natterjack_jsapi::GoTime;
use natterjack_net::clock;
use natterjack_net::tls::{Endpoint, Throttle};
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
pub(crate) use info::GO_VERSION;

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
