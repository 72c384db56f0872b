//! The meta leader's work for requests: commits entries, asks leaders of streams, and hands leadership to other servers.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, join3};
use natterjack_jetstream::meta::{Applied, Assigned, Entry};
use natterjack_jsapi::stream::{ApiErrorJson, Placement, StreamConfig};
use natterjack_jsapi::{ApiError, errors, json};
use natterjack_raft::Member;
use natterjack_raft::member::{ServerId, server_key};
use tokio::time::timeout;

use super::group::MetaGroup;
use super::questions::Question;
use crate::clock;
use crate::peers::Peer;

/// Longest time for a stopping server to hand over its leadership.
const HAND_OVER_MAX: Duration = Duration::from_secs(3);
/// Most time that is added to it for the six round trips of a handover.
const HAND_OVER_TRAVEL_MAX: Duration = Duration::from_secs(7);
/// Interval of checks whether consumers have other leaders.
const YIELD_LOOK: Duration = Duration::from_millis(10);
/// Longest wait for the leader of a stream that is to check a configuration.
const ELECTION: Duration = Duration::from_secs(3);
/// Longest wait for a commit; then the outcome is unknown.
const COMMIT: Duration = Duration::from_secs(5);

impl MetaGroup {
    /// Has the group commit an entry, and gives its index. `void` is the error of an entry whose condition does not hold any
    /// more.
    ///
    /// # Errors
    /// `void`, or 10008 when this server does not lead, or not for long.
    pub(crate) async fn commit(&self, entry: &Entry, void: ApiError) -> Result<u64, ApiError> {
        match timeout(COMMIT + self.member().answer_delay(), self.propose(entry)).await {
            Ok(Ok((index, Applied::Done))) => Ok(index),
            Ok(Ok((_, Applied::Void))) => Err(void),
            Ok(Err(_)) | Err(_) => Err(errors::CLUSTER_NOT_AVAIL),
        }
    }

    /// Whether the leader of a stream takes this configuration: only it knows the consumers.
    ///
    /// # Errors
    /// The leader's error, and 10118 without a leader.
    pub(crate) async fn check_with_leader(
        &self,
        assigned: &Assigned,
        config: &StreamConfig,
    ) -> Result<(), ApiError> {
        let question = Question::Check {
            group: assigned.group,
            config: String::from_utf8_lossy(&json::to_vec(config)).into_owned(),
        };
        if self.is_away(assigned) {
            return Err(errors::STREAM_OFFLINE);
        }
        let verdict = self.await_leader::<String>(assigned, &question, ELECTION).await;
        let verdict = verdict.ok_or(errors::STREAM_OFFLINE)?;
        if verdict.is_empty() {
            return Ok(());
        }
        let error: Result<ApiErrorJson, _> = json::from_slice(verdict.as_bytes());
        Err(error.map_or(errors::BAD_REQUEST, ApiError::from))
    }

    /// A server by its name or by its peer id in the API.
    pub(crate) fn server(&self, name: &str) -> Option<ServerId> {
        let peers = self.peers.all();
        let known = peers.iter().find(|peer| peer.name == name).map(|peer| peer.id);
        let members = || self.status().members.all();
        known.or_else(|| members().into_iter().find(|id| server_key(*id) == name))
    }

    /// Whether all servers of a stream are known to be away.
    pub(crate) fn is_away(&self, assigned: &Assigned) -> bool {
        !assigned.members.iter().any(|id| self.peers.is_online(*id))
    }

    /// The servers of a stream by their importance for it: its leader, then those that are online.
    pub(crate) fn by_use(&self, assigned: &Assigned, leader: ServerId) -> Vec<ServerId> {
        let mut members: Vec<ServerId> = assigned.members.iter().copied().collect();
        members.sort_by_key(|id| (!self.peers.is_online(*id), *id != leader, *id));
        members
    }

    /// Hands the leadership of `member`'s group to another server: one that `placement` prefers, or any.
    ///
    /// # Errors
    /// 10005 with nats-server's texts.
    pub(crate) async fn hand_over(
        &self,
        member: &Member,
        placement: Option<&Placement>,
    ) -> Result<(), ApiError> {
        self.hand_over_to(member, &self.peers.all(), placement).await
    }

    /// Hands the leadership of `member`'s group to one of `peers`.
    ///
    /// # Errors
    /// As [`Self::hand_over`].
    pub(super) async fn hand_over_to(
        &self,
        member: &Member,
        peers: &[Peer],
        placement: Option<&Placement>,
    ) -> Result<(), ApiError> {
        let status = member.status();
        let voters = status.members.all();
        if voters.len() < 2 {
            return Ok(());
        }
        let candidates = successors(peers, self.peers.me(), &voters, placement)?;
        for candidate in candidates {
            if member.transfer(candidate).await.is_ok() {
                return Ok(());
            }
        }
        Err(errors::cluster_no_peers("no replacement peer connected"))
    }

    /// Chooses the server among `members` that serves a consumer after `current`.
    ///
    /// # Errors
    /// 10005 with nats-server's texts.
    pub(crate) fn successor(
        &self,
        current: ServerId,
        members: &std::collections::BTreeSet<ServerId>,
        placement: Option<&Placement>,
    ) -> Result<ServerId, ApiError> {
        let fit = successors(&self.peers.all(), current, members, placement)?;
        let at = rand::random_range(0..fit.len().max(1));
        let none = || errors::cluster_no_peers("no replacement peer connected");
        fit.get(at).copied().ok_or_else(none)
    }

