//! Routes: connections to the other servers of the cluster. Servers exchange interest, and forward each message to the
//! servers with interest in it. A message received over a route is never forwarded over another route.
//!
//! ```text
//!   Account::subscribe ─▶ Interest ─▶ RS+ over the account's Route ─▶ Sub with Target::Route on the remote server
//!   Dispatcher::route ─▶ Target::Route ─▶ Route::forward ─▶ RMSG ─▶ task ─▶ the remote server's Dispatcher
//! ```

pub mod channel;
mod dial;
mod handshake;
mod info;
pub mod interest;
pub mod link;
pub mod members;
mod task;
pub(crate) mod tls;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use arc_swap::{ArcSwap, ArcSwapOption};
use natterjack_auth::Permissions;
use natterjack_config::cluster::{self, Compression};
use natterjack_net::dial::TlsNames;
use natterjack_net::tls::Endpoint;
use natterjack_net::{clock, listen};
pub use natterjack_proto::route::RouteInfo;
use natterjack_subject::names::nuid;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::account::Account;
use crate::broker::Broker;
use crate::conn::CloseReason;
use crate::link::readiness::has_interest;
use crate::link::remote::warn_if_insecure;
use crate::link::{ListenError, send_protocol};
pub use dial::accept;
use info::gossip;
use interest::Interest;
use link::Route;
use members::{Added, Members, Rejection, Slot};

/// Most URLs advertised to clients.
const CONNECT_URLS_MAX: usize = 1024;
/// Age below which a route counts as dialled at the same time as a new one, in nanoseconds.
const SIMULTANEOUS_DIAL_NS: i64 = 5_000_000_000;

/// The cluster's name, and whether it was generated, in which case a configured name replaces it.
#[derive(Debug, Clone)]
struct Name {
    text: String,
    is_dynamic: bool,
}

/// Reloadable options of the cluster.
#[derive(Debug)]
struct ClusterConfig {
    /// As last configured.
    options: Arc<cluster::Cluster>,
    /// Servers to connect to.
    routes: Vec<cluster::RouteUrl>,
    /// Configured compression of routes.
    compression: Compression,
}

impl ClusterConfig {
    fn new(options: &cluster::Cluster) -> Self {
        Self {
            options: Arc::new(options.clone()),
            routes: options.routes.clone(),
            compression: Compression::parse(&options.compression).unwrap_or(Compression::Off),
        }
    }
}

/// The cluster's settings at the start of a handshake.
#[derive(Debug, Clone, Copy)]
struct HandshakeSettings {
    /// The value of [`Cluster::generation`]. If that has changed, a reload would have closed the route, so it is
    /// rejected.
    generation: u64,
    /// This server's pool size for the whole handshake: both sides must agree, even during a reload.
    pool_size: usize,
}

/// The accounts with a dedicated route.
fn dedicated(broker: &Broker, options: &cluster::Cluster) -> Vec<Box<str>> {
    let has_system = !broker.options.no_system_account || !broker.options.system_account.is_empty();
    let mut names: Vec<Box<str>> = Vec::from_iter(has_system.then(|| broker.system_account().into()));
    names.extend(options.accounts.iter().map(|name| name.as_str().into()));
    names.dedup();
    names
}

/// The permissions of routes: `import` limits the messages that come from them, `export` those that go to them.
fn permissions(options: &cluster::Cluster) -> Permissions {
    Permissions {
        publish: options.import.clone(),
        subscribe: options.export.clone(),
        ..Permissions::default()
    }
}

