//! Moves stream leadership off a leaf node whose account has lost its hub connection. A peer that still reaches the hub
//! takes over, so that clients behind the hub keep their access. If no peer reaches the hub, this server remains the
//! leader.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;

use super::group::MetaGroup;
use super::held::Replica;
use crate::peers::Peer;

/// Timeout for the handovers of one poll. The next poll retries the rest.
const HAND_OVER_MAX: Duration = Duration::from_secs(2);

impl MetaGroup {
    /// Hands over the streams of the accounts that have lost their hub on this server.
    pub(super) async fn leave_to_connected(&self) {
        let lost = self.peers.lost_hubs();
        if lost.is_empty() {
            return;
        }
        let peers = self.peers.all();
        let held = self.held.all().into_iter().map(|(_, replica)| replica);
        let led = held.filter(|replica| {
            lost.contains(&*replica.account.account.name) && Replica::has_successors(replica)
        });
        let handed = led.filter_map(|replica| {
            let connected = connected(&peers, &replica.account.account.name);
            let member = replica.stream.member()?;
            Some(async move { self.hand_over_to(&member, &connected, None).await })
        });
        let _late = timeout(HAND_OVER_MAX, join_all(handed)).await;
    }
}

/// The servers on which `account` has not lost its hub.
pub(super) fn connected(peers: &[Peer], account: &str) -> Vec<Peer> {
    let connected = peers.iter().filter(|peer| !peer.lost_hubs.contains(account));
    connected.cloned().collect()
}
