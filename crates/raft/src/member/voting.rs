//! Decides when a member may vote or campaign, and which heartbeats it may answer without its disk. Time is an argument.
//!
//! openraft has one timeout for leases, votes and proposals. It is set so long that late answers count, and the short
//! lease is kept here instead. The invariant: for [`LEASE`] after a member has accepted a leader's request, it votes for
//! nobody, itself included, unless that leader transfers its leadership. A restart keeps the promise, since it counts as
//! such a request. The rules for pre-votes only avoid needless elections; safety does not depend on them.

use std::time::Duration;

use natterjack_store::LogIndex;

use super::body::{ServerId, Vote};
use super::settings::LEASE;

/// Longest time for which measured delays put off an election or extend a wait.
const DELAY_MAX: Duration = Duration::from_secs(10);

/// A member's promises and measurements.
#[derive(Debug, Default)]
pub(super) struct Voting {
    lease_until: Duration,
    /// Until when the leader's server counts as alive. The leader of a quiet group sends nothing that renews the lease.
    leader_alive_until: Duration,
    /// Until when the last election may still be waiting for disks and answers.
    election_until: Duration,
    /// When the vote that is being synced was written.
    syncing_since: Option<Duration>,
    /// Recent peak of the time that other members take to answer.
    answer_time: Duration,
    /// The leader, and the last entry that was acknowledged to it as durable.
    acknowledged: Option<(Vote, LogIndex)>,
    /// Changes with each vote. Pre-vote rounds and appends from an earlier epoch are outdated.
    epoch: u64,
    /// Whether this member has given way to another pre-candidate since it last voted or heard of a leader.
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

    pub(super) const fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Renews the lease. Must precede the answer to the leader's request.
    pub(super) fn renew_lease(&mut self, now: Duration) {
        self.lease_until = now + LEASE;
        self.has_yielded = false;
    }

    pub(super) const fn set_leader_alive_until(&mut self, until: Duration) {
        self.leader_alive_until = until;
    }

    /// Whether the lease allows a vote in `term`. Only the leader of `own_term` can waive it by a transfer, whose
    /// candidate campaigns in the next term.
    pub(super) fn may_vote(&self, now: Duration, own_term: u64, term: u64, is_transfer: bool) -> bool {
        now >= self.lease_until || is_transfer && term.checked_sub(1) == Some(own_term)
    }

    /// Whether a new election is called for: there is no leader, and no election that may yet produce one.
    pub(super) fn wants_election(&self, now: Duration) -> bool {
        let until = self.lease_until.max(self.leader_alive_until);
        self.syncing_since.is_none() && now >= until.max(self.election_until)
    }

    /// Notes that openraft is asked for a vote, which may depose the leader.
    pub(super) const fn begin_vote(&mut self) {
        self.epoch += 1;
        self.acknowledged = None;
    }

    /// Abandons running pre-vote rounds for another candidate's, since over slow links both would win and split the
    /// vote. Only once, because the other one may never reach a quorum.
    pub(super) const fn yield_once(&mut self) {
        if !std::mem::replace(&mut self.has_yielded, true) {
            self.epoch += 1;
        }
    }

    pub(super) const fn begin_sync(&mut self, now: Duration) {
        self.begin_vote();
        self.syncing_since = Some(now);
        self.has_yielded = false;
    }

    /// Notes that the vote is durable. If `is_election`, the other members' syncs and answers are still to come, and
    /// probably take as long as the measured ones.
    pub(super) fn end_sync(&mut self, now: Duration, is_election: bool) {
        let sync_time = now.saturating_sub(self.syncing_since.take().unwrap_or(now));
        let delay = (sync_time * 2 + self.answer_delay()).min(DELAY_MAX);
        self.election_until = if is_election { now + delay } else { now };
    }

    pub(super) fn record_answer_time(&mut self, time: Duration) {
        self.answer_time = time.max(self.answer_time * 7 / 8);
    }

    /// Time to add to a wait for other members: one answer under way, and the next.
    pub(super) fn answer_delay(&self) -> Duration {
        (self.answer_time * 2).min(DELAY_MAX)
    }

    /// Notes that an append of `leader`, which arrived in `epoch`, is durable up to `last`.
    pub(super) fn acknowledge(&mut self, epoch: u64, leader: Vote, last: LogIndex) {
        if epoch == self.epoch && !self.has_acknowledged(leader, last) {
            self.acknowledged = Some((leader, last));
        }
    }

    /// Whether a heartbeat of `leader` after entry `prev` only asks for what was acknowledged before.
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
        let epoch = voting.epoch();
        voting.acknowledge(epoch, LEADER, LogIndex(5));
        assert!(voting.has_acknowledged(LEADER, LogIndex(5)));
        assert!(!voting.has_acknowledged(LEADER, LogIndex(6)));
        assert!(!voting.has_acknowledged(Vote { term: 4, ..LEADER }, LogIndex(5)));
        voting.begin_vote();
        voting.acknowledge(epoch, LEADER, LogIndex(6));
        assert!(!voting.has_acknowledged(LEADER, LogIndex(5)));
    }
}
