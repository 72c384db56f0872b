//! Moves stream leadership off a leaf node whose account has lost its hub connection. A peer that still reaches the hub
//! takes over, so that clients behind the hub keep their access. If no peer reaches the hub, this server remains the
//! leader.

use std::time::Duration;

use futures_util::future::join_all;
use natterjack_peers::Peer;
use tokio::time::timeout;

use super::local_replicas::OpenReplica;
use crate::meta::group::MetaGroup;

/// Timeout for the handovers of one poll. The next poll retries the rest.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);

impl MetaGroup {
    /// Hands over the streams of the accounts that have lost their hub on this server.
    pub(crate) async fn hand_over_lost_hub_streams(&self) {
        let lost = self.peers.lost_hubs();
        if lost.is_empty() {
            return;
        }
        let peers = self.peers.all();
        let replicas = self.local_replicas.all().into_iter().map(|(_, replica)| replica);
        let led = replicas.filter(|replica| {
            lost.contains(&*replica.account.account.name) && OpenReplica::has_successors(replica)
        });
        let handovers = led.filter_map(|replica| {
            let connected = peers_with_hub(&peers, &replica.account.account.name);
            let member = replica.stream.member()?;
            Some(async move { self.hand_over_to(&member, &connected, None).await })
        });
        let _timed_out = timeout(HANDOVER_TIMEOUT, join_all(handovers)).await;
    }
}

/// The servers on which `account` has not lost its hub.
pub(crate) fn peers_with_hub(peers: &[Peer], account: &str) -> Vec<Peer> {
    let connected = peers.iter().filter(|peer| !peer.lost_hubs.contains(account));
    connected.cloned().collect()
}