/// The cluster as this server knows it.
#[derive(Debug)]
pub struct Cluster {
    /// As configured at the start; [`Cluster::current`] follows reloads.
    pub options: cluster::Cluster,
    name: Mutex<Name>,
    members: Mutex<Members<Arc<Route>>>,
    /// Reloadable settings.
    config: ArcSwap<ClusterConfig>,
    /// Number of reloads that have closed routes. Incremented before the reload lists the routes to close.
    generation: AtomicU64,
    /// Changes when a generated name is replaced.
    pub(crate) renamed: watch::Sender<()>,
    /// The permissions of routes; shared with accounts.
    permissions: Arc<ArcSwap<Permissions>>,
    /// Address of the route listener.
    pub listening: OnceLock<SocketAddr>,
    /// Whether clients have been told of other servers. They ignore an empty list, so this server lists itself from
    /// then on.
    has_advertised: AtomicBool,
    /// Ids of the gossiped servers for which a reconnect loop runs.
    dialling: Mutex<HashSet<String>>,
    /// Ids of the servers reached through each configured route, by its host and port.
    ids_by_url: Mutex<BTreeMap<String, Vec<String>>>,
    /// Wakes the reconnect loops.
    changed: Notify,
    /// TLS between the servers.
    pub tls: ArcSwapOption<Endpoint>,
    /// Expected certificate names of servers known only by address.
    pub tls_names: TlsNames,
}

impl Cluster {
    /// Expected certificate name of the server at `host` and `port`.
    pub fn tls_name(&self, host: &str, port: u16) -> String {
        self.tls_names.choose(host, port, &self.config.load().routes)
    }
}

/// Sets up the cluster of `broker` from `options`. Call it before the first subscription.
pub fn init(broker: &Broker, options: cluster::Cluster, tls: Option<Endpoint>) {
    let name = Name {
        is_dynamic: options.name.is_empty(),
        text: match options.name.as_str() {
            "" => nuid(&mut rand::random),
            name => name.to_owned(),
        },
    };
    let members = Members::new(dedicated(broker, &options));
    let cluster = Arc::new(Cluster {
        config: ArcSwap::from_pointee(ClusterConfig::new(&options)),
        generation: AtomicU64::new(0),
        renamed: watch::Sender::new(()),
        permissions: Arc::new(ArcSwap::from_pointee(permissions(&options))),
        options,
        name: Mutex::new(name),
        members: Mutex::new(members),
        listening: OnceLock::new(),
        has_advertised: AtomicBool::new(false),
        ids_by_url: Mutex::default(),
        dialling: Mutex::default(),
        changed: Notify::new(),
        tls: ArcSwapOption::from_pointee(tls),
        tls_names: TlsNames::default(),
    });
    for account in broker.accounts.all() {
        cluster.register_account(broker, &account);
    }
    let _already_set = broker.cluster.set(cluster);
}

/// Starts the route listener and dials the configured routes.
///
/// # Errors
/// The listener cannot bind.
pub fn start(broker: &Arc<Broker>) -> Result<(), ListenError> {
    let Some(cluster) = broker.cluster.get() else {
        return Ok(());
    };
    if cluster.options.port == 0 {
        return Ok(());
    }
    let name = cluster.name.lock().clone();
    tracing::info!("Cluster name is {}", name.text);
    if name.is_dynamic {
        tracing::warn!("Cluster name was dynamically generated, consider setting one");
    }
    let (host, port) = (&cluster.options.host, cluster.options.port);
    let listener = listen::bind("Route", host, port).map_err(|error| ListenError {
        kind: "router",
        port,
        error,
    })?;
    let address = listener.address;
    let _already_set = cluster.listening.set(address);
    tracing::info!("Listening for route connections on {address}");
    warn_if_insecure("routes", &cluster.options.tls);
    tokio::spawn(accept(Arc::clone(broker), Arc::clone(cluster), listener));
    for url in &cluster.options.routes {
        let (broker, cluster) = (Arc::clone(broker), Arc::clone(cluster));
        tokio::spawn(dial::reconnect_loop(
            broker,
            cluster,
            url.clone(),
            dial::UrlSource::Configured,
        ));
    }
    Ok(())
}

/// Replaces the TLS settings of routes.
pub fn reload_tls(cluster: &Cluster, tls: Option<Endpoint>) {
    cluster.tls.store(tls.map(Arc::new));
}

