//! Frees a broker whose tasks have all ended, in a process that keeps running.

use std::sync::Arc;

use super::Broker;

impl Broker {
    /// Closes the sockets whose tasks ended before they could, and breaks the reference cycles between accounts,
    /// subscriptions and the broker.
    pub fn release(&self) {
        let mut conns = self.connections();
        if let Some(cluster) = self.cluster.get() {
            conns.extend(cluster.routes().iter().map(|route| Arc::clone(&route.conn)));
        }
        if let Some(gateways) = self.gateways.get() {
            conns.extend(gateways.outbound().iter().map(|link| Arc::clone(&link.conn)));
            conns.extend(gateways.inbound().into_iter().map(|link| link.conn));
        }
        if let Some(leafs) = self.leafnodes.get() {
            conns.extend(leafs.links().iter().map(|link| Arc::clone(&link.conn)));
        }
        for conn in conns {
            conn.io.shutdown();
        }
        self.set_jetstream(None);
        for account in self.accounts.all() {
            account.release();
        }
    }
}
