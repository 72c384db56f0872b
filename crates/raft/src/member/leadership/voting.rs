//! The follower's side of the leader lease: when a member may vote or campaign, and which heartbeats it may answer
//! without waiting for its disk. Time is an argument.
//!
//! openraft has a single timeout for leases, votes and proposals. It is set high so that late responses still count,
//! and the short lease is enforced here instead.
//!
//! Invariant: for [`LEASE`] after a member has accepted a leader's request, it votes for nobody, not even itself,
//! unless that leader transfers its leadership. The lease is not stored, so a follower that restarts assumes that it
//! has just accepted a request. The pre-vote rules only avoid needless elections; safety does not depend on them.

use std::time::Duration;

use natterjack_store::LogIndex;

use crate::member::log::body::{ServerId, Vote};
use crate::member::settings::LEASE;

/// Upper bound on how long measured latencies postpone an election or extend a timeout.
const DELAY_MAX: Duration = Duration::from_secs(10);

/// The lease that a member has granted, and the latencies that it has measured.
#[derive(Debug, Default)]
pub(crate) struct Voting {
    lease_until: Duration,
    /// Until when the leader's server counts as alive. The leader of an idle group sends nothing that would renew the
    /// lease.
    leader_alive_until: Duration,
    /// Until when the last election may still be waiting for syncs and responses.
    election_until: Duration,
    /// When the sync of the pending vote started.
    syncing_since: Option<Duration>,
    /// Decaying maximum of the peers' response times.
    response_time: Duration,
    /// The leader, and the last entry that was acknowledged to it as durable.
    acknowledged: Option<(Vote, LogIndex)>,
    /// Incremented with each vote. Pre-vote rounds and appends from an earlier generation are outdated.
    generation: u64,
    /// Whether this member has yielded to another pre-candidate since its last vote or contact with a leader.
    has_yielded: bool,
}

impl Voting {
    /// State of member `me`, which starts at `now` with the stored `vote`.
    pub(super) fn new(me: ServerId, vote: Option<Vote>, now: Duration) -> Self {
        let followed = vote.is_some_and(|vote| vote.committed && vote.server != me);
        Self {
            lease_until: if followed { now + LEASE } else { Duration::ZERO },
            ..Self::default()
        }
    }

    pub(super) const fn generation(&self) -> u64 {
        self.generation
    }

    /// Renews the lease. Must be called before responding to the leader's request.
    pub(super) fn renew_lease(&mut self, now: Duration) {
        self.lease_until = now + LEASE;
        self.has_yielded = false;
    }

    pub(crate) const fn set_leader_alive_until(&mut self, until: Duration) {
        self.leader_alive_until = until;
    }

    /// Whether the lease allows a vote in `term`. Only the leader of `own_term` can waive the lease, by a transfer
    /// whose target campaigns in the next term.
    pub(super) fn may_vote(&self, now: Duration, own_term: u64, term: u64, is_transfer: bool) -> bool {
        now >= self.lease_until || is_transfer && term.checked_sub(1) == Some(own_term)
    }

    /// Whether a new election is needed: there is no live leader, and no election in progress that may produce one.
    pub(super) fn wants_election(&self, now: Duration) -> bool {
        let until = self.lease_until.max(self.leader_alive_until);
        self.syncing_since.is_none() && now >= until.max(self.election_until)
    }

    /// Records that a vote request is passed to openraft, which may depose the leader.
    pub(super) const fn begin_vote(&mut self) {
        self.generation += 1;
        self.acknowledged = None;
    }

    /// Abandons this member's pre-vote rounds in favor of another candidate, since on slow links both would win and
    /// then split the vote. Yields only once, because the other candidate may never reach a quorum.
    pub(super) const fn yield_once(&mut self) {
        if !std::mem::replace(&mut self.has_yielded, true) {
            self.generation += 1;
        }
    }

    pub(super) const fn is_syncing(&self) -> bool {
        self.syncing_since.is_some()
    }

    pub(crate) const fn begin_sync(&mut self, now: Duration) {
        self.begin_vote();
        self.syncing_since = Some(now);
        self.has_yielded = false;
    }

    /// Records that the vote is durable. If `is_election`, the peers' syncs and responses are still to come, and are
    /// expected to take as long as the measured ones.
    pub(crate) fn end_sync(&mut self, now: Duration, is_election: bool) {
        let sync_time = now.saturating_sub(self.syncing_since.take().unwrap_or(now));
        let delay = (sync_time * 2 + self.answer_delay()).min(DELAY_MAX);
        self.election_until = if is_election { now + delay } else { now };
    }

    pub(crate) fn record_response_time(&mut self, time: Duration) {
        self.response_time = time.max(self.response_time * 7 / 8);
    }

    /// Time to add to a wait for peers: one response that is in flight, plus the next.
    pub(crate) fn answer_delay(&self) -> Duration {
        (self.response_time * 2).min(DELAY_MAX)
    }

    /// Records that an append from `leader`, which arrived in `generation`, is durable up to `last`.
    pub(super) fn acknowledge(&mut self, generation: u64, leader: Vote, last: LogIndex) {
        if generation == self.generation && !self.has_acknowledged(leader, last) {
            self.acknowledged = Some((leader, last));
        }
    }

    /// Whether a heartbeat from `leader` with previous index `prev` only confirms entries that were already
    /// acknowledged.
    pub(super) fn has_acknowledged(&self, leader: Vote, prev: LogIndex) -> bool {
        self.acknowledged
            .is_some_and(|(vote, last)| vote == leader && prev <= last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: Vote = Vote {
        term: 3,
        server: 1,
        committed: true,
    };

    #[test]
    fn only_the_current_leaders_transfer_overrides_the_lease() {
        let voting = Voting::new(2, Some(LEADER), Duration::ZERO);
        assert!(voting.may_vote(LEASE / 2, 3, 4, true));
        assert!(!voting.may_vote(LEASE / 2, 3, 4, false));
        assert!(!voting.may_vote(LEASE / 2, 3, 5, true));
        assert!(!voting.may_vote(LEASE / 2, 3, 3, true));
        assert!(voting.may_vote(LEASE, 3, 4, false));
    }

    #[test]
    fn heartbeats_skip_the_disk_only_for_durable_entries_and_until_a_vote() {
        let mut voting = Voting::default();
        let generation = voting.generation();
        voting.acknowledge(generation, LEADER, LogIndex(5));
        assert!(voting.has_acknowledged(LEADER, LogIndex(5)));
        assert!(!voting.has_acknowledged(LEADER, LogIndex(6)));
        assert!(!voting.has_acknowledged(Vote { term: 4, ..LEADER }, LogIndex(5)));
        voting.begin_vote();
        voting.acknowledge(generation, LEADER, LogIndex(6));
        assert!(!voting.has_acknowledged(LEADER, LogIndex(5)));
    }
}
