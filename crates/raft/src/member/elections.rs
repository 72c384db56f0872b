//! Failure detection, heartbeats and leader election. Time and randomness are arguments.
//!
//! openraft's timers are off. Servers exchange one heartbeat for all their groups, which lists the groups that the
//! sender leads. [`Elections::decide`] turns that [`Liveness`] into the next action of one member, so an idle group
//! sends nothing.
//!
//! - A **follower** considers its leader lost when the leader's server refuses connections or restarts, or when it is
//!   silent or stops claiming the group for longer than the election timeout.
//! - **Candidates** start one after another, in an order that depends on the group, which avoids split votes and
//!   spreads leaders over the servers. They run a pre-vote first, and retry with exponential backoff. A server limits
//!   how many first attempts it runs at once.
//! - A **leader** sends heartbeats until its group is idle and fully replicated. Its driver steps down when no quorum
//!   is reachable, or when the process was paused for so long that it may have been replaced. If the member is still
//!   the leader afterwards, the driver resumes once a new blank entry is committed.
//!
//! This state is volatile and only determines timing. The voting rules that safety depends on are in openraft, `voting`
//! and `recovery`.

use std::collections::BTreeMap;
use std::time::Duration;

use natterjack_store::LogIndex;

use super::Status;
use super::body::ServerId;
use super::settings::LEASE;

/// Heartbeat interval of an active group.
const BEAT: Duration = Duration::from_millis(250);
/// Default and minimum election timeout. Also the heartbeat interval of an idle group that is not fully replicated.
const SILENCE: Duration = Duration::from_secs(1);
/// Time without progress after which a group is idle. All members know the commit index by then.
const LINGER: Duration = Duration::from_secs(1);
/// Delay between successive candidates, so that one can collect its votes before the next starts.
const RANK: Duration = Duration::from_millis(150);
/// Delay before a failed election is retried. Up to 50% of jitter is added.
const AGAIN: Duration = Duration::from_millis(400);
/// How often [`RETRY_DELAY`] is doubled, from the third attempt on, while a quorum is reachable but elects nobody.
const DOUBLINGS_MAX: u32 = 2;
/// Maximum number of concurrent first election attempts over all groups of a server. With a thousand at once, the
/// responses arrive after the candidates have given up. Lower-ranked candidates get half of this limit, so that the
/// first candidate of a group goes ahead.
const CAMPAIGNS_MAX: usize = 64;

/// What this server knows about another server from its heartbeats.
#[derive(Debug, Clone, Copy, Default)]
pub struct Heard {
    /// When its last heartbeat arrived.
    pub at: Duration,
    /// Identifies the server's process, and changes with each restart.
    pub incarnation: u64,
    /// Whether it refuses connections.
    pub refuses: bool,
    /// Whether it claims to be the leader of the group.
    pub leads: bool,
}

/// An action that [`Elections`] asks a member to take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Act {
    /// Send a heartbeat.
    Beat,
    /// Start an election.
    Elect {
        /// Whether to run a pre-vote first.
        pre: bool,
    },
    /// Make the driver step down, since the group may have elected another leader.
    StepDown,
    /// Propose a blank entry, after which the driver leads again. The member itself has remained the leader.
    LeadAgain {
        /// The term in which the member leads.
        term: u64,
    },
}

/// The leader that a member follows.
#[derive(Debug, Clone, Copy)]
struct Followed {
    term: u64,
    leader: ServerId,
    incarnation: u64,
    /// When the leader's server stopped claiming the group.
    denied: Option<Duration>,
}

/// A leader's view of its group. While it does not change, followers need no heartbeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Seen {
    last: Option<LogIndex>,
    committed: Option<LogIndex>,
    /// Whether all members have all entries.
    is_even: bool,
    /// Sum of the servers' incarnations. A restart changes it, since the restarted member must learn the commit index.
    runs: u64,
}

