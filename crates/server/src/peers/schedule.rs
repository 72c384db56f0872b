//! One task that drives the heartbeats and elections of all local raft groups. [`Elections`] decides what is due for
//! each group.

use std::sync::Arc;
use std::time::Duration;

use natterjack_raft::Member;
use natterjack_raft::member::{Act, Elections};
use natterjack_store::LogIndex;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{MissedTickBehavior, interval};

use super::Peers;

const ROUND: Duration = Duration::from_millis(50);
/// An idle group is checked only once in this many ticks.
const CALM_ROUNDS: u64 = 5;
/// The meta group's elections never wait for those of other groups.
const URGENT: u64 = 0;

/// A raft group with a member on this server.
#[derive(Debug)]
pub(super) struct Seat {
    pub(super) group: u64,
    pub(super) member: Arc<Member>,
    /// Earliest time at which the member may start an election, unless it has had a leader.
    pub(super) campaigns_from: Duration,
    pub(super) course: Mutex<Course>,
    /// Limits the concurrent calls from other members.
    pub(super) room: Semaphore,
}

/// State of a group as of its last tick.
#[derive(Debug)]
pub(super) struct Course {
    elections: Elections,
    leads: bool,
    /// The last log index and the commit index at the last check, if the member may be missing updates from its leader.
    stale: Option<(Option<LogIndex>, Option<LogIndex>)>,
}

impl Course {
    pub(super) const fn new(elections: Elections) -> Self {
        Self {
            elections,
            leads: false,
            stale: None,
        }
    }
}

/// Ticks all groups for as long as the server runs.
pub(super) async fn run(peers: Arc<Peers>) {
    let mut rounds = interval(ROUND);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut before = 0;
    for count in 0_u64.. {
        rounds.tick().await;
        let others = peers.directory.lock().fingerprint(peers.now());
        peers.look_for_space();
        peers.check_link();
        peers.end_rescue();
        let have_changed = std::mem::replace(&mut before, others) != others;
        let leads = round(&peers, |group| {
            have_changed || group % CALM_ROUNDS == count % CALM_ROUNDS
        });
        // Announce a change at once, so that followers do not wait for a server that no longer leads their group.
        peers.leads.send_if_modified(|told| {
            let is_new = **told != *leads;
            if is_new {
                *told = leads.into();
            }
            is_new
        });
    }
}

/// Runs the due heartbeats and elections. Returns the groups that this server leads.
fn round(peers: &Peers, is_turn: impl Fn(u64) -> bool) -> Vec<u64> {
    let now = peers.now();
    let mut leads = Vec::new();
    let seats = peers.seats();
    let is_campaigning = |seat: &&Arc<Seat>| seat.course.lock().elections.is_campaigning();
    let mut campaigns = seats.iter().filter(is_campaigning).count();
    for seat in seats {
        let mut course = seat.course.lock();
        if is_turn(seat.group) || course.elections.is_lively() {
            let status = seat.member.status();
            course.leads = status.leads;
            let mut heard = peers.directory.lock().heard(&status.members, seat.group);
            peers.stand_in(seat.group, &status.members, &mut heard);
            campaigns -= usize::from(course.elections.is_campaigning());
            let ahead = if seat.group == URGENT { 0 } else { campaigns };
            course.elections.set_campaigns(ahead);
            let act = course.elections.decide(now, &status, &heard, rand::random());
            seat.member
                .set_leader_alive_for(course.elections.leader_alive_for());
            let may_campaign = now >= seat.campaigns_from || status.leader.is_some();
            let act = act.filter(|act| may_campaign || !matches!(act, Act::Elect { .. }));
            campaigns += usize::from(course.elections.is_campaigning());
            if let Some(act) = act {
                if act != Act::Beat {
                    tracing::debug!("Group {}: {act:?}, as {status:?}", seat.group);
                }
                seat.member.act(act);
            }
            let stale = seat.member.may_lack_news(&status);
            let stale = stale.then_some((status.last, status.committed));
            if stale.is_some() && act.is_none() && course.stale == stale {
                seat.member.ask_leader();
            }
            course.stale = stale;
        } else {
            course.elections.pass(now);
        }
        if course.leads {
            leads.push(seat.group);
        }
    }
    leads.sort_unstable();
    leads
}
