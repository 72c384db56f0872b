//! The INFO lines of routes: this server's own, and gossip about other servers.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use natterjack_config::cluster;
use natterjack_jsapi::versioning::NATS_SERVER_VERSION;
use natterjack_net::listen;
use natterjack_proto::route::RouteInfo;

use super::Cluster;
use super::link::Route;
use super::members::Members;
use crate::broker::Broker;
use crate::link::{encode_permissions, send_protocol};

/// Version of the protocol between servers.
const PROTOCOL: i32 = 3;

impl Cluster {
    /// This server's INFO; `local` is its end of the connection. The caller passes `pool_size`, since a handshake must
    /// use one size throughout, even during a reload.
    pub(super) fn info(&self, broker: &Broker, local: Option<SocketAddr>, pool_size: usize) -> RouteInfo {
        let mut info = RouteInfo::new(broker.id.clone(), broker.name.clone());
        let (name, options) = (self.name.lock().clone(), self.current());
        info.version = NATS_SERVER_VERSION.into();
        info.proto = PROTOCOL;
        let listening = self.listening.get();
        let host = |ip: IpAddr| match local {
            // A server that listens on a wildcard address advertises the address of this connection.
            Some(local) if ip.is_unspecified() => local.ip().to_string(),
            _ => ip.to_string(),
        };
        info.host = listening.map_or_else(String::new, |address| host(address.ip()));
        info.port = listening.map_or(0, SocketAddr::port);
        if let Some(advertised) = cluster::RouteUrl::parse(&options.advertise) {
            if options.advertise.ends_with(&format!(":{}", advertised.port)) {
                info.port = advertised.port;
            }
            info.host = advertised.host;
            // Without `ip`, nats-server gossips the source address of the route.
            info.ip = route_url(&info.host, info.port);
        }
        info.nj_first = true;
        info.nj_trace = true;
        info.nj_api_interest = true;
        info.nj_grants = true;
        info.nj_requester = true;
        if let Some(peers) = broker.peers.get() {
            info.nj_raft = peers.advertised_address(&info.host, info.port);
            info.nj_raft_channels = true;
        }
        info.headers = !broker.options.no_header_support;
        info.auth_required = options.user.is_some();
        info.tls_required = self.options.tls.is_some();
        info.max_payload =
            i64::try_from(broker.config.load().options.limits.max_payload_bytes).unwrap_or(i64::MAX);
        info.cluster = name.text;
        info.cluster_dynamic = name.is_dynamic;
        info.compression = self.compression().name().into();
        (info.lnoc, info.lnocu) = (true, true);
        (info.import, info.export) = (
            encode_permissions(&options.import),
            encode_permissions(&options.export),
        );
        info.route_pool_size = i64::try_from(pool_size).unwrap_or(0);
        info.nj_accounts.clone_from(&options.accounts);
        if !options.no_advertise {
            info.connect_urls = broker.own_connect_urls(local);
            info.ws_connect_urls = broker.own_websocket_urls(local);
        }
        if let Some(gateways) = broker.gateways.get() {
            info.gateway_url = gateways.url(local);
        }
        if let Some(leafs) = broker.leafnodes.get() {
            info.leafnode_urls.extend(leafs.url(local));
        }
        info.ldm = broker.lame_duck.load(Ordering::Relaxed);
        info
    }
}

fn route_url(host: &str, port: u16) -> String {
    format!("nats-route://{}/", listen::join_host_port(host, port))
}

/// Gossips the server of `info`, which has connected over `route`, to all other servers so that they dial it too. A
/// non-empty `account` limits that to the account's dedicated route.
pub(super) fn gossip(members: &Members<Arc<Route>>, info: &RouteInfo, route: &Route, account: &str) {
    let mut gossiped = info.clone();
    gossiped.nonce.clear();
    gossiped.route_pool_idx = 0;
    account.clone_into(&mut gossiped.route_account);
    gossiped.gossip_mode = natterjack_proto::route::Gossip::Disabled.code().into();
    let host = match info.host.as_str() {
        "" | "0.0.0.0" | "::" => route.conn.address.ip().to_string(),
        host => host.to_owned(),
    };
    gossiped.ip = route_url(&host, info.port);
    let mut line = Vec::new();
    gossiped.encode(&mut line);
    for other in members
        .remotes()
        .filter(|remote| remote.info.server_id != info.server_id)
    {
        if let Some(route) = other.routes().next() {
            send_protocol(&route.conn, &line);
        }
    }
}