/// Schedules the heartbeats and elections of one member.
#[derive(Debug)]
pub struct Elections {
    me: ServerId,
    group: u64,
    followed: Option<Followed>,
    beat: Option<Duration>,
    due: Option<Duration>,
    /// When this member was last polled.
    asked: Option<Duration>,
    /// The leader's latest view of the group.
    seen: Seen,
    /// When `progress` last changed.
    seen_at: Duration,
    /// Whether this member leads a group that is not idle.
    beats: bool,
    /// The term in which the driver stepped down while the member remained the leader.
    stepped_down: Option<u64>,
    /// Whether a blank entry was proposed since the driver stepped down.
    has_asked: bool,
    /// Since when another server claims the leadership, while this member knows no leader.
    claimed: Option<Duration>,
    /// Elections started with a reachable quorum since the leader was lost.
    tries: u32,
    /// The term at the last decision.
    term: u64,
    /// First election attempts in progress on this server.
    campaigns: usize,
    /// The election timeout: the silence after which a server counts as lost.
    timeout: Duration,
    /// How long after the last decision the leader still counts as alive.
    leader_alive_for: Duration,
}

impl Elections {
    /// Creates the election state of member `me`. The id of `group` rotates the order of candidates, which spreads
    /// leaders over the servers.
    #[must_use]
    pub const fn new(me: ServerId, group: u64) -> Self {
        Self {
            me,
            group,
            followed: None,
            beat: None,
            due: None,
            asked: None,
            seen: Seen {
                last: None,
                committed: None,
                is_even: false,
                runs: 0,
            },
            seen_at: Duration::ZERO,
            beats: false,
            stepped_down: None,
            has_asked: false,
            claimed: None,
            tries: 0,
            term: 0,
            campaigns: 0,
            timeout: SILENCE,
            leader_alive_for: Duration::ZERO,
        }
    }

