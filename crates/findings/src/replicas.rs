//! The rules for the raft group of a stream, as its leader sees it.

use natterjack_jsapi::Nanos;
use natterjack_jsapi::cluster::{ClusterInfo, PeerInfo};
use natterjack_text::plural;

use crate::{Problem, collect, rules};

/// A replica counts as down once it has not responded to its leader for this long. nats-server sets `offline` only
/// minutes after a crash.
const SILENCE_MAX: Nanos = Nanos::from_secs(5);
/// The smallest lag that is reported, in log entries. A replica is briefly behind after every write.
const LAG_MIN: u64 = 1000;

/// Whether `peer` of `group` is offline or has stopped responding.
pub fn is_down(group: &ClusterInfo, peer: &PeerInfo) -> bool {
    peer.offline || (!group.leader.is_empty() && peer.active > SILENCE_MAX)
}

/// Names of the servers of `group` that are down.
pub fn down_servers(group: &ClusterInfo) -> Vec<&str> {
    let down = group.replicas.iter().filter(|peer| is_down(group, peer));
    down.map(|peer| peer.name.as_str()).collect()
}

/// Describes `names` as offline, e.g. `servers a, b are offline`.
pub fn describe_down(names: &[&str]) -> String {
    match names {
        [name] => format!("server {name} is offline"),
        names => format!("servers {} are offline", names.join(", ")),
    }
}

fn offline(group: &ClusterInfo) -> Option<String> {
    let down = down_servers(group);
    let members = group.replicas.len() + 1;
    let outlook = match members - down.len() {
        _ if down.is_empty() => return None,
        online if online * 2 <= members => "it cannot store anything without a majority of its replicas",
        online if (online - 1) * 2 <= members => "another failure would stop it",
        _ => "it tolerates fewer failures",
    };
    Some(format!("{}; {outlook}", describe_down(&down)))
}

fn lagging(group: &ClusterInfo) -> Option<String> {
    let mut online = group.replicas.iter().filter(|peer| !is_down(group, peer));
    let peer = online.find(|peer| !peer.current && peer.lag >= LAG_MIN)?;
    Some(format!(
        "the replica on {} is {} behind",
        peer.name,
        plural(peer.lag, "operation")
    ))
}

/// The problems of a `group` that has a leader, and should have `configured` replicas.
pub fn examine(group: &ClusterInfo, configured: i64) -> Vec<Problem> {
    let members = group.replicas.len() as u64 + 1;
    let is_short = u64::try_from(configured).is_ok_and(|configured| members < configured);
    collect([
        (rules::OFFLINE_REPLICAS, offline(group)),
        (
            rules::MISSING_REPLICAS,
            is_short.then(|| format!("it has {members} of {configured} replicas")),
        ),
        (rules::LAGGING_REPLICAS, lagging(group)),
    ])
}
