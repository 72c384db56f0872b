//! Whether the links can carry client traffic to the other JetStream servers. Raft channels are connections of their
//! own, so the meta group may work before that.

use std::sync::atomic::Ordering;

use crate::broker::Broker;
use crate::conn::Conn;

/// A link that is not connected, or has not received the other side's interest yet.
#[derive(Debug, thiserror::Error)]
pub enum MissingLink {
    #[error("routes to server {0:?}")]
    Routes(String),
    #[error("gateway to cluster {0:?}")]
    Gateway(String),
    #[error("hub connection of account {0:?}")]
    Hub(String),
}

/// Whether the initial interest has arrived on the link `conn`. The other side sends it before it answers the first
/// PING, and that PONG sets the round-trip time.
pub(super) fn has_interest(conn: &Conn) -> bool {
    conn.round_trip_ns.load(Ordering::Relaxed) != 0
}

/// Checks the links to the JetStream server `name` of `cluster`. `is_leaf` says that it extends a hub's JetStream.
///
/// # Errors
/// The first missing link.
pub fn check(broker: &Broker, name: &str, cluster: &str, is_leaf: bool) -> Result<(), MissingLink> {
    if let Some(own) = broker.cluster.get().filter(|own| own.name() == cluster) {
        let is_ready = own.has_ready_pool(name);
        return is_ready
            .then_some(())
            .ok_or_else(|| MissingLink::Routes(name.to_owned()));
    }
    if let Some(leafs) = broker
        .leafnodes
        .get()
        .filter(|leafs| leafs.extension.is_extending())
    {
        return leafs
            .unready_account()
            .map_or(Ok(()), |account| Err(MissingLink::Hub(account)));
    }
    // A hub does not know which accounts a leaf node is going to connect.
    let Some(gateways) = broker.gateways.get().filter(|_| !is_leaf) else {
        return Ok(());
    };
    let mut outbound = gateways.outbound().into_iter();
    let is_ready = outbound.any(|gateway| gateway.cluster == cluster && has_interest(&gateway.conn));
    is_ready
        .then_some(())
        .ok_or_else(|| MissingLink::Gateway(cluster.to_owned()))
}