/// Applies reloadable options of the cluster. Affected routes reconnect.
pub fn reload(broker: &Arc<Broker>, cluster: &Arc<Cluster>, fresh: &cluster::Cluster) {
    let before = cluster.config.swap(Arc::new(ClusterConfig::new(fresh)));
    let now = cluster.config.load_full();
    let permissions = permissions(fresh);
    let is_same = **cluster.permissions.load() == permissions
        && before.compression == now.compression
        && before.options.pool_size == now.options.pool_size
        && before.options.accounts == now.options.accounts;
    let mut with_new_routes = (*before.options).clone();
    with_new_routes.routes.clone_from(&fresh.routes);
    if with_new_routes != *fresh {
        tracing::info!("Reloaded: cluster");
    }
    if before.routes != now.routes {
        tracing::info!("Reloaded: cluster routes");
    }
    if !is_same {
        cluster.permissions.store(Arc::new(permissions));
        cluster.members.lock().set_dedicated(dedicated(broker, fresh));
        for route in cluster.invalidate_handshakes() {
            // The other server drops its state and gets the new interest.
            route.conn.close(CloseReason::ClientClosed);
        }
    }
    warn_if_insecure("routes", &fresh.tls);
    for url in now.routes.iter().filter(|url| !before.routes.contains(url)) {
        let (broker, cluster) = (Arc::clone(broker), Arc::clone(cluster));
        tokio::spawn(dial::reconnect_loop(
            broker,
            cluster,
            url.clone(),
            dial::UrlSource::Configured,
        ));
    }
    // Wakes the reconnect loops, which close the routes that are no longer configured.
    cluster.changed.notify_waiters();
}

impl Cluster {
    /// The options as of the last reload.
    pub fn current(&self) -> Arc<cluster::Cluster> {
        Arc::clone(&self.config.load().options)
    }

    /// The configured route URLs.
    pub fn configured_routes(&self) -> Vec<cluster::RouteUrl> {
        self.config.load().routes.clone()
    }

    /// Configured number of routes to each other server; 0 means a single route for all accounts.
    pub fn pool_size(&self) -> usize {
        self.current().pool_size
    }

    /// Captures the settings for a handshake. Call it before the handshake reads any option or chooses a slot.
    fn begin_handshake(&self) -> HandshakeSettings {
        let generation = self.generation.load(Ordering::Acquire);
        HandshakeSettings {
            generation,
            pool_size: self.pool_size(),
        }
    }

    /// Invalidates all handshakes in progress, and returns the established routes.
    fn invalidate_handshakes(&self) -> Vec<Arc<Route>> {
        self.generation.fetch_add(1, Ordering::Release);
        self.routes()
    }

    pub fn name(&self) -> String {
        self.name.lock().text.clone()
    }

    /// Starts announcing the interest of `account` to other servers.
    pub fn register_account(&self, broker: &Broker, account: &Arc<Account>) {
        let is_system = *account.name == *broker.system_account();
        let interest = Interest::new(&account.name, is_system, &self.permissions);
        if account.interest.set(interest).is_ok()
            && let Some(interest) = account.interest.get()
        {
            for route in self.members.lock().routes_for(&account.name) {
                interest.attach(&route);
            }
        }
    }

    /// All routes, by server and slot.
    pub fn routes(&self) -> Vec<Arc<Route>> {
        self.members.lock().routes()
    }

    /// Number of connected servers.
    pub fn remotes(&self) -> usize {
        self.members.lock().remotes().count()
    }

    /// Whether the server `id` is connected.
    pub fn has_route_to(&self, id: &str) -> bool {
        self.members.lock().contains(id)
    }

    /// Whether all routes to the server `name` are connected, and have received its interest.
    pub(super) fn has_ready_pool(&self, name: &str) -> bool {
        let members = self.members.lock();
        members.remotes().any(|remote| {
            remote.info.server_name == name
                && members.next_empty_slot(&remote.info.server_id).is_none()
                && remote.routes().all(|route| has_interest(&route.conn))
        })
    }

