//! Faults by seed. Each run has its own choice of kinds: some mistakes show only while nothing else happens.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use natterjack_raft::member::ServerId;

use crate::pace::Pace;
use crate::time::{chance, ms, now, pass, random};
use crate::world::{SERVERS, World};

/// Time after which a server that checks its messages has found all damage.
const FOUND: Duration = ms(5_000);

static ABSENCES: AtomicBool = AtomicBool::new(false);

/// Has servers stay away for seconds in all runs from now on, while the others drop the entries that these lack.
pub fn allow_absences() {
    ABSENCES.store(true, Ordering::Relaxed);
}

pub(crate) fn has_absences() -> bool {
    ABSENCES.load(Ordering::Relaxed)
}

/// A kind of fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    PowerCut,
    Blackout,
    Kill,
    /// A server stays away for so long that the others drop the entries that it lacks.
    Leave,
    Isolate,
    CutOneWay,
    Stall,
    Disturb,
    Clock,
    Move,
    HandOver,
    Damage,
    FailSync,
}

const ALL: [Fault; 12] = [
    Fault::PowerCut,
    Fault::Blackout,
    Fault::Kill,
    Fault::Isolate,
    Fault::CutOneWay,
    Fault::Stall,
    Fault::Disturb,
    Fault::Clock,
    Fault::Move,
    Fault::HandOver,
    Fault::Damage,
    Fault::FailSync,
];

fn any<T: Copy>(of: &[T]) -> T {
    of[usize::try_from(random(of.len() as u64)).unwrap_or(0)]
}

/// Faults that last.
#[derive(Debug, Default)]
struct Wrong {
    off: BTreeSet<ServerId>,
    /// A server that is off, and does not come back before this time.
    away: Option<(ServerId, Duration)>,
    /// Servers that write nothing any more before they are started again.
    sick: BTreeSet<ServerId>,
    /// The server that has lost data. No other may lose any before it has recovered.
    damaged: Option<(ServerId, Duration)>,
}

/// Lets things fail for `time`.
pub(crate) async fn fail(world: &World, time: Duration, pace: Pace) {
    let kinds: Vec<Fault> = ALL.into_iter().filter(|_| chance(50)).collect();
    let mut kinds = if kinds.is_empty() { ALL.to_vec() } else { kinds };
    if has_absences() {
        kinds.push(Fault::Leave);
    }
    world.checks().note(format_args!("faults: {kinds:?}"));
    let (mut wrong, end) = (Wrong::default(), now() + time);
    while now() < end && !world.checks().is_broken() {
        let wait = ms(100 + random(900));
        *world.lull().lock() = pace.lull(wait);
        pass(wait).await;
        if chance(35) {
            heal(world, &mut wrong).await;
        } else {
            begin(world, any(&kinds), &mut wrong).await;
        }
    }
    wrong.away = None;
    heal(world, &mut wrong).await;
}

/// Ends all faults but the absence of a server that is to be away longer.
async fn heal(world: &World, wrong: &mut Wrong) {
    world.checks().note(format_args!("all is repaired"));
    world.network().heal();
    for id in SERVERS {
        world.disk(id).repair();
    }
    for id in std::mem::take(&mut wrong.sick) {
        world.stop(id, false).await;
        wrong.off.insert(id);
    }
    wrong.away = wrong.away.filter(|(_, until)| now() < *until);
    for id in std::mem::take(&mut wrong.off) {
        if wrong.away.is_some_and(|(away, _)| away == id) {
            wrong.off.insert(id);
        } else {
            world.start(id).await;
        }
    }
}