    /// Hands over every leadership of this server before it stops: publishers wait a moment instead of an election.
    pub(crate) async fn hand_over_all(&self) {
        let (held, peers) = (self.held.all(), &self.peers.all());
        let streams = held.iter().map(|(group, replica)| async move {
            if replica.has_successors() {
                let _failed = self.hand_over_stream(&replica.stream, peers, None).await;
            } else {
                self.return_consumers(*group, &replica.stream).await;
            }
        });
        let meta = async {
            if self.leads() {
                let _failed = self.hand_over(&self.member(), None).await;
            }
        };
        let all = join3(join_all(streams), meta, self.hand_over_consumers());
        // A leader that is not ready is replaced by an election.
        let _late = timeout(
            HAND_OVER_MAX + (self.peers.round_trip() * 6).min(HAND_OVER_TRAVEL_MAX),
            all,
        )
        .await;
        // Offers have their own timeout, after which clients get a status.
        let offers = held
            .iter()
            .map(|(_, replica)| Self::await_pull_offers(&replica.stream));
        join_all(offers).await;
    }

    /// Has the consumers' own groups that are led from here log their last acks and change their leaders.
    async fn hand_over_consumers(&self) {
        let (there, mut yielding) = (self.peers.there(), Vec::new());
        for (number, replica) in self.held.all() {
            let groups = replica.stream.groups.lock().clone();
            for own in groups {
                let can_yield = |member: &Arc<Member>| {
                    let status = member.status();
                    status.leads && status.members.has_quorum(|id| there.contains(&id))
                };
                if let Some(member) = own.member.filter(can_yield) {
                    self.yield_consumer(number, own.key.consumer, 0);
                    yielding.push(member);
                }
            }
        }
        while yielding.iter().any(|member| member.status().leads) {
            clock::pause(YIELD_LOOK).await;
        }
    }

    /// Removes all streams of an account.
    ///
    /// # Errors
    /// 10008 when this server stops deciding meanwhile.
    pub(crate) async fn purge(&self, account: &str) -> Result<(), ApiError> {
        let groups: Vec<u64> = self.read(|registry| registry.of_account(account).map(|a| a.group).collect());
        for group in groups {
            match self
                .commit(&Entry::Delete { group }, errors::STREAM_NOT_FOUND)
                .await
            {
                Err(error) if error != errors::STREAM_NOT_FOUND => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }
}

/// Servers that may lead after `me`, the likeliest first.
pub(super) fn successors(
    peers: &[Peer],
    me: ServerId,
    voters: &std::collections::BTreeSet<ServerId>,
    placement: Option<&Placement>,
) -> Result<Vec<ServerId>, ApiError> {
    let refuse = |text: String| Err(errors::cluster_no_peers(text));
    // In turn, so that repeated step-downs reach every server.
    let (before, after) = peers.split_at(peers.partition_point(|peer| peer.id < me));
    let there = after
        .iter()
        .chain(before)
        .filter(|peer| peer.id != me && peer.is_online && !peer.should_not_lead && voters.contains(&peer.id));
    let Some(placement) = placement else {
        return Ok(there.map(|peer| peer.id).collect());
    };
    let preferred = &placement.preferred;
    if !preferred.is_empty() {
        let Some(peer) = peers.iter().find(|peer| peer.name == *preferred) else {
            return refuse(format!("preferred server {preferred:?} not known"));
        };
        if peer.id == me {
            return refuse(format!("preferred server {preferred:?} is already leader"));
        }
    }
    let has = |peer: &Peer, tag: &String| peer.tags.iter().any(|own| own.eq_ignore_ascii_case(tag));
    let fits = |peer: &&Peer| {
        (preferred.is_empty() || peer.name == *preferred)
            && (placement.cluster.is_empty() || peer.cluster == placement.cluster)
            && placement.tags.iter().all(|tag| has(peer, tag))
    };
    let fit: Vec<ServerId> = there.filter(fits).map(|peer| peer.id).collect();
    if fit.is_empty() {
        return refuse("no replacement peer connected".to_owned());
    }
    Ok(fit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_requested_server_leads_next() {
        let peer = |id, name: &str| Peer {
            id,
            name: name.into(),
            cluster: "C1".into(),
            is_online: id != 4,
            ..Peer::default()
        };
        let peers = [peer(1, "n1"), peer(2, "n2"), peer(3, "n3"), peer(4, "n4")];
        let voters = [1, 2, 3, 4].into();
        let preferred = |name: &str| Placement {
            preferred: name.into(),
            ..Placement::default()
        };
        let next = |placement: Option<Placement>| successors(&peers, 1, &voters, placement.as_ref());
        let text = |name| next(Some(preferred(name))).unwrap_err().description.into_owned();
        assert_eq!(next(None).unwrap(), [2, 3]);
        assert_eq!(successors(&peers, 2, &voters, None).unwrap(), [3, 1]);
        assert_eq!(next(Some(preferred("n3"))).unwrap(), [3]);
        assert_eq!(text("n1"), r#"preferred server "n1" is already leader"#);
        assert_eq!(text("x"), r#"preferred server "x" not known"#);
        assert_eq!(text("n4"), "no replacement peer connected");
    }
}