    /// Addresses at which other clusters reach this cluster's servers with JetStream, by name: their gateway, or their
    /// own port.
    pub fn peers(&self) -> BTreeMap<String, String> {
        let members = self.members.lock();
        let infos = members.remotes().map(|remote| &remote.info);
        infos
            .filter(|info| !info.nj_raft.is_empty())
            .map(|info| {
                let shares_port = info.nj_raft == listen::join_host_port(&info.host, info.port);
                let at_gateway = shares_port && !info.gateway_url.is_empty();
                let address = if at_gateway {
                    &info.gateway_url
                } else {
                    &info.nj_raft
                };
                (info.server_name.clone(), address.clone())
            })
            .collect()
    }

    /// Whether the URLs advertised to clients include this server's own, in addition to `others`.
    pub(crate) fn advertises_self(&self, others: &[String]) -> bool {
        !others.is_empty() || (self.has_advertised.load(Ordering::Relaxed) && !self.current().no_advertise)
    }

    /// Client URLs of the other servers.
    pub(crate) fn connect_urls(&self) -> Vec<String> {
        self.advertised_urls(|info| &info.connect_urls)
    }

    /// WebSocket URLs of the other servers.
    pub(crate) fn websocket_urls(&self) -> Vec<String> {
        self.advertised_urls(|info| &info.ws_connect_urls)
    }

    /// Leaf node addresses of the other servers.
    pub(crate) fn leafnode_urls(&self) -> Vec<String> {
        self.remote_urls(|info| &info.leafnode_urls)
    }

    fn advertised_urls(&self, of: impl Fn(&RouteInfo) -> &Vec<String>) -> Vec<String> {
        if self.current().no_advertise {
            return Vec::new();
        }
        self.remote_urls(of)
    }

    fn remote_urls(&self, of: impl Fn(&RouteInfo) -> &Vec<String>) -> Vec<String> {
        let members = self.members.lock();
        let alive = members.remotes().filter(|remote| !remote.info.ldm);
        let urls: BTreeSet<_> = alive.flat_map(|remote| of(&remote.info)).cloned().collect();
        urls.into_iter().take(CONNECT_URLS_MAX).collect()
    }

    /// Configured compression of routes.
    fn compression(&self) -> Compression {
        self.config.load().compression
    }

    /// Whether a server that reports the cluster name `theirs` belongs to this cluster. A generated name yields to a
    /// configured one, or to a greater generated one.
    fn reconcile_name(&self, theirs: &str, is_dynamic: bool) -> bool {
        let mut name = self.name.lock();
        if name.text == *theirs {
            return true;
        }
        if name.is_dynamic && (!is_dynamic || *theirs > *name.text) {
            tracing::info!("Cluster name updated to {theirs}");
            theirs.clone_into(&mut name.text);
            name.is_dynamic = is_dynamic;
            self.renamed.send_replace(());
            return true;
        }
        // The other server adopts this name.
        is_dynamic
    }

