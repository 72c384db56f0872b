//! Operations of the meta leader for API requests, and leadership transfers on step-down and shutdown.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, join3};
use natterjack_cluster::assignment;
use natterjack_cluster::leadership::{self, successors};
use natterjack_cluster::rpc::await_leader;
use natterjack_jetstream::meta::{Assigned, Entry};
use natterjack_jetstream::stream::config::same;
use natterjack_jsapi::stream::{ApiErrorJson, Placement, StreamConfig};
use natterjack_jsapi::{ApiError, errors, json};
use natterjack_net::clock;
use natterjack_peers::Peer;
use natterjack_raft::Member;
use natterjack_raft::member::{ServerId, server_key};
use tokio::time::timeout;

use super::group::MetaGroup;
use super::requests;

/// Timeout for a server to hand over all its leaderships.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(3);
/// Upper bound of the time that is added to [`HANDOVER_TIMEOUT`] for the six round trips of a handover.
const HANDOVER_RTT_ALLOWANCE_MAX: Duration = Duration::from_secs(7);
/// Timeout for a stopping server to record its latest durable consumers.
const RECORD_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval of the checks whether consumer groups have changed their leader.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Timeout for a stream to have a leader that can validate a config.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);

impl MetaGroup {
    /// Looks up the stream of a move or cancel request.
    ///
    /// # Errors
    /// 10035 for an unknown account, 10059 for an unknown stream.
    pub(crate) fn stream_to_move(&self, account: &str, name: &str) -> Result<Arc<Assigned>, ApiError> {
        match self.read(|registry| registry.stream(account, name).cloned()) {
            Some(assigned) => Ok(assigned),
            None if self.host.broker.accounts.get(account).is_none() => Err(errors::NO_ACCOUNT),
            None => Err(errors::STREAM_NOT_FOUND),
        }
    }

    /// Asks the stream's leader to validate `config` against the consumers, which the meta leader does not know.
    ///
    /// # Errors
    /// The leader's error, or 10118 without a leader.
    pub(crate) async fn validate_with_leader(
        &self,
        assigned: &Assigned,
        config: &StreamConfig,
    ) -> Result<(), ApiError> {
        let request = requests::CheckConfig {
            group: assigned.group,
            config: String::from_utf8_lossy(&json::to_vec(config)).into_owned(),
        };
        if self.is_offline(assigned) {
            return Err(errors::STREAM_OFFLINE);
        }
        // As in nats-server, scaling down recovers a stream that has lost its quorum, so it needs no leader.
        let unscaled = StreamConfig {
            num_replicas: assigned.config.num_replicas,
            ..config.clone()
        };
        let lacks_quorum = assigned
            .members
            .intersection(&self.peers.online_servers())
            .count()
            * 2
            <= assigned.members.len();
        if lacks_quorum && config.num_replicas < unscaled.num_replicas && same(&unscaled, &assigned.config) {
            return Ok(());
        }
        let verdict = await_leader(self, assigned, &request, LEADER_TIMEOUT).await;
        let verdict = verdict.ok_or(errors::STREAM_OFFLINE)?;
        if verdict.is_empty() {
            return Ok(());
        }
        let error: Result<ApiErrorJson, _> = json::from_slice(verdict.as_bytes());
        Err(error.map_or(errors::BAD_REQUEST, ApiError::from))
    }

    /// Finds a server by its name or by the peer id that the API shows.
    pub(crate) fn find_server(&self, name: &str) -> Option<ServerId> {
        let peers = self.peers.all();
        let known = peers.iter().find(|peer| peer.name == name).map(|peer| peer.id);
        let members = || self.status().members.all();
        known.or_else(|| members().into_iter().find(|id| server_key(*id) == name))
    }

    /// Whether all peers of a stream are known to be offline.
    pub(crate) fn is_offline(&self, assigned: &Assigned) -> bool {
        assignment::is_offline(self, assigned)
    }

    /// Transfers the leadership of `member`'s group to a server that `placement` prefers, or to any server.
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

    /// Transfers the leadership of `member`'s group to one of `peers`.
    ///
    /// # Errors
    /// As for [`Self::hand_over`].
    pub(crate) async fn hand_over_to(
        &self,
        member: &Member,
        peers: &[Peer],
        placement: Option<&Placement>,
    ) -> Result<(), ApiError> {
        leadership::transfer(member, self.peers.me(), peers, placement).await
    }

    /// Chooses a random eligible server among `members` to serve a consumer after `current`.
    ///
    /// # Errors
    /// 10005 with nats-server's texts.
    pub(crate) fn choose_successor(
        &self,
        current: ServerId,
        members: &std::collections::BTreeSet<ServerId>,
        placement: Option<&Placement>,
    ) -> Result<ServerId, ApiError> {
        let candidates = successors(&self.peers.all(), current, members, placement)?;
        let index = rand::random_range(0..candidates.len().max(1));
        let no_peers = || errors::cluster_no_peers("no replacement peer connected");
        candidates.get(index).copied().ok_or_else(no_peers)
    }

    /// Records the latest durable consumers and hands over all leaderships, before the server stops.
    pub async fn prepare_shutdown(&self) {
        let _timed_out = timeout(RECORD_TIMEOUT, self.record_durables()).await;
        self.hand_over_all().await;
    }

    /// Hands over all leaderships of this server, so that publishers see a short pause instead of an election timeout.
    pub(crate) async fn hand_over_all(&self) {
        let (replicas, peers) = (self.local_replicas.all(), &self.peers.all());
        let streams = replicas.iter().map(|(group, replica)| async move {
            if replica.has_successors() {
                let _failed = self.hand_over_stream(&replica.stream, peers, None).await;
            } else {
                self.return_consumers(*group, &replica.stream).await;
            }
        });
        let meta = async {
            if self.is_leader() {
                let _failed = self.hand_over(&self.member(), None).await;
            }
        };
        let all = join3(join_all(streams), meta, self.hand_over_consumers());
        // A leadership that is not transferred in time is replaced by an election.
        let _timed_out = timeout(
            HANDOVER_TIMEOUT + (self.peers.round_trip() * 6).min(HANDOVER_RTT_ALLOWANCE_MAX),
            all,
        )
        .await;
        // Offers have their own timeout, after which clients get a status.
        let offers = replicas
            .iter()
            .map(|(_, replica)| Self::await_pull_offers(&replica.stream));
        join_all(offers).await;
    }

    /// Makes the consumer groups that this server leads commit their last acks and change their leader.
    async fn hand_over_consumers(&self) {
        let (online, mut yielding) = (self.peers.online_servers(), Vec::new());
        for (group_id, replica) in self.local_replicas.all() {
            let groups = replica.stream.consumer_groups.lock().clone();
            for own_group in groups {
                let can_yield = |member: &Arc<Member>| {
                    let status = member.status();
                    status.leads && status.members.has_quorum(|id| online.contains(&id))
                };
                if let Some(member) = own_group.member.filter(can_yield) {
                    self.yield_consumer(group_id, own_group.key.consumer, 0);
                    yielding.push(member);
                }
            }
        }
        while yielding.iter().any(|member| member.status().leads) {
            clock::pause(POLL_INTERVAL).await;
        }
    }

    /// Deletes all streams of an account.
    ///
    /// # Errors
    /// 10008 if this server loses the meta leadership meanwhile.
    pub(crate) async fn purge_account(&self, account: &str) -> Result<(), ApiError> {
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
