//! Answers the calls of routes, gateways and leaf nodes into the peer transport.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use natterjack_broker::link::ServerLink;
use natterjack_broker::link::raft_channel::{Identity, Path, PeerHooks};
use natterjack_net::listen;
use natterjack_raft::member::server_id;

use super::{LostHubGuard, Peers};

impl PeerHooks for Peers {
    fn advertised_address(&self, host: &str, port: u16) -> String {
        let Some(listen_address) = self.listen_address else {
            return listen::join_host_port(host, port);
        };
        let is_wildcard = self.local.host.is_empty() || listen_address.ip().is_unspecified();
        let host = if is_wildcard { host } else { &self.local.host };
        listen::join_host_port(host, listen_address.port())
    }

    fn raft_port(&self) -> Option<u16> {
        self.listen_address.map(|address| address.port())
    }

    fn online_servers(&self, cluster: &str) -> usize {
        let servers = self.all().into_iter();
        servers
            .filter(|peer| peer.is_online && peer.has_jetstream && peer.cluster == cluster)
            .count()
    }

    fn is_silent(&self, name: &str) -> bool {
        let now = self.now();
        self.directory.lock().is_silent(server_id(name), now)
    }

    fn on_discovered(self: Arc<Self>, name: &str, paths: Vec<Path>) {
        self.add_paths(name, paths);
    }

    fn serve_channel(self: Arc<Self>, link: ServerLink, caller: Identity) -> BoxFuture<'static, ()> {
        Box::pin(async move { self.serve(link, caller).await })
    }

    fn mark_hub_lost(self: Arc<Self>, account: &str) -> Box<dyn Send> {
        self.lost_hubs.lock().push(account.to_owned());
        Box::new(LostHubGuard {
            peers: self,
            account: account.to_owned(),
        })
    }
}