    /// Sets the election timeout: the silence after which a server counts as lost. The default, one second, is also the
    /// minimum.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout.max(SILENCE);
        self
    }

    /// How long after the last decision the leader still counts as alive. Pass it to
    /// [`Member::set_leader_alive_for`](super::Member::set_leader_alive_for).
    #[must_use]
    pub const fn leader_alive_for(&self) -> Duration {
        self.leader_alive_for
    }

    /// The longest pause of this process during which its peers cannot have replaced it.
    fn pause_max(&self) -> Duration {
        self.timeout.saturating_sub(SILENCE) + LEASE
    }

    /// Whether [`Self::decide`] must run about every 50 ms. Otherwise four times a second is enough, as long as no
    /// server fails or restarts.
    #[must_use]
    pub fn is_lively(&self) -> bool {
        let is_denied = || self.followed.is_some_and(|followed| followed.denied.is_some());
        let is_new = self.asked.is_none();
        is_new
            || self.beats
            || self.due.is_some()
            || self.claimed.is_some()
            || self.stepped_down.is_some()
            || is_denied()
    }

    /// Records that the process is running at `now`, in a polling round that skips this member. Several slow rounds
    /// would otherwise look like one long pause.
    pub fn pass(&mut self, now: Duration) {
        if self
            .asked
            .is_some_and(|asked| now.saturating_sub(asked) <= self.pause_max())
        {
            self.asked = Some(now);
        }
    }

    /// Whether this member's first election attempt is in progress.
    #[must_use]
    pub const fn is_campaigning(&self) -> bool {
        self.tries == 1 && self.due.is_some()
    }

    /// Sets how many members on this server [are campaigning](Self::is_campaigning). A first attempt waits while there
    /// are too many.
    pub const fn set_campaigns(&mut self, campaigns: usize) {
        self.campaigns = campaigns;
    }

    /// Returns the next action at `now`. Call it about every 50 ms. `random` provides the jitter of retries.
    pub fn decide(
        &mut self,
        now: Duration,
        status: &Status,
        servers: &BTreeMap<ServerId, Heard>,
        random: u64,
    ) -> Option<Act> {
        let asked = self.asked.replace(now).unwrap_or(now);
        let is_new_term = std::mem::replace(&mut self.term, status.term) != status.term;
        self.leader_alive_for = Duration::ZERO;
        if status.serves && !status.leads {
            // A removed server may never learn that the group continued without it.
            return Some(Act::StepDown);
        }
        if !status.members.is_voter(self.me) {
            self.tries = 0;
            return None;
        }
        if status.leads {
            (self.due, self.tries) = (None, 0);
            // A paused process may have missed an election.
            let was_stopped = now.saturating_sub(asked) > self.pause_max();
            let is_cut_off = was_stopped || !self.hears_quorum(now, status, servers);
            if !is_cut_off {
                self.leader_alive_for = LEASE;
            }
            let runs = servers
                .values()
                .fold(0, |sum: u64, heard| sum.wrapping_add(heard.incarnation));
            return self.lead(now, status, is_cut_off, runs);
        }
        (self.stepped_down, self.beats) = (None, false);
        if !self.is_lost(now, status, servers) {
            (self.due, self.tries) = (None, 0);
            return None;
        }
        if is_new_term {
            // Some candidate has won its pre-vote. Starting another election now would disrupt its campaign.
            let decided = now + AGAIN + RANK * self.rank(status);
            self.due = self.due.map(|due| due.max(decided));
        }
        let has_quorum = self.hears_quorum(now, status, servers);
        self.campaign(now, status, has_quorum, random)
    }

    /// Starts an election when it is due.
    fn campaign(&mut self, now: Duration, status: &Status, has_quorum: bool, random: u64) -> Option<Act> {
        let rank = self.rank(status);
        let pre = status.members.all().len() > 1;
        // An election that nobody can answer causes no load, so it is exempt from the limit and from the backoff.
        let is_answered = pre && has_quorum;
        if !is_answered {
            self.tries = 0;
        }
        let first = now + RANK * rank;
        let due = *self.due.get_or_insert(first);
        let room = if rank == 0 {
            CAMPAIGNS_MAX
        } else {
            CAMPAIGNS_MAX / 2
        };
        if is_answered && self.tries == 0 && self.campaigns >= room {
            self.due = Some(due.max(first));
            return None;
        }
        if now < due {
            return None;
        }
        self.tries = self.tries.saturating_add(u32::from(is_answered));
        // No backoff for the first two attempts, which may fail only because the old leader's lease has not expired.
        let again = AGAIN * 2_u32.pow(self.tries.saturating_sub(2).min(DOUBLINGS_MAX));
        let spread = u64::try_from(again.as_millis()).unwrap_or(2) / 2;
        self.due = Some(now + again + Duration::from_millis(random % spread));
        Some(Act::Elect { pre })
    }

    /// Returns the next action of a leader. An idle, fully replicated group needs none.
    fn lead(&mut self, now: Duration, status: &Status, is_cut_off: bool, runs: u64) -> Option<Act> {
        if status.serves && is_cut_off {
            (self.stepped_down, self.has_asked) = (Some(status.term), false);
            return Some(Act::StepDown);
        }
        let since = self.beat.map_or(Duration::MAX, |last| now.saturating_sub(last));
        // A driver also steps down when its server stops being a voter, and the server may become one again in the same
        // term.
        let is_idle = status.last == status.committed
            && self.seen.committed == status.last
            && now >= self.seen_at + AGAIN;
        if !status.serves && is_idle && self.stepped_down != Some(status.term) {
            (self.stepped_down, self.has_asked) = (Some(status.term), false);
        }
        if !status.serves && !is_cut_off && self.stepped_down == Some(status.term) {
            if since < AGAIN {
                return None;
            }
            self.beat = Some(now);
            // The blank entry may still be in flight. On a busy server with many groups, adding one per retry would
            // only delay them all.
            let is_under_way = self.has_asked && status.last > status.committed;
            self.has_asked = true;
            let again = Act::LeadAgain { term: status.term };
            return Some(if is_under_way { Act::Beat } else { again });
        }
        let is_even = status.matched.values().all(|at| *at == status.last);
        let seen = Seen {
            last: status.last,
            committed: status.committed,
            is_even,
            runs,
        };
        if self.seen != seen {
            (self.seen, self.seen_at) = (seen, now);
        }
        let is_quiet = now.saturating_sub(self.seen_at) > LINGER;
        self.beats = !is_quiet;
        let every = match is_quiet {
            true if is_even && status.committed == status.last => return None,
            true => SILENCE,
            false => BEAT,
        };
        (since >= every).then(|| {
            self.beat = Some(now);
            Act::Beat
        })
    }

    /// Whether a quorum of the voters is reachable.
    fn hears_quorum(&self, now: Duration, status: &Status, servers: &BTreeMap<ServerId, Heard>) -> bool {
        status.members.has_quorum(|id| {
            let heard = servers.get(&id);
            id == self.me || heard.is_some_and(|h| !h.refuses && now.saturating_sub(h.at) <= self.timeout)
        })
    }

    /// Whether the leader is lost, or there is none.
    fn is_lost(&mut self, now: Duration, status: &Status, servers: &BTreeMap<ServerId, Heard>) -> bool {
        let Some(leader) = status.leader.filter(|leader| *leader != self.me) else {
            // If another server claims the leadership, wait: a leader contacts a new member as soon as it notices it.
            let is_there = |h: &Heard| h.leads && !h.refuses && now.saturating_sub(h.at) <= self.timeout;
            let claimed = servers.values().any(is_there);
            self.claimed = claimed.then(|| self.claimed.unwrap_or(now));
            return self
                .claimed
                .is_none_or(|since| now.saturating_sub(since) > self.timeout);
        };
        self.claimed = None;
        let heard = servers.get(&leader).copied().unwrap_or_default();
        let is_known = |f: &Followed| (f.term, f.leader) == (status.term, leader);
        let mut followed = self.followed.filter(is_known).unwrap_or(Followed {
            term: status.term,
            leader,
            incarnation: heard.incarnation,
            denied: None,
        });
        if followed.incarnation == 0 {
            // The member learned of its leader before the first heartbeat of the leader's server arrived.
            followed.incarnation = heard.incarnation;
        }
        followed.denied = if heard.leads {
            None
        } else {
            followed.denied.or(Some(now))
        };
        self.followed = Some(followed);
        let denied = followed
            .denied
            .is_some_and(|since| now.saturating_sub(since) > self.timeout);
        let silence = now.saturating_sub(heard.at);
        let has_ended = heard.refuses || followed.incarnation != heard.incarnation;
        if heard.leads && !has_ended {
            // Expire one heartbeat early: a peer that missed the last heartbeat campaigns that much sooner.
            self.leader_alive_for = self.timeout.saturating_sub(silence + BEAT);
        }
        has_ended || denied || silence > self.timeout
    }

    /// This member's position in the order of candidates to replace the lost leader.
    fn rank(&self, status: &Status) -> u32 {
        let voters = status.members.voters.iter().flatten().copied();
        let mut others: Vec<ServerId> = voters.filter(|id| Some(*id) != status.leader).collect();
        others.sort_unstable();
        others.dedup();
        if others.is_empty() {
            return 0;
        }
        let first = usize::try_from(self.group).unwrap_or(0) % others.len();
        others.rotate_left(first);
        let at = others.iter().position(|id| *id == self.me).unwrap_or(0);
        u32::try_from(at).unwrap_or(0)
    }
}

