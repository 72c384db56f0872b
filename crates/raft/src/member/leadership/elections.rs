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
//! - A **leader** sends heartbeats until its group is idle and fully replicated, unless its entries reach all members
//!   as often. Its driver steps down when no quorum is reachable, or when the process was paused for so long that it
//!   may have been replaced. If the member is still the leader afterwards, the driver resumes once a new blank entry
//!   is committed.
//!
//! This state is volatile and only determines timing. The voting rules that safety depends on are in openraft, `voting`
//! and `recovery`.

use std::collections::BTreeMap;
use std::time::Duration;

use natterjack_store::LogIndex;

use super::contact::Contact;
use crate::member::Status;
use crate::member::log::body::ServerId;
use crate::member::settings::LEASE;

/// Heartbeat interval of an active group.
pub(in crate::member) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
/// Default and minimum election timeout. Also the heartbeat interval of an idle group that is not fully replicated.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time without progress after which a group is idle. All members know the commit index by then.
const IDLE_DELAY: Duration = Duration::from_secs(1);
/// Delay between successive candidates, so that one can collect its votes before the next starts.
const CANDIDATE_STAGGER: Duration = Duration::from_millis(150);
/// Delay before a failed election is retried. Up to 50% of jitter is added.
const RETRY_DELAY: Duration = Duration::from_millis(400);
/// How often [`RETRY_DELAY`] is doubled, from the third attempt on, while a quorum is reachable but elects nobody.
const DOUBLINGS_MAX: u32 = 2;
/// Maximum number of concurrent first election attempts over all groups of a server. With a thousand at once, the
/// responses arrive after the candidates have given up. Lower-ranked candidates get half of this limit, so that the
/// first candidate of a group goes ahead.
const CAMPAIGNS_MAX: usize = 64;

