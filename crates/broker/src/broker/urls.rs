//! The addresses of this server and its cluster, as advertised to clients.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering;

use super::Broker;

impl Broker {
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
