//! One task that drives the heartbeats and elections of all local raft groups. [`Elections`] decides what is due for
//! each group.

use std::sync::Arc;
use std::time::Duration;

use natterjack_raft::member::{ElectionAction, Elections};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{MissedTickBehavior, interval};

use super::heartbeat_requests::HeartbeatRequests;
use super::{Member, Peers};

const TICK_INTERVAL: Duration = Duration::from_millis(50);
/// An idle group is checked only once in this many ticks.
const IDLE_TICKS: u64 = 5;
/// The meta group's elections never wait for those of other groups.
const META_GROUP_ID: u64 = 0;

/// A raft group with a member on this server.
#[derive(Debug)]
pub(super) struct Registration {
    pub(super) group: u64,
    pub(super) member: Arc<Member>,
    /// Earliest time at which the member may start an election, unless it has had a leader.
    pub(super) campaigns_from: Duration,
    pub(super) state: Mutex<ScheduleState>,
    /// Limits the concurrent calls from other members.
    pub(super) call_permits: Semaphore,
}

/// State of a group as of its last tick.
#[derive(Debug)]
pub(super) struct ScheduleState {
    elections: Elections,
    is_leader: bool,
    heartbeat_requests: HeartbeatRequests,
}

impl ScheduleState {
    pub(super) fn new(elections: Elections) -> Self {
        Self {
            elections,
            is_leader: false,
            heartbeat_requests: HeartbeatRequests::default(),
        }
    }
}

/// Ticks all groups for as long as the server runs.
pub(super) async fn run(peers: Arc<Peers>) {
    let mut ticks = interval(TICK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last_fingerprint = 0;
    for count in 0_u64.. {
        ticks.tick().await;
        let fingerprint = peers.directory.lock().fingerprint(peers.now());
        peers.update_full_disks();
        peers.check_link();
        peers.end_rescue_if_done();
        let have_changed = std::mem::replace(&mut last_fingerprint, fingerprint) != fingerprint;
        let led_groups = tick(&peers, |group| {
            have_changed || group % IDLE_TICKS == count % IDLE_TICKS
        });
        // Announce a change at once, so that followers do not wait for a server that no longer leads their group.
        peers.led_groups.send_if_modified(|announced| {
            let is_new = **announced != *led_groups;
            if is_new {
                *announced = led_groups.into();
            }
            is_new
        });
    }
}

/// Runs the due heartbeats and elections. Returns the groups that this server leads.
fn tick(peers: &Peers, is_due: impl Fn(u64) -> bool) -> Vec<u64> {
    let now = peers.now();
    let mut led_groups = Vec::new();
    let registrations = peers.registrations();
    let is_campaigning =
        |registration: &&Arc<Registration>| registration.state.lock().elections.is_campaigning();
    let mut campaigns = registrations.iter().filter(is_campaigning).count();
    for registration in registrations {
        let mut state = registration.state.lock();
        if is_due(registration.group) || state.elections.needs_fast_polling() {
            let status = registration.member.status();
            state.is_leader = status.leads;
            let mut liveness = peers
                .directory
                .lock()
                .liveness(&status.members, registration.group);
            peers.add_stand_ins(registration.group, &status.members, &mut liveness);
            campaigns -= usize::from(state.elections.is_campaigning());
            let ahead = if registration.group == META_GROUP_ID {
                0
            } else {
                campaigns
            };
            state.elections.set_campaigns(ahead);
            let act = state.elections.decide(now, &status, &liveness, rand::random());
            registration
                .member
                .set_leader_alive_for(state.elections.leader_alive_for());
            let may_campaign = now >= registration.campaigns_from || status.leader.is_some();
            let act = act.filter(|act| may_campaign || !matches!(act, ElectionAction::Elect { .. }));
            campaigns += usize::from(state.elections.is_campaigning());
            if let Some(act) = act {
                if act != ElectionAction::Beat {
                    natterjack_net::debug!("Group {}: {act:?}, as {status:?}", registration.group);
                }
                registration.member.act(act);
            }
            let stale = registration.member.may_be_stale(&status);
            let stale = stale.then_some((status.last, status.committed));
            if act.is_none() && state.heartbeat_requests.is_due(now, stale) {
                registration.member.request_heartbeat();
            }
        } else {
            state.elections.skip_round(now);
        }
        if state.is_leader {
            led_groups.push(registration.group);
        }
    }
    led_groups.sort_unstable();
    led_groups
}