#[cfg(test)]
mod busy_tests;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::Members;

    const fn ms(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    fn following(leader: ServerId) -> Status {
        Status {
            leader: Some(leader),
            term: 3,
            members: Members::voting([1, 2, 3]),
            ..Status::default()
        }
    }

    fn heard(at: Duration) -> BTreeMap<ServerId, Heard> {
        let heard = Heard {
            at,
            incarnation: 1,
            refuses: false,
            leads: true,
        };
        BTreeMap::from([(1, heard), (2, heard), (3, heard)])
    }

    #[test]
    fn a_leader_beats_four_times_a_second() {
        let mut elections = Elections::new(1, 0);
        let status = Status {
            leads: true,
            serves: true,
            ..following(1)
        };
        let beats = (0..20).filter(|n| elections.decide(ms(n * 50), &status, &heard(ms(0)), 0).is_some());
        assert_eq!(beats.count(), 4);
    }

    #[test]
    fn a_leader_of_an_idle_group_sends_no_heartbeats() {
        let mut elections = Elections::new(1, 0);
        let mut status = Status {
            leads: true,
            serves: true,
            last: Some(LogIndex(5)),
            committed: Some(LogIndex(5)),
            matched: BTreeMap::from([(2, Some(LogIndex(5))), (3, Some(LogIndex(4)))]),
            ..following(1)
        };
        let mut beats = |status: &Status, from: u64| {
            let rounds = (0..100).map(|n| ms(from + n * 50));
            let acts = rounds.filter_map(|now| elections.decide(now, status, &heard(now), 0));
            acts.inspect(|act| assert_eq!(*act, Act::Beat)).count()
        };
        assert!((6..=9).contains(&beats(&status, 0)), "a follower lacks an entry");
        status.matched.insert(3, Some(LogIndex(5)));
        assert!(
            (4..=5).contains(&beats(&status, 5000)),
            "all learn the commit index"
        );
        assert_eq!(beats(&status, 10_000), 0);
        assert!(!elections.is_lively());
        let mut beats = |status: &Status, from: u64| {
            let rounds = (0..100).map(|n| ms(from + n * 50));
            rounds
                .filter_map(|now| elections.decide(now, status, &heard(now), 0))
                .count()
        };
        status.last = Some(LogIndex(6));
        assert!(beats(&status, 15_000) > 4);
    }

    #[test]
    fn a_leader_that_was_stopped_or_cut_off_leads_again_behind_a_new_entry() {
        let mut elections = Elections::new(1, 0);
        let mut status = Status {
            leads: true,
            serves: true,
            ..following(1)
        };
        let mut decide = |now, status: &Status, heard_at| elections.decide(now, status, &heard(heard_at), 0);
        assert_eq!(decide(ms(0), &status, ms(0)), Some(Act::Beat));
        assert_eq!(decide(ms(700), &status, ms(700)), Some(Act::StepDown), "paused");
        status.serves = false;
        assert_eq!(
            decide(ms(750), &status, ms(750)),
            Some(Act::LeadAgain { term: 3 })
        );
        assert_eq!(decide(ms(800), &status, ms(800)), None, "no immediate retry");
        status.serves = true;
        assert_eq!(decide(ms(850), &status, ms(850)), None);
        for n in (900..=1800).step_by(50) {
            assert_ne!(decide(ms(n), &status, ms(850)), Some(Act::StepDown));
        }
        assert_eq!(decide(ms(1851), &status, ms(850)), Some(Act::StepDown), "isolated");
        status.serves = false;
        assert_ne!(
            decide(ms(2300), &status, ms(850)),
            Some(Act::LeadAgain { term: 3 })
        );
    }

    #[test]
    fn a_leader_adds_no_entries_while_the_one_it_waits_for_is_under_way() {
        let mut elections = Elections::new(1, 0);
        let mut status = Status {
            leads: true,
            serves: true,
            last: Some(LogIndex(5)),
            committed: Some(LogIndex(4)),
            ..following(1)
        };
        let mut decide = |now, status: &Status| elections.decide(now, status, &heard(now), 0);
        decide(ms(0), &status);
        assert_eq!(decide(ms(700), &status), Some(Act::StepDown));
        status.serves = false;
        let again = Some(Act::LeadAgain { term: 3 });
        assert_eq!(decide(ms(750), &status), again, "after earlier entries");
        status.last = Some(LogIndex(6));
        assert_eq!(decide(ms(1200), &status), Some(Act::Beat));
        assert_eq!(decide(ms(1650), &status), Some(Act::Beat));
        status.committed = status.last;
        assert_eq!(decide(ms(2100), &status), again, "the blank entry was refused");
    }

    #[test]
    fn a_leader_that_was_taken_out_of_its_group_steps_down() {
        let status = Status {
            serves: true,
            members: Members::voting([2, 3]),
            ..following(2)
        };
        let act = Elections::new(1, 0).decide(ms(0), &status, &heard(ms(0)), 0);
        assert_eq!(act, Some(Act::StepDown));
    }

    #[test]
    fn a_starting_member_waits_for_the_present_leader() {
        let mut elections = Elections::new(2, 0);
        let status = Status {
            leader: None,
            ..following(1)
        };
        let mut decide = |now| elections.decide(now, &status, &heard(now), 0);
        assert_eq!(decide(ms(0)), None);
        assert_eq!(decide(ms(1000)), None);
        assert_eq!(decide(ms(1050)), None, "another candidate goes first");
        assert_eq!(
            decide(ms(1200)),
            Some(Act::Elect { pre: true }),
            "the leader never made contact"
        );
    }

    #[test]
    fn a_silent_leader_is_replaced_one_member_at_a_time() {
        let first = |me, group| {
            let mut elections = Elections::new(me, group);
            let servers = heard(ms(0));
            (0..100)
                .map(|n| ms(n * 50))
                .find(|now| elections.decide(*now, &following(1), &servers, 0).is_some())
        };
        assert_eq!(first(2, 0), Some(ms(1050)));
        assert_eq!(first(3, 0), Some(ms(1200)));
        assert_eq!(first(3, 1), Some(ms(1050)), "another group has another first candidate");
    }

    #[test]
    fn a_longer_timeout_puts_the_election_off() {
        let mut elections = Elections::new(2, 0).with_timeout(ms(3000));
        let mut rounds = (0..100).map(|n| ms(n * 50));
        let first = rounds.find(|now| elections.decide(*now, &following(1), &heard(ms(0)), 0).is_some());
        assert_eq!(first, Some(ms(3050)));
    }

    #[test]
    fn restarted_and_refusing_servers_have_lost_their_groups() {
        for change in [
            |h: &mut Heard| h.incarnation = 2,
            |h: &mut Heard| h.refuses = true,
        ] {
            let mut elections = Elections::new(2, 0);
            let mut servers = heard(ms(0));
            assert_eq!(elections.decide(ms(0), &following(1), &servers, 0), None);
            change(servers.get_mut(&1).unwrap());
            let act = elections.decide(ms(50), &following(1), &servers, 0);
            assert_eq!(act, Some(Act::Elect { pre: true }));
        }
    }

    #[test]
    fn a_server_that_does_not_name_the_group_does_not_lead_it() {
        let mut elections = Elections::new(2, 0);
        let decide = |elections: &mut Elections, now| {
            let mut servers = heard(now);
            servers.get_mut(&1).unwrap().leads = false;
            elections.decide(now, &following(1), &servers, 0)
        };
        assert_eq!(decide(&mut elections, ms(0)), None);
        assert_eq!(decide(&mut elections, ms(1000)), None);
        assert_eq!(decide(&mut elections, ms(1050)), Some(Act::Elect { pre: true }));
        assert_eq!(decide(&mut elections, ms(1100)), None, "no immediate retry");
        assert_eq!(decide(&mut elections, ms(1450)), Some(Act::Elect { pre: true }));
    }

    #[test]
    fn the_only_member_elects_itself_and_learners_never_do() {
        let mut alone = Status {
            members: Members::voting([2]),
            ..Status::default()
        };
        let act = Elections::new(2, 0).decide(ms(0), &alone, &BTreeMap::new(), 0);
        assert_eq!(act, Some(Act::Elect { pre: false }));
        alone.members.learners.insert(3);
        assert_eq!(
            Elections::new(3, 0).decide(ms(0), &alone, &BTreeMap::new(), 0),
            None
        );
    }
}
