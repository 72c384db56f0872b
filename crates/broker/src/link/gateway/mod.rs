//! Gateways: connections between clusters. Each server sends over one outbound connection to each other cluster, and
//! receives over any number of inbound ones. Clusters announce their interest to each other. A message is sent once to
//! each cluster with interest in it, and is never forwarded to a third cluster.
//!
//! ```text
//!   Account::subscribe ─▶ Interest ─▶ RS+ over inbound connections ─▶ Sub with Target::Gateway on the remote server
//!   Dispatcher::route ─▶ Target::Gateway ─▶ Gateway::forward ─▶ RMSG ─▶ inbound ─▶ the remote server's Dispatcher
//! ```

pub mod channel;
mod dial;
mod inbound;
pub(crate) mod interest;
mod known;
pub mod link;
mod outbound;
pub(crate) mod replies;
mod tls;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use natterjack_auth::account::ServiceImport;
use natterjack_config::cluster::RouteUrl;
use natterjack_config::gateways;
use natterjack_config::link::WritePolicy;
use natterjack_jsapi::versioning::NATS_SERVER_VERSION;
use natterjack_net::listen;
use natterjack_net::tls::GatewayTls;
use natterjack_proto::route::{GatewayCommand, RouteInfo};
use natterjack_text::go::quote;
use parking_lot::{Mutex, RwLock};

use crate::account::Account;
use crate::account::imports::Service;
use crate::broker::Broker;
use crate::conn::{CloseReason, Conn};
use crate::link::remote::warn_if_insecure;
use crate::link::{ListenError, Refused, ServerLink, send_protocol};
use crate::router::imports::ImportTarget;
use crate::router::sub::Sub;
use interest::Interest;
use known::KnownClusters;
use link::Gateway;
use replies::{PREFIX, hash};

/// Version of the protocol between servers.
const PROTOCOL: i32 = 3;

/// An inbound gateway connection after its handshake.
#[derive(Debug, Clone)]
pub struct Inbound {
    /// Socket and counters.
    pub conn: Arc<Conn>,
    /// Name of the other cluster.
    pub cluster: String,
}

/// Gateways of this server: the other clusters and the connections to and from them.
#[derive(Debug)]
pub struct Gateways {
    /// The `gateway` block of the configuration.
    pub options: gateways::Gateways,
    name: Arc<str>,
    server_id: String,
    /// Hashes of this cluster and this server, and the reply prefix made of them.
    pub(crate) hash: Box<[u8]>,
    pub(crate) server_hash: Box<[u8]>,
    pub(crate) reply_prefix: Box<[u8]>,
    /// Address of the gateway listener.
    pub listening: OnceLock<SocketAddr>,
    /// TLS settings; a reload may replace them.
    pub tls: ArcSwap<GatewayTls>,
    /// Write deadline of new connections; a reload may replace it.
    pub writes: Mutex<WritePolicy>,
    known: Mutex<KnownClusters>,
    outbound: RwLock<Vec<Arc<Gateway>>>,
    inbound: Mutex<Vec<Inbound>>,
}

/// Sets up the gateways of `broker` from `options`. Call it before the first subscription.
pub fn init(broker: &Broker, options: gateways::Gateways, tls: GatewayTls) {
    let (cluster, own) = (hash(&options.name), hash(&broker.id));
    let gateways = Arc::new(Gateways {
        name: options.name.as_str().into(),
        server_id: broker.id.clone(),
        reply_prefix: [PREFIX, &cluster, b".", &own, b"."].concat().into(),
        hash: cluster,
        server_hash: own,
        listening: OnceLock::new(),
        tls: ArcSwap::from_pointee(tls),
        writes: Mutex::new(options.write_policy),
        known: Mutex::new(KnownClusters::new(&options.name, &options.remotes)),
        outbound: RwLock::default(),
        inbound: Mutex::default(),
        options,
    });
    for account in broker.accounts.all() {
        gateways.register_account(broker, &account);
    }
    let _already_set = broker.gateways.set(gateways);
}

/// Starts the gateway listener and dials the configured clusters.
///
/// # Errors
/// The listener cannot bind.
pub fn start(broker: &Arc<Broker>) -> Result<(), ListenError> {
    let Some(gateways) = broker.gateways.get() else {
        return Ok(());
    };
    let options = &gateways.options;
    tracing::info!("Gateway name is {}", gateways.name);
    let (host, port) = (&options.host, options.port);
    let listener = listen::bind("Gateway", host, port).map_err(|error| ListenError {
        kind: "gateway",
        port,
        error,
    })?;
    let address = listener.address;
    let _already_set = gateways.listening.set(address);
    tracing::info!("Listening for gateways connections on {address}");
    if !options.advertise.is_empty() {
        let (name, url) = (&gateways.name, gateways.url(None));
        tracing::info!("Advertise address for gateway \"{name}\" is set to {url}");
    }
    let remote_tls = options.remotes.iter().flat_map(|remote| &remote.tls);
    warn_if_insecure("gateways", remote_tls.chain(&options.tls));
    tokio::spawn(inbound::accept(
        Arc::clone(broker),
        Arc::clone(gateways),
        listener,
    ));
    let configured = gateways.known.lock().configured();
    for cluster in configured {
        gateways.start_dialling(broker, &cluster);
    }
    Ok(())
}