async fn begin(world: &World, fault: Fault, wrong: &mut Wrong) {
    let id = any(&SERVERS);
    let other = 1 + id % SERVERS.len() as u64;
    world.checks().note(format_args!("{fault:?} of {id}"));
    match fault {
        Fault::PowerCut => {
            world.stop(id, false).await;
            wrong.off.insert(id);
        }
        Fault::Kill => {
            world.stop(id, true).await;
            wrong.off.insert(id);
        }
        Fault::Leave => {
            world.stop(id, chance(50)).await;
            wrong.off.insert(id);
            wrong.away = Some((id, now() + ms(3000 + random(3000))));
        }
        Fault::Blackout => {
            for id in SERVERS {
                world.stop(id, false).await;
            }
            for id in SERVERS {
                world.start(id).await;
            }
            wrong.off.clear();
            wrong.sick.clear();
        }
        Fault::Isolate => world.network().isolate(id, SERVERS.into_iter()),
        Fault::CutOneWay => {
            let to = any(&SERVERS);
            world.network().cut(id, if to == id { other } else { to });
        }
        Fault::Stall => world.disk(id).stall(ms(random(4000))),
        Fault::Disturb => world.network().disturb(random(30), 1 + random(400)),
        Fault::Clock => {
            let ahead = i64::try_from(random(10_000)).unwrap_or(0) - 5_000;
            let drift = i64::try_from(random(100)).unwrap_or(0) - 50;
            world.set_clock(id, ahead * 1_000_000, drift * 1_000_000);
        }
        Fault::Move => {
            let spec = any(world.streams());
            let mut servers = world.placed(spec.group).servers;
            let (gone, new) = (servers.iter().copied().collect::<Vec<_>>(), id);
            if !servers.contains(&new) {
                servers.remove(&any(&gone));
                servers.insert(new);
                world
                    .checks()
                    .note(format_args!("group {} goes to {servers:?}", spec.group));
                world.place(spec.group, servers);
            }
        }
        Fault::HandOver => hand_over(world, id).await,
        Fault::Damage => damage(world, id, wrong).await,
        Fault::FailSync => {
            world.disk(id).fail_sync();
            wrong.sick.insert(id);
        }
    }
}

async fn hand_over(world: &World, to: ServerId) {
    let spec = any(world.streams());
    let leader = world.lead(spec.group, |site, _| site.member.clone()).flatten();
    if let Some(leader) = leader {
        let handed = leader.transfer(to).await;
        world
            .checks()
            .note(format_args!("group {} is handed to {to}: {handed:?}", spec.group));
    }
}

/// Damages one server's disk, unless another one is still recovering: a quorum must be whole.
async fn damage(world: &World, id: ServerId, wrong: &mut Wrong) {
    if let Some((before, since)) = wrong.damaged.filter(|(before, _)| *before != id)
        && (now() < since + FOUND || !is_whole(world, before))
    {
        return;
    }
    // Members that are moving have less than they are about to have.
    let is_moving = |spec: &crate::streams::Spec| {
        let members = world.lead(spec.group, |site, _| {
            Some(site.member.as_ref()?.status().members.all())
        });
        members.flatten() != Some(world.placed(spec.group).servers)
    };
    if world.streams().iter().any(is_moving) {
        return;
    }
    wrong.damaged = Some((id, now()));
    world.checks().digests.lock().damage(id);
    if chance(20) {
        world
            .checks()
            .note(format_args!("{id} reads what was there before"));
        return world.disk(id).read_stale();
    }
    world.stop(id, false).await;
    wrong.off.insert(id);
    if chance(20) {
        world.disk(id).lose();
        world.checks().note(format_args!("{id} has lost everything"));
    } else {
        let damage = world.disk(id).damage();
        world.checks().note(format_args!("{id}: {damage}"));
    }
}

/// Whether the server has all data that the others count on.
pub(crate) fn is_whole(world: &World, id: ServerId) -> bool {
    let is_whole = |group| {
        let state = world.with(id, group, |site, _| {
            let status = site.member.as_ref()?.status();
            let lost = site.group.store().state().lost_msgs;
            Some(!status.doubts && status.lacks.is_none() && site.copied.is_none() && lost == 0)
        });
        state
            .flatten()
            .unwrap_or_else(|| !world.disk(id).replicas().contains(&group))
    };
    world.is_on(id) && world.streams().iter().all(|spec| is_whole(spec.group))
}