/// What this server knows about another server from its heartbeats.
#[derive(Debug, Clone, Copy, Default)]
pub struct Liveness {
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
pub enum ElectionAction {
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
struct FollowedLeader {
    term: u64,
    leader: ServerId,
    incarnation: u64,
    /// When the leader's server stopped claiming the group.
    unclaimed_since: Option<Duration>,
}

/// A leader's view of its group. While it does not change, followers need no heartbeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct GroupProgress {
    last: Option<LogIndex>,
    committed: Option<LogIndex>,
    /// Whether all members have all entries.
    is_replicated: bool,
    /// Sum of the servers' incarnations. A restart changes it, since the restarted member must learn the commit index.
    incarnation_sum: u64,
}

/// Schedules the heartbeats and elections of one member.
#[derive(Debug)]
pub struct Elections {
    me: ServerId,
    group: u64,
    followed: Option<FollowedLeader>,
    last_heartbeat: Option<Duration>,
    contact: Contact,
    election_due: Option<Duration>,
    /// When this member was last polled.
    last_poll: Option<Duration>,
    /// The leader's latest view of the group.
    progress: GroupProgress,
    /// When `progress` last changed.
    progress_at: Duration,
    /// Whether this member leads a group that is not idle.
    is_active: bool,
    /// The term in which the driver stepped down while the member remained the leader.
    stepped_down_term: Option<u64>,
    /// Whether a blank entry was proposed since the driver stepped down.
    has_proposed_blank: bool,
    /// Since when another server claims the leadership, while this member knows no leader.
    claimed_since: Option<Duration>,
    /// The term during the last stall, and when that ended.
    stall: Option<(u64, Duration)>,
    /// Elections started with a reachable quorum since the leader was lost.
    attempts: u32,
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
            last_heartbeat: None,
            contact: Contact::new(),
            election_due: None,
            last_poll: None,
            progress: GroupProgress {
                last: None,
                committed: None,
                is_replicated: false,
                incarnation_sum: 0,
            },
            progress_at: Duration::ZERO,
            is_active: false,
            stepped_down_term: None,
            has_proposed_blank: false,
            claimed_since: None,
            stall: None,
            attempts: 0,
            term: 0,
            campaigns: 0,
            timeout: DEFAULT_TIMEOUT,
            leader_alive_for: Duration::ZERO,
        }
    }

    /// Sets the election timeout: the silence after which a server counts as lost. The default, one second, is also the
    /// minimum.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout.max(DEFAULT_TIMEOUT);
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
        self.timeout.saturating_sub(DEFAULT_TIMEOUT) + LEASE
    }

    /// Whether [`Self::decide`] must run about every 50 ms. Otherwise four times a second is enough, as long as no
    /// server fails or restarts.
    #[must_use]
    pub fn needs_fast_polling(&self) -> bool {
        let is_unclaimed = || {
            self.followed
                .is_some_and(|followed| followed.unclaimed_since.is_some())
        };
        let is_new = self.last_poll.is_none();
        is_new
            || self.is_active
            || self.election_due.is_some()
            || self.claimed_since.is_some()
            || self.stepped_down_term.is_some()
            || is_unclaimed()
    }

    /// Records that the process is running at `now`, in a polling round that skips this member. Several slow rounds
    /// would otherwise look like one long pause.
    pub fn skip_round(&mut self, now: Duration) {
        if self
            .last_poll
            .is_some_and(|last_poll| now.saturating_sub(last_poll) <= self.pause_max())
        {
            self.last_poll = Some(now);
        }
    }

    /// Resets pause detection, so that the time for which an idle group was not polled does not count as a process pause.
    pub const fn on_wake(&mut self, now: Duration) {
        self.last_poll = Some(now);
    }

    /// Records a stall of this process that the caller's clock leaves out. A leader then steps down only if another server
    /// claims the group, so a cluster that stalls as a whole keeps its leaders.
    pub const fn on_stall(&mut self, now: Duration) {
        self.stall = Some((self.term, now));
    }

    /// Whether another server has probably been elected during a recent stall.
    fn was_replaced(&self, now: Duration, servers: &BTreeMap<ServerId, Liveness>) -> bool {
        let is_claim = |since, h: &Liveness| h.leads && !h.refuses && h.at + HEARTBEAT_INTERVAL >= since;
        self.stall.is_some_and(|(term, at)| {
            term == self.term && now <= at + self.timeout && servers.values().any(|h| is_claim(at, h))
        })
    }

    /// Whether this member's first election attempt is in progress.
    #[must_use]
    pub const fn is_campaigning(&self) -> bool {
        self.attempts == 1 && self.election_due.is_some()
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
        servers: &BTreeMap<ServerId, Liveness>,
        random: u64,
    ) -> Option<ElectionAction> {
        let last_poll = self.last_poll.replace(now).unwrap_or(now);
        let is_new_term = std::mem::replace(&mut self.term, status.term) != status.term;
        self.leader_alive_for = Duration::ZERO;
        if status.serves && !status.leads {
            // A removed server may never learn that the group continued without it.
            return Some(ElectionAction::StepDown);
        }
        if !status.members.is_voter(self.me) {
            self.attempts = 0;
            return None;
        }
        if status.leads {
            (self.election_due, self.attempts) = (None, 0);
            // A paused process may have missed an election.
            let was_paused = now.saturating_sub(last_poll) > self.pause_max();
            let is_isolated = was_paused
                || self.was_replaced(now, servers)
                || !self.is_quorum_reachable(now, status, servers);
            if !is_isolated {
                self.leader_alive_for = LEASE;
            }
            let incarnation_sum = servers
                .values()
                .fold(0, |sum: u64, liveness| sum.wrapping_add(liveness.incarnation));
            return self.decide_as_leader(now, status, is_isolated, incarnation_sum);
        }
        (self.stepped_down_term, self.is_active) = (None, false);
        if !self.is_leader_lost(now, status, servers) {
            (self.election_due, self.attempts) = (None, 0);
            return None;
        }
        if is_new_term {
            // Some candidate has won its pre-vote. Starting another election now would disrupt its campaign.
            let postponed = now + RETRY_DELAY + CANDIDATE_STAGGER * self.rank(status);
            self.election_due = self.election_due.map(|due| due.max(postponed));
        }
        let has_quorum = self.is_quorum_reachable(now, status, servers);
        self.campaign(now, status, has_quorum, random)
    }

    /// Starts an election when it is due.
    fn campaign(
        &mut self,
        now: Duration,
        status: &Status,
        has_quorum: bool,
        random: u64,
    ) -> Option<ElectionAction> {
        let rank = self.rank(status);
        let pre = status.members.all().len() > 1;
        // An election that nobody can answer causes no load, so it is exempt from the limit and from the backoff.
        let is_contested = pre && has_quorum;
        if !is_contested {
            self.attempts = 0;
        }
        let first = now + CANDIDATE_STAGGER * rank;
        let due = *self.election_due.get_or_insert(first);
        let limit = if rank == 0 {
            CAMPAIGNS_MAX
        } else {
            CAMPAIGNS_MAX / 2
        };
        if is_contested && self.attempts == 0 && self.campaigns >= limit {
            self.election_due = Some(due.max(first));
            return None;
        }
        if now < due {
            return None;
        }
        self.attempts = self.attempts.saturating_add(u32::from(is_contested));
        // No backoff for the first two attempts, which may fail only because the old leader's lease has not expired.
        let backoff = RETRY_DELAY * 2_u32.pow(self.attempts.saturating_sub(2).min(DOUBLINGS_MAX));
        let jitter_ms = u64::try_from(backoff.as_millis()).unwrap_or(2) / 2;
        self.election_due = Some(now + backoff + Duration::from_millis(random % jitter_ms));
        Some(ElectionAction::Elect { pre })
    }

    /// Returns the next action of a leader. An idle, fully replicated group needs none.
    fn decide_as_leader(
        &mut self,
        now: Duration,
        status: &Status,
        is_isolated: bool,
        incarnation_sum: u64,
    ) -> Option<ElectionAction> {
        if status.serves && is_isolated {
            (self.stepped_down_term, self.has_proposed_blank) = (Some(status.term), false);
            return Some(ElectionAction::StepDown);
        }
        if status.serves {
            self.last_heartbeat = self.last_heartbeat.max(self.contact.poll(now, status));
        }
        let since_heartbeat = self
            .last_heartbeat
            .map_or(Duration::MAX, |last| now.saturating_sub(last));
        // A driver also steps down when its server stops being a voter, and the server may become one again in the same
        // term.
        let is_settled = status.last == status.committed
            && self.progress.committed == status.last
            && now >= self.progress_at + RETRY_DELAY;
        if !status.serves && is_settled && self.stepped_down_term != Some(status.term) {
            (self.stepped_down_term, self.has_proposed_blank) = (Some(status.term), false);
        }
        if !status.serves && !is_isolated && self.stepped_down_term == Some(status.term) {
            if since_heartbeat < RETRY_DELAY {
                return None;
            }
            self.last_heartbeat = Some(now);
            // The blank entry may still be in flight. On a busy server with many groups, adding one per retry would
            // only delay them all.
            let is_in_flight = self.has_proposed_blank && status.last > status.committed;
            self.has_proposed_blank = true;
            let lead_again = ElectionAction::LeadAgain { term: status.term };
            return Some(if is_in_flight {
                ElectionAction::Beat
            } else {
                lead_again
            });
        }
        let is_replicated = status.matched.values().all(|at| *at == status.last);
        let progress = GroupProgress {
            last: status.last,
            committed: status.committed,
            is_replicated,
            incarnation_sum,
        };
        if self.progress != progress {
            (self.progress, self.progress_at) = (progress, now);
        }
        let is_idle = now.saturating_sub(self.progress_at) > IDLE_DELAY;
        self.is_active = !is_idle;
        let interval = match is_idle {
            true if is_replicated && status.committed == status.last => return None,
            true => DEFAULT_TIMEOUT,
            false => HEARTBEAT_INTERVAL,
        };
        (since_heartbeat >= interval).then(|| {
            self.last_heartbeat = Some(now);
            ElectionAction::Beat
        })
    }

    /// Whether a quorum of the voters is reachable.
    fn is_quorum_reachable(
        &self,
        now: Duration,
        status: &Status,
        servers: &BTreeMap<ServerId, Liveness>,
    ) -> bool {
        status.members.has_quorum(|id| {
            let liveness = servers.get(&id);
            id == self.me || liveness.is_some_and(|h| !h.refuses && now.saturating_sub(h.at) <= self.timeout)
        })
    }

    /// Whether the leader is lost, or there is none.
    fn is_leader_lost(
        &mut self,
        now: Duration,
        status: &Status,
        servers: &BTreeMap<ServerId, Liveness>,
    ) -> bool {
        let Some(leader) = status.leader.filter(|leader| *leader != self.me) else {
            // If another server claims the leadership, wait: a leader contacts a new member as soon as it notices it.
            let claims_leadership =
                |h: &Liveness| h.leads && !h.refuses && now.saturating_sub(h.at) <= self.timeout;
            let claimed = servers.values().any(claims_leadership);
            self.claimed_since = claimed.then(|| self.claimed_since.unwrap_or(now));
            return self
                .claimed_since
                .is_none_or(|since| now.saturating_sub(since) > self.timeout);
        };
        self.claimed_since = None;
        let liveness = servers.get(&leader).copied().unwrap_or_default();
        let is_known = |f: &FollowedLeader| (f.term, f.leader) == (status.term, leader);
        let mut followed = self.followed.filter(is_known).unwrap_or(FollowedLeader {
            term: status.term,
            leader,
            incarnation: liveness.incarnation,
            unclaimed_since: None,
        });
        if followed.incarnation == 0 {
            // The member learned of its leader before the first heartbeat of the leader's server arrived.
            followed.incarnation = liveness.incarnation;
        }
        followed.unclaimed_since = if liveness.leads {
            None
        } else {
            followed.unclaimed_since.or(Some(now))
        };
        self.followed = Some(followed);
        let is_unclaimed = followed
            .unclaimed_since
            .is_some_and(|since| now.saturating_sub(since) > self.timeout);
        let silence = now.saturating_sub(liveness.at);
        let has_stopped = liveness.refuses || followed.incarnation != liveness.incarnation;
        if liveness.leads && !has_stopped {
            // Expire one heartbeat early: a peer that missed the last heartbeat campaigns that much sooner.
            self.leader_alive_for = self.timeout.saturating_sub(silence + HEARTBEAT_INTERVAL);
        }
        has_stopped || is_unclaimed || silence > self.timeout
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

    fn all_alive(at: Duration) -> BTreeMap<ServerId, Liveness> {
        let liveness = Liveness {
            at,
            incarnation: 1,
            refuses: false,
            leads: true,
        };
        BTreeMap::from([(1, liveness), (2, liveness), (3, liveness)])
    }

    #[test]
    fn a_leader_sends_four_heartbeats_a_second() {
        let mut elections = Elections::new(1, 0);
        let status = Status {
            leads: true,
            serves: true,
            ..following(1)
        };
        let heartbeats = (0..20).filter(|n| {
            elections
                .decide(ms(n * 50), &status, &all_alive(ms(0)), 0)
                .is_some()
        });
        assert_eq!(heartbeats.count(), 4);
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
        let mut heartbeats = |status: &Status, from: u64| {
            let rounds = (0..100).map(|n| ms(from + n * 50));
            let actions = rounds.filter_map(|now| elections.decide(now, status, &all_alive(now), 0));
            actions
                .inspect(|action| assert_eq!(*action, ElectionAction::Beat))
                .count()
        };
        assert!(
            (6..=9).contains(&heartbeats(&status, 0)),
            "a follower lacks an entry"
        );
        status.matched.insert(3, Some(LogIndex(5)));
        assert!(
            (4..=5).contains(&heartbeats(&status, 5000)),
            "all learn the commit index"
        );
        assert_eq!(heartbeats(&status, 10_000), 0);
        assert!(!elections.needs_fast_polling());
        let mut heartbeats = |status: &Status, from: u64| {
            let rounds = (0..100).map(|n| ms(from + n * 50));
            rounds
                .filter_map(|now| elections.decide(now, status, &all_alive(now), 0))
                .count()
        };
        status.last = Some(LogIndex(6));
        assert!(heartbeats(&status, 15_000) > 4);
    }

    /// Counts the heartbeats in five seconds with an entry per poll, which server 3 acknowledges `lag` polls later.
    fn heartbeats_under_load(lag: u64) -> usize {
        let mut elections = Elections::new(1, 0);
        let actions = (0..100).filter_map(|n: u64| {
            let (now, last) = (ms(n * 50), Some(LogIndex(n + 1)));
            let status = Status {
                leads: true,
                serves: true,
                last,
                committed: last,
                matched: BTreeMap::from([(2, last), (3, (n + 1).checked_sub(lag).map(LogIndex))]),
                ..following(1)
            };
            elections.decide(now, &status, &all_alive(now), 0)
        });
        actions.count()
    }

    #[test]
    fn entries_replace_heartbeats_only_while_they_reach_all_members_in_time() {
        assert_eq!(heartbeats_under_load(0), 1);
        assert_eq!(heartbeats_under_load(3), 1);
        assert_eq!(heartbeats_under_load(4), 20, "a slow follower");
        assert_eq!(heartbeats_under_load(1000), 20, "a lost follower");
    }

    #[test]
    fn a_paused_or_isolated_leader_resumes_after_a_blank_entry() {
        let mut elections = Elections::new(1, 0);
        let mut status = Status {
            leads: true,
            serves: true,
            ..following(1)
        };
        let mut decide =
            |now, status: &Status, last_seen| elections.decide(now, status, &all_alive(last_seen), 0);
        assert_eq!(decide(ms(0), &status, ms(0)), Some(ElectionAction::Beat));
        assert_eq!(
            decide(ms(700), &status, ms(700)),
            Some(ElectionAction::StepDown),
            "paused"
        );
        status.serves = false;
        assert_eq!(
            decide(ms(750), &status, ms(750)),
            Some(ElectionAction::LeadAgain { term: 3 })
        );
        assert_eq!(decide(ms(800), &status, ms(800)), None, "no immediate retry");
        status.serves = true;
        assert_eq!(decide(ms(850), &status, ms(850)), None);
        for n in (900..=1800).step_by(50) {
            assert_ne!(decide(ms(n), &status, ms(850)), Some(ElectionAction::StepDown));
        }
        assert_eq!(
            decide(ms(1851), &status, ms(850)),
            Some(ElectionAction::StepDown),
            "isolated"
        );
        status.serves = false;
        assert_ne!(
            decide(ms(2300), &status, ms(850)),
            Some(ElectionAction::LeadAgain { term: 3 })
        );
    }

    #[test]
    fn a_leader_proposes_no_second_blank_entry_while_one_is_in_flight() {
        let mut elections = Elections::new(1, 0);
        let mut status = Status {
            leads: true,
            serves: true,
            last: Some(LogIndex(5)),
            committed: Some(LogIndex(4)),
            ..following(1)
        };
        let mut decide = |now, status: &Status| elections.decide(now, status, &all_alive(now), 0);
        decide(ms(0), &status);
        assert_eq!(decide(ms(700), &status), Some(ElectionAction::StepDown));
        status.serves = false;
        let again = Some(ElectionAction::LeadAgain { term: 3 });
        assert_eq!(decide(ms(750), &status), again, "after earlier entries");
        status.last = Some(LogIndex(6));
        assert_eq!(decide(ms(1200), &status), Some(ElectionAction::Beat));
        assert_eq!(decide(ms(1650), &status), Some(ElectionAction::Beat));
        status.committed = status.last;
        assert_eq!(decide(ms(2100), &status), again, "the blank entry was refused");
    }

    #[test]
    fn a_removed_leader_steps_down() {
        let status = Status {
            serves: true,
            members: Members::voting([2, 3]),
            ..following(2)
        };
        let action = Elections::new(1, 0).decide(ms(0), &status, &all_alive(ms(0)), 0);
        assert_eq!(action, Some(ElectionAction::StepDown));
    }

    #[test]
    fn a_starting_member_waits_for_the_current_leader() {
        let mut elections = Elections::new(2, 0);
        let status = Status {
            leader: None,
            ..following(1)
        };
        let mut decide = |now| elections.decide(now, &status, &all_alive(now), 0);
        assert_eq!(decide(ms(0)), None);
        assert_eq!(decide(ms(1000)), None);
        assert_eq!(decide(ms(1050)), None, "another candidate goes first");
        assert_eq!(
            decide(ms(1200)),
            Some(ElectionAction::Elect { pre: true }),
            "the leader never made contact"
        );
    }

    #[test]
    fn a_silent_leader_is_replaced_one_member_at_a_time() {
        let first = |me, group| {
            let mut elections = Elections::new(me, group);
            let servers = all_alive(ms(0));
            (0..100)
                .map(|n| ms(n * 50))
                .find(|now| elections.decide(*now, &following(1), &servers, 0).is_some())
        };
        assert_eq!(first(2, 0), Some(ms(1050)));
        assert_eq!(first(3, 0), Some(ms(1200)));
        assert_eq!(
            first(3, 1),
            Some(ms(1050)),
            "another group has another first candidate"
        );
    }

    #[test]
    fn a_longer_timeout_postpones_the_election() {
        let mut elections = Elections::new(2, 0).with_timeout(ms(3000));
        let mut rounds = (0..100).map(|n| ms(n * 50));
        let first = rounds.find(|now| {
            elections
                .decide(*now, &following(1), &all_alive(ms(0)), 0)
                .is_some()
        });
        assert_eq!(first, Some(ms(3050)));
    }

    #[test]
    fn a_restarted_or_refusing_leader_is_replaced_immediately() {
        for change in [
            |h: &mut Liveness| h.incarnation = 2,
            |h: &mut Liveness| h.refuses = true,
        ] {
            let mut elections = Elections::new(2, 0);
            let mut servers = all_alive(ms(0));
            assert_eq!(elections.decide(ms(0), &following(1), &servers, 0), None);
            change(servers.get_mut(&1).unwrap());
            let action = elections.decide(ms(50), &following(1), &servers, 0);
            assert_eq!(action, Some(ElectionAction::Elect { pre: true }));
        }
    }

    #[test]
    fn a_leader_that_stops_claiming_the_group_is_replaced() {
        let mut elections = Elections::new(2, 0);
        let decide = |elections: &mut Elections, now| {
            let mut servers = all_alive(now);
            servers.get_mut(&1).unwrap().leads = false;
            elections.decide(now, &following(1), &servers, 0)
        };
        assert_eq!(decide(&mut elections, ms(0)), None);
        assert_eq!(decide(&mut elections, ms(1000)), None);
        assert_eq!(
            decide(&mut elections, ms(1050)),
            Some(ElectionAction::Elect { pre: true })
        );
        assert_eq!(decide(&mut elections, ms(1100)), None, "no immediate retry");
        assert_eq!(
            decide(&mut elections, ms(1450)),
            Some(ElectionAction::Elect { pre: true })
        );
    }

    #[test]
    fn the_only_member_elects_itself_and_learners_never_do() {
        let mut alone = Status {
            members: Members::voting([2]),
            ..Status::default()
        };
        let action = Elections::new(2, 0).decide(ms(0), &alone, &BTreeMap::new(), 0);
        assert_eq!(action, Some(ElectionAction::Elect { pre: false }));
        alone.members.learners.insert(3);
        assert_eq!(
            Elections::new(3, 0).decide(ms(0), &alone, &BTreeMap::new(), 0),
            None
        );
    }
}