impl Gateways {
    /// Name of this cluster.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Starts announcing the interest of `account` to other clusters.
    pub fn register_account(&self, broker: &Broker, account: &Arc<Account>) {
        let is_system = *account.name == *broker.system_account();
        let interest = Interest::new(&account.name, &self.name, is_system);
        if !is_system && let Some(exporter) = broker.accounts.get(broker.system_account()) {
            // nats-server subscribes to JetStream API requests in the system account.
            let service = Service {
                import: ServiceImport::open(&exporter.name, "$JS.API.>"),
                exporter,
                replaces_jetstream: true,
            };
            let target = ImportTarget::Request(Arc::new(service));
            account.subscribe(&Sub::import(b"$JS.API.>", None, b"", target));
        }
        if account.gateways.set(interest).is_ok()
            && let Some(interest) = account.gateways.get()
        {
            for inbound in self.inbound.lock().iter() {
                interest.attach(&inbound.conn);
            }
        }
    }

    /// Host and port to advertise to other clusters; `local` is this server's end of an open connection.
    pub fn url(&self, local: Option<SocketAddr>) -> String {
        let listening = self.listening.get();
        let port = listening.map_or(0, SocketAddr::port);
        if let Some(url) = gateways::Remote::url(&self.options.advertise) {
            let has_port = self.options.advertise.ends_with(&format!(":{}", url.port));
            return listen::join_host_port(&url.host, if has_port { url.port } else { port });
        }
        let ip = listening.map(|address| match local {
            // A wildcard address cannot be dialled: advertise the address this connection came in on.
            Some(local) if address.ip().is_unspecified() => local.ip(),
            _ => address.ip(),
        });
        listen::join_host_port(&ip.map_or_else(String::new, |ip| ip.to_string()), port)
    }

    /// `INFO` of this server for another cluster; `local` is this server's end of the connection.
    fn info(&self, broker: &Broker, local: Option<SocketAddr>) -> RouteInfo {
        let mut info = RouteInfo::new(broker.id.clone(), broker.name.clone());
        (info.version, info.proto) = (NATS_SERVER_VERSION.into(), PROTOCOL);
        let url = self.url(local);
        let (host, port) = url.rsplit_once(':').unwrap_or((&url, "0"));
        info.host = host.trim_matches(['[', ']']).to_owned();
        info.port = port.parse().unwrap_or(0);
        info.headers = !broker.options.no_header_support;
        info.auth_required = self.options.user.is_some();
        info.tls_required = self.options.tls.is_some();
        info.max_payload =
            i64::try_from(broker.config.load().options.limits.max_payload_bytes).unwrap_or(i64::MAX);
        info.gateway = self.name.to_string();
        info.gateway_urls = vec![url.clone()];
        info.gateway_urls.extend(self.known.lock().local_urls().cloned());
        info.gateway_url = url;
        (info.gateway_nrp, info.gateway_iom) = (true, true);
        (info.nj_trace, info.nj_api_interest, info.nj_grants) = (true, true, true);
        info.nj_requester = true;
        if let Some(peers) = broker.peers.get() {
            info.nj_raft = peers.advertised_address(&info.host, info.port);
            info.nj_raft_channels = true;
            info.nj_peers = broker
                .cluster
                .get()
                .map(|cluster| cluster.peers())
                .unwrap_or_default();
        }
        info
    }

    /// The `INFO` line that gossips the addresses of `cluster`.
    fn gossip_line(&self, cluster: &str, urls: Vec<String>) -> Vec<u8> {
        let mut info = RouteInfo::default();
        info.server_id = format!("GW{}", self.server_id);
        info.gateway = cluster.to_owned();
        info.gateway_urls = urls;
        info.gateway_cmd = GatewayCommand::Gossip.code();
        let mut line = Vec::new();
        info.encode(&mut line);
        line
    }

    /// Sends the addresses of all clusters but `except` over `conn`.
    fn gossip_all(&self, conn: &Conn, except: &str) {
        let known = self.known.lock();
        for (cluster, urls) in known.gossip().filter(|(cluster, _)| *cluster != except) {
            send_protocol(conn, &self.gossip_line(cluster, urls));
        }
    }

    /// Handles a new server of this cluster: sends it the other clusters' addresses, and sends its gateway address to
    /// them.
    pub(crate) fn on_cluster_server_added(&self, broker: &Broker, info: &RouteInfo, conn: &Conn) {
        self.gossip_all(conn, "");
        self.set_local_url(broker, &info.server_id, Some(&info.gateway_url));
    }