    /// Adds `route` after its handshake; it carries its accounts from now on.
    fn add(
        &self,
        broker: &Arc<Broker>,
        route: &Arc<Route>,
        info: &RouteInfo,
        pool: usize,
        settings: HandshakeSettings,
    ) -> Result<(), Rejection> {
        let accounts = broker.accounts.all();
        // When two servers dial each other at the same time, both must keep the same route, or each would close the
        // other's.
        let is_preferred = info.nj_first && route.is_solicited == (broker.id < info.server_id);
        let should_replace = |existing: &Arc<Route>| {
            let age_ns = clock::wall().0.saturating_sub(existing.conn.started.0);
            is_preferred && existing.is_solicited != route.is_solicited && age_ns < SIMULTANEOUS_DIAL_NS
        };
        let (added, carried): (Added<_>, Vec<_>) = {
            let mut members = self.members.lock();
            // Checked under the lock, so that a reload either finds this route or is detected here.
            if self.generation.load(Ordering::Acquire) != settings.generation {
                return Err(Rejection::Outdated);
            }
            let added = members.add(info, pool, route.slot.clone(), Arc::clone(route), should_replace)?;
            if added.is_first {
                gossip(&members, info, route, "");
            }
            if let Slot::Account(name) = &route.slot {
                // nats-server opens a dedicated route to a gossiped server only if that route is gossiped too.
                gossip(&members, info, route, name);
            }
            let carries =
                |account: &&Arc<Account>| members.carries(&info.server_id, &route.slot, &account.name);
            (added, accounts.iter().filter(carries).collect())
        };
        if added.is_first && info.jetstream && info.nj_raft.is_empty() && broker.peers.get().is_some() {
            tracing::warn!(
                "Server {:?} is a nats-server with JetStream: it shares subjects with this server, but no streams. \
                 Enable JetStream on one kind of server only",
                info.server_name
            );
        }
        for other in &added.replaces {
            other.conn.close(CloseReason::DuplicateRoute);
        }
        if let Some(gateways) = broker.gateways.get().filter(|_| added.is_first) {
            gateways.on_cluster_server_added(broker, info, &route.conn);
        }
        for interest in carried.into_iter().filter_map(|account| account.interest.get()) {
            interest.attach(route);
        }
        self.changed.notify_waiters();
        if !self.connect_urls().is_empty() {
            self.has_advertised.store(true, Ordering::Relaxed);
        }
        if added.is_first {
            broker.notify_cluster_change();
        }
        Ok(())
    }

    /// Removes a closed route.
    fn remove(&self, broker: &Arc<Broker>, route: &Arc<Route>) {
        let is_same = |existing: &Arc<Route>| Arc::ptr_eq(existing, route);
        let was_last = self.members.lock().remove(&route.remote_id, &route.slot, is_same);
        for account in broker.accounts.all() {
            if let Some(interest) = account.interest.get() {
                interest.detach(route);
            }
        }
        self.changed.notify_waiters();
        // The other server has not left if this one is stopping. Announcing that would make gateways, leaf nodes and clients
        // forget the address that they need next.
        if was_last && route.conn.state.lock().reason != Some(CloseReason::ServerShutdown) {
            if let Some(gateways) = broker.gateways.get() {
                gateways.set_local_url(broker, &route.remote_id, None);
                // A new route to that server may have announced its address just before.
                if let Some(info) = self.info_of(&route.remote_id) {
                    gateways.set_local_url(broker, &route.remote_id, Some(&info.gateway_url));
                }
            }
            broker.notify_cluster_change();
        }
    }

    /// Updates the INFO of a connected server.
    fn update(&self, broker: &Arc<Broker>, info: &RouteInfo) {
        let Some(before) = self.members.lock().update(info) else {
            return;
        };
        if before.export != info.export {
            // nats-server keeps its routes across a reload, and has discarded the interest that it did not export
            // before.
            let accounts = broker.accounts.all();
            for interest in accounts.iter().filter_map(|account| account.interest.get()) {
                interest.resend(&info.server_id);
            }
        }
        broker.notify_cluster_change();
    }

    /// The last INFO of the connected server `id`.
    pub fn info_of(&self, id: &str) -> Option<RouteInfo> {
        let members = self.members.lock();
        let mut infos = members.remotes().map(|remote| &remote.info);
        infos.find(|info| info.server_id == id).cloned()
    }

    /// Sends INFO to all servers, to announce that this one is about to stop.
    pub fn announce_lame_duck(&self, broker: &Broker) {
        let mut line = Vec::new();
        self.info(broker, None, self.pool_size()).encode(&mut line);
        self.broadcast(&line);
    }

    /// Sends `line` to each other server once.
    pub(crate) fn broadcast(&self, line: &[u8]) {
        for route in self
            .members
            .lock()
            .remotes()
            .filter_map(|remote| remote.routes().next())
        {
            send_protocol(&route.conn, line);
        }
    }
}
