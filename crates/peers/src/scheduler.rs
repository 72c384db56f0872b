//! One task that drives the heartbeats and elections of all local raft groups. [`Elections`] decides what is due for
//! each group.
//!
//! Visiting thousands of idle groups would take a tenth of a core, so they *sleep*. A raft call wakes its group, a change
//! in a server's claims wakes the groups concerned, and a change in its liveness wakes all. A slow sweep finds the rest.

pub(super) mod election_clock;
mod groups;

use std::sync::Arc;
use std::time::Duration;

use natterjack_raft::member::{ElectionAction, Elections};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{MissedTickBehavior, interval};

use self::groups::Groups;
use super::heartbeat_requests::HeartbeatRequests;
use super::{Member, Peers};

const TICK_INTERVAL: Duration = Duration::from_millis(50);
/// An idle group is visited at most once in this many ticks.
const IDLE_TICKS: u64 = 5;
/// Maximum number of sleeping groups that a tick visits.
const SWEPT_MAX: usize = 16;
/// How long the leader of a sleeping group counts as alive. A change in liveness wakes the group earlier.
const SLEEPING_LEADER_ALIVE: Duration = Duration::from_secs(3600);
/// The meta group's elections never wait for those of other groups.
const META_GROUP_ID: u64 = 0;

/// The groups of this server.
pub(super) type Registrations = Groups<Registration>;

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

/// State of a group as of its last visit.
#[derive(Debug)]
pub(super) struct ScheduleState {
    elections: Elections,
    heartbeat_requests: HeartbeatRequests,
}

impl ScheduleState {
    pub(super) fn new(elections: Elections) -> Self {
        Self {
            elections,
            heartbeat_requests: HeartbeatRequests::default(),
        }
    }
}

/// Ticks the groups for as long as the server runs.
pub(super) async fn run(peers: Arc<Peers>) {
    let mut ticks = interval(TICK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last_view = None;
    for count in 0..u64::MAX {
        ticks.tick().await;
        let is_overloaded = advance_clock(&peers);
        let now = peers.now();
        let fingerprint = peers.directory.lock().fingerprint(now);
        let changed_groups = peers.directory.lock().take_changed_groups();
        peers.update_full_disks();
        // Round trips include the time for which this server is stalled.
        if !is_overloaded {
            peers.check_link();
        }
        peers.end_rescue_if_done();
        let view = Some((fingerprint, peers.is_rescuing(), peers.lost.load_full()));
        let have_changed = last_view != view;
        last_view = view;
        let (awake, swept) = {
            let mut groups = peers.groups.lock();
            if have_changed {
                groups.wake_all();
            }
            changed_groups.iter().for_each(|group| drop(groups.wake(*group)));
            let count = groups.len().div_ceil(usize::try_from(IDLE_TICKS).unwrap_or(1));
            (groups.awake(), groups.sweep(count.min(SWEPT_MAX)))
        };
        let is_campaigning =
            |registration: &&Arc<Registration>| registration.state.lock().elections.is_campaigning();
        let mut tick = Tick {
            peers: &peers,
            now,
            campaigns: awake.iter().filter(is_campaigning).count(),
        };
        let is_due = |registration: &&Arc<Registration>| {
            have_changed
                || registration.group % IDLE_TICKS == count % IDLE_TICKS
                || changed_groups.contains(&registration.group)
                || registration.state.lock().elections.needs_fast_polling()
        };
        awake
            .iter()
            .filter(is_due)
            .chain(&swept)
            .for_each(|registration| tick.visit(registration));
        // Announce a change at once, so that followers do not wait for a server that no longer leads their group.
        let led_groups = peers.groups.lock().take_changed_led();
        if let Some(led_groups) = led_groups {
            peers.led_groups.send_replace(led_groups);
        }
    }
}

/// Advances the election clock, and logs when an overload begins or ends. Returns whether the server is overloaded.
fn advance_clock(peers: &Peers) -> bool {
    let mut clock = peers.election_clock.lock();
    let (was_overloaded, stall, is_overloaded) = (
        clock.is_overloaded(),
        clock.tick(peers.uptime()),
        clock.is_overloaded(),
    );
    drop(clock);
    if let Some(stall) = stall {
        let now = peers.now();
        for registration in peers.registrations() {
            registration.state.lock().elections.on_stall(now);
        }
        if !was_overloaded {
            tracing::warn!(
                "JetStream is overloaded or was paused: its timers ran {} ms late, so it waits longer for other servers",
                stall.as_millis()
            );
        }
    } else if was_overloaded && !is_overloaded {
        tracing::info!("JetStream is no longer overloaded");
    }
    is_overloaded
}

struct Tick<'a> {
    peers: &'a Peers,
    now: Duration,
    /// Number of groups whose first election attempt is in progress.
    campaigns: usize,
}

impl Tick<'_> {
    /// Runs the heartbeat or election that is due for a group, and lets it sleep if it has long had none.
    fn visit(&mut self, registration: &Arc<Registration>) {
        let (peers, now) = (self.peers, self.now);
        let Registration { group, member, .. } = &**registration;
        let (status, mut state) = (member.status(), registration.state.lock());
        let mut liveness = peers.directory.lock().liveness(&status.members, *group);
        peers.add_stand_ins(*group, &status.members, &mut liveness);
        self.campaigns -= usize::from(state.elections.is_campaigning());
        state.elections.set_campaigns(if *group == META_GROUP_ID {
            0
        } else {
            self.campaigns
        });
        state.elections.on_wake(now);
        let act = state.elections.decide(now, &status, &liveness, rand::random());
        self.campaigns += usize::from(state.elections.is_campaigning());
        let source = member.heartbeat_source(&status, || peers.directory.lock().claimant(*group, now));
        let is_idle = act.is_none() && source.is_none() && !state.elections.needs_fast_polling();
        let sleeps = peers
            .groups
            .lock()
            .record_visit(*group, registration, now, status.leads, is_idle);
        let alive_for = state.elections.leader_alive_for();
        member.set_leader_alive_for(if sleeps && !alive_for.is_zero() {
            SLEEPING_LEADER_ALIVE
        } else {
            alive_for
        });
        let may_campaign = now >= registration.campaigns_from || status.leader.is_some();
        let act = act.filter(|act| may_campaign || !matches!(act, ElectionAction::Elect { .. }));
        if let Some(act) = act {
            if act != ElectionAction::Beat {
                natterjack_net::debug!("Group {group}: {act:?}, as {status:?}");
            }
            member.act(act);
        }
        let stale = source.map(|_| (status.last, status.committed));
        if act.is_none()
            && state.heartbeat_requests.is_due(now, stale)
            && let Some(source) = source
        {
            member.request_heartbeat_from(source);
        }
    }
}