    /// Records the gateway address of server `id` of this cluster, or that it has none any more, and sends a change to
    /// the other clusters.
    pub(crate) fn set_local_url(&self, broker: &Broker, id: &str, url: Option<&str>) {
        if !self.known.lock().set_local_url(id, url) {
            return;
        }
        for inbound in self.inbound.lock().iter() {
            self.send_info(broker, &inbound.conn);
        }
    }

    /// Sends this server's current `INFO` over the inbound connection `conn`.
    fn send_info(&self, broker: &Broker, conn: &Conn) {
        let mut line = Vec::new();
        self.info(broker, conn.io.local_address()).encode(&mut line);
        send_protocol(conn, &line);
    }

    /// Handles gossip: records a cluster's addresses, and dials the cluster unless it is connected.
    pub(crate) fn on_gossip(self: &Arc<Self>, broker: &Arc<Broker>, info: &RouteInfo) {
        if GatewayCommand::from_code(info.gateway_cmd) == Some(GatewayCommand::Gossip) {
            self.discover(broker, &info.gateway, &info.gateway_urls, false);
        }
    }

    /// Records `urls` for `cluster`, and dials it unless it is unknown and `reject_unknown` is set. Returns whether the
    /// addresses changed.
    fn discover(
        self: &Arc<Self>,
        broker: &Arc<Broker>,
        cluster: &str,
        urls: &[String],
        is_complete: bool,
    ) -> bool {
        let changed = self.known.lock().learn(cluster, urls, is_complete);
        self.start_dialling(broker, cluster);
        changed
    }

    /// Handles a sign that `cluster` is reachable: dials it without the rest of the retry delay, unless it is connected.
    fn on_reachable(self: &Arc<Self>, broker: &Arc<Broker>, cluster: &str) {
        self.known.lock().mark_reachable(cluster);
        self.start_dialling(broker, cluster);
    }

    /// Starts the reconnect loop for `cluster`, unless it already runs or `reject_unknown` forbids it.
    fn start_dialling(self: &Arc<Self>, broker: &Arc<Broker>, cluster: &str) {
        if self.options.reject_unknown && !self.is_configured(cluster) {
            return;
        }
        let Some(reachable) = self.known.lock().begin_dialling(cluster) else {
            return;
        };
        tokio::spawn(dial::reconnect_loop(
            Arc::clone(broker),
            Arc::clone(self),
            cluster.to_owned(),
            reachable,
        ));
    }

    /// Names of the clusters that may share a meta group, including this one.
    pub fn meta_clusters(&self) -> BTreeSet<String> {
        self.known.lock().with_peers()
    }

    /// Whether a connected cluster runs a separate JetStream, outside this server's meta group.
    pub fn has_separate_jetstream(&self) -> bool {
        let meta_clusters = self.meta_clusters();
        let outbound = self.outbound.read();
        outbound
            .iter()
            .any(|gateway| !meta_clusters.contains(&gateway.cluster))
    }

    /// Name of the connected cluster whose hash in reply subjects is `hash`.
    pub(crate) fn cluster_name_by_hash(&self, hash: &[u8]) -> Option<String> {
        self.outbound_by_hash(hash).map(|gateway| gateway.cluster.clone())
    }

    /// Outbound connections.
    pub fn outbound(&self) -> Vec<Arc<Gateway>> {
        self.outbound.read().clone()
    }

    /// Inbound connections.
    pub fn inbound(&self) -> Vec<Inbound> {
        self.inbound.lock().clone()
    }

    /// Configured and learned addresses of the other cluster `cluster`.
    pub fn servers(&self, cluster: &str) -> Vec<RouteUrl> {
        self.known.lock().servers(cluster)
    }

    /// Whether the configuration lists `cluster`.
    pub fn is_configured(&self, cluster: &str) -> bool {
        self.known.lock().is_configured(cluster)
    }

    /// The outbound connection to the cluster whose hash in reply subjects is `hash`.
    pub(crate) fn outbound_by_hash(&self, hash: &[u8]) -> Option<Arc<Gateway>> {
        let outbound = self.outbound.read();
        outbound.iter().find(|gateway| *gateway.hash == *hash).cloned()
    }

    /// Rejects the remote server if a server of this cluster has the same `name`.
    fn check_name(&self, broker: &Broker, link: &ServerLink, name: &str) -> Result<(), Refused> {
        let others = broker
            .cluster
            .get()
            .map_or_else(Vec::new, |cluster| cluster.routes());
        if *name == *broker.name || others.iter().any(|route| *route.remote_name == *name) {
            let (label, name) = (link.conn.label(), quote(name.as_bytes()));
            tracing::error!("{label} - Remote server has a duplicate name: {name}");
            return Err(Refused::silent(CloseReason::DuplicateServerName));
        }
        Ok(())
    }
}
