//! Builds the INFO for clients, and sends it again when the cluster changes.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use natterjack_jsapi::versioning::{API_LEVEL, NATS_SERVER_VERSION};
use natterjack_proto::Info;

use super::Broker;
use crate::active_config::ActiveConfig;
use crate::conn::Conn;

/// The Go version of the nats-server release that this server is compatible with.
pub(crate) const GO_VERSION: &str = "go1.27.2";

impl Broker {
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
            let max = conn.state.lock().user_limits().cap_payload(usize::MAX);
            info.max_payload = info.max_payload.min(i64::try_from(max).unwrap_or(i64::MAX));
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
}
