//! A member votes once per term, and never forgets a vote that was reported as durable. Source: Raft, figure 2,
//! `votedFor` on stable storage; openraft, `RaftLogStorage::save_vote`.

use std::collections::BTreeMap;

use natterjack_raft::member::{ServerId, Vote};

use super::CheckResult;

/// A group and a server.
type Member = (u64, ServerId);

/// A granted vote, and whether the voter and the candidate still have the disks that record it.
#[derive(Debug)]
struct Given {
    candidate: ServerId,
    voter_knows: bool,
    candidate_knows: bool,
}

/// Votes of all members.
#[derive(Debug, Default)]
pub(crate) struct Votes {
    /// Candidates, by member and term.
    given: BTreeMap<(Member, u64), Given>,
    /// The last vote reported as durable.
    durable: BTreeMap<Member, Vote>,
}

impl Votes {
    /// Records that `member` learns that `vote` is durable, and may send it.
    pub(crate) fn record_durable(&mut self, member: Member, vote: Vote) -> CheckResult {
        self.durable.insert(member, vote);
        if vote.committed {
            return Ok(());
        }
        let given = Given {
            candidate: vote.server,
            voter_knows: true,
            candidate_knows: true,
        };
        let first = self.given.entry((member, vote.term)).or_insert(given).candidate;
        if first == vote.server {
            return Ok(());
        }
        let ((group, me), term, other) = (member, vote.term, vote.server);
        Err(format!(
            "group {group}: {me} votes for {first} and {other} in term {term}"
        ))
    }

    /// Checks the vote that `member` starts with. A member that knows that it has lost data may have none.
    pub(crate) fn check_at_start(&self, member: Member, found: Option<Vote>) -> CheckResult {
        let Some(durable) = self.durable.get(&member) else {
            return Ok(());
        };
        let is_kept = found.is_some_and(|found| {
            let is_same = found.server == durable.server && found.committed >= durable.committed;
            found.term > durable.term
                || found.term == durable.term && (is_same || found.committed && !durable.committed)
        });
        if is_kept {
            return Ok(());
        }
        let (group, me) = member;
        Err(format!(
            "group {group}: {me} gave {durable:?} and starts with {found:?}"
        ))
    }

    /// Records that a server has lost its disk, and knows it. Its votes still bind it until their candidates have lost
    /// their disks too, since then no server may know the term. The one-leader-per-term check covers elections that were won.
    pub(crate) fn lost(&mut self, server: ServerId) {
        self.durable.retain(|(_, other), _| *other != server);
        self.given.retain(|((_, voter), _), given| {
            given.voter_knows &= *voter != server;
            given.candidate_knows &= given.candidate != server;
            given.voter_knows || given.candidate_knows
        });
    }

    /// Whether a disk has a vote of `group` in `term` or a later one.
    pub(crate) fn is_known(&self, group: u64, term: u64) -> bool {
        self.durable
            .iter()
            .any(|((other, _), vote)| *other == group && vote.term >= term)
    }

    /// Records that a server's disk was restored from a backup without its knowledge.
    pub(crate) fn rolled_back(&mut self, server: ServerId) {
        self.lost(server);
        self.given.retain(|((_, other), _), _| *other != server);
    }

    /// Forgets a member whose replica was removed.
    pub(crate) fn forget(&mut self, member: Member) {
        self.durable.remove(&member);
        self.given.retain(|(other, _), _| *other != member);
    }
}
