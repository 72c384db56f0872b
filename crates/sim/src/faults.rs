//! Seeded fault injection. Each run enables a random subset of the fault kinds, since some bugs show only while nothing
//! else happens.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use natterjack_cluster::{LocalReplica as _, Node as _};
use natterjack_raft::member::ServerId;

use crate::healing::{is_intact, is_placed};
use crate::operator::Operator;
use crate::pace::Pace;
use crate::streams::OWN_GROUP;
use crate::time::{any, chance, ms, now, pass, random};
use crate::world::World;

/// Time after which a server that checks its messages has found all damage.
const FOUND: Duration = ms(5_000);
/// Time in which the journals fill up during a long absence.
const JOURNAL_FILLS: Duration = ms(40_000);
/// Time within which a full journal must purge the entries that the absent server missed. That takes up to five
/// checkpoints, 10 s apart.
const JOURNAL_RELEASES: Duration = ms(60_000);
/// Number of files at which a journal counts as full. The store aims for two.
const JOURNAL_FULL: usize = 5;
const INTERRUPTED_ELECTIONS: usize = 4;

static ABSENCES: AtomicBool = AtomicBool::new(false);

/// Enables long outages in all later runs: a server stays down for seconds, while its peers purge the entries that it
/// lacks.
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
    /// A server stays down so long that its peers purge the entries that it lacks.
    Leave,
    Isolate,
    CutOneWay,
    Stall,
    Disturb,
    Clock,
    MoveConsumer,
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
    Fault::MoveConsumer,
    Fault::HandOver,
    Fault::Damage,
    Fault::FailSync,
];

/// Faults that are still in effect.
#[derive(Debug, Default)]
pub(crate) struct Outages {
    /// A server that is down, and does not restart before this time.
    away: Option<(ServerId, Duration)>,
    /// Servers whose sync has failed, and which write nothing until they restart.
    sick: BTreeSet<ServerId>,
    /// The server whose disk was damaged last, and when.
    damaged: Option<(ServerId, Duration)>,
}

impl Outages {
    /// The server that may have damage which it has not found and repaired yet.
    pub(crate) fn damaged(&mut self, world: &World) -> Option<ServerId> {
        self.damaged
            .take_if(|(id, since)| now() >= *since + FOUND && is_intact(world, *id));
        self.damaged.map(|(id, _)| id)
    }

    /// Ends all faults.
    pub(crate) async fn end(&mut self, world: &World) {
        self.away = None;
        *world.lull().lock() = std::ops::Range::default();
        self.heal(world).await;
    }

    /// Ends all faults, except a long outage that is not over yet.
    async fn heal(&mut self, world: &World) {
        world.checks().note(format_args!("all faults end"));
        world.network().heal();
        self.away.take_if(|(_, until)| now() >= *until);
        for id in world.ids() {
            world.disk(id).repair();
            if self.sick.remove(&id) {
                world.stop(id, false);
            }
            if self.away.is_none_or(|(away, _)| away != id) {
                world.start(id).await;
            }
        }
    }
}

/// Keeps a replica down under full load, and checks that its peers do not retain the log for it without limit.
pub(crate) async fn long_absence(world: &World) -> Option<()> {
    let stream = any(world.streams())?.id;
    let (absent, _) = any(world.sites(stream))?;
    world.stop(absent, true);
    pass(ms(3_000)).await;
    let missed = world.lead(stream, |site, _| site.group.applied());
    pass(JOURNAL_FILLS).await;
    let mut full = world.sites(stream);
    full.retain(|(id, _)| world.disk(*id).journal_files() >= JOURNAL_FULL);
    pass(JOURNAL_RELEASES).await;
    if let Some((id, _)) = full.iter().find(|(_, site)| site.raft_status().purged < missed) {
        world.checks().hold(Err(format!(
            "the log of {id} only grows while {absent} is absent"
        )));
    }
    world.start(absent).await;
    Some(())
}

/// Cuts all power while votes are being written, a window too short for random faults to hit.
pub(crate) async fn interrupt_elections(world: &World) {
    for _ in 0..INTERRUPTED_ELECTIONS {
        hand_over(world, world.any_server());
        pass(Duration::from_micros(random(4_000))).await;
        blackout(world).await;
        pass(ms(1_500)).await;
    }
}

async fn blackout(world: &World) {
    world.ids().into_iter().for_each(|id| world.stop(id, false));
    for id in world.ids() {
        world.start(id).await;
    }
}

/// Injects faults and lets `operator` act for `time`.
pub(crate) async fn fail(world: &World, operator: &mut Operator, time: Duration, pace: Pace) {
    let kinds: Vec<Fault> = ALL.into_iter().filter(|_| chance(50)).collect();
    let mut kinds = if kinds.is_empty() { ALL.to_vec() } else { kinds };
    if has_absences() || chance(25) {
        kinds.push(Fault::Leave);
    }
    // Damage is skipped unless the other servers are intact, so it needs more draws.
    if chance(25) {
        kinds.extend([Fault::Damage; 5]);
    }
    world.checks().note(format_args!("faults: {kinds:?}"));
    let (mut outages, mut left) = (Outages::default(), time);
    while !left.is_zero() && !world.checks().is_broken() {
        // Membership changes take milliseconds, so some faults have to follow them closely.
        let wait = ms(if chance(25) { random(30) } else { 100 + random(900) });
        *world.lull().lock() = pace.lull(wait);
        pass(wait).await;
        left = left.saturating_sub(wait);
        if chance(operator.share()) {
            operator.act(world, &mut outages).await;
        } else if let Some(fault) = any(&kinds).filter(|_| chance(60)) {
            begin(world, *fault, &mut outages).await;
        } else {
            outages.heal(world).await;
        }
    }
    outages.end(world).await;
}

async fn begin(world: &World, fault: Fault, outages: &mut Outages) {
    let id = world.any_server();
    world.checks().note(format_args!("{fault:?} of {id}"));
    match fault {
        Fault::PowerCut => world.stop(id, false),
        Fault::Kill => world.stop(id, true),
        Fault::Leave => {
            world.stop(id, chance(50));
            outages.away = Some((id, now() + ms(3000 + random(3000))));
        }
        Fault::Blackout => blackout(world).await,
        Fault::Isolate => world.network().isolate(id, world.ids().into_iter()),
        Fault::CutOneWay => {
            if let Some(to) = any(world.ids().into_iter().filter(|other| *other != id)) {
                world.network().cut(id, to);
            }
        }
        Fault::Stall => world.disk(id).stall(ms(random(4000))),
        Fault::Disturb => world.network().disturb(random(30), 1 + random(400)),
        Fault::Clock => {
            let ahead = i64::try_from(random(10_000)).unwrap_or(0) - 5_000;
            let drift = i64::try_from(random(100)).unwrap_or(0) - 50;
            world.set_clock(id, ahead * 1_000_000, drift * 1_000_000);
        }

        Fault::MoveConsumer => _ = move_consumer(world),
        Fault::HandOver => _ = hand_over(world, id),
        Fault::Damage => damage(world, id, outages),
        Fault::FailSync => {
            world.disk(id).fail_sync();
            outages.sick.insert(id);
        }
    }
}

/// Moves consumers of a random stream to other servers.
pub(crate) fn move_consumer(world: &World) -> Option<()> {
    let spec = any(world.streams())?;
    for (_, site) in world.sites(spec.id) {
        site.with(|site, _| site.served(OWN_GROUP).map(|id| site.group.yield_group(id, 0)));
    }
    world.lead(spec.id, |site, now| {
        let id = site.group.consumers().lookup(&any(spec.consumers())?)?;
        let to = any(site.driver.member().status().members.all())?;
        site.group.hand_over(id, to, now, &mut site.out);
        Some(())
    })?
}

/// Transfers the leadership of a stream or the meta group to server `to`.
fn hand_over(world: &World, to: ServerId) -> Option<()> {
    let (server, member) = if chance(20) {
        world
            .meta_leader()
            .map(|server| (server.me(), server.meta.member()))?
    } else {
        let (id, site) = world
            .sites(any(world.streams())?.id)
            .into_iter()
            .find(|(_, site)| site.is_leader())?;
        (id, site.member()?)
    };
    world
        .server(server)?
        .links
        .spawn(async move { drop(member.transfer(to).await) });
    Some(())
}

/// Damages one server's disk, if all its data is on a quorum of other, intact servers.
fn damage(world: &World, id: ServerId, outages: &mut Outages) {
    let is_redundant = |spec| {
        is_placed(world, spec)
            && world
                .assigned(spec)
                .is_some_and(|assigned| assigned.members.len() >= 3)
    };
    let is_ready = |other: ServerId| other == id || world.server(other).is_none() || is_intact(world, other);
    if outages.damaged(world).is_some_and(|other| other != id)
        || !world.streams().iter().all(is_redundant)
        || !world.ids().into_iter().all(is_ready)
        || !world.only_on(id).is_empty()
        || !crate::operator::may_lose_disk(world, id)
    {
        return;
    }
    outages.damaged = Some((id, now()));
    world.checks().digests.lock().damage(id);
    if chance(20) {
        world
            .checks()
            .note(format_args!("{id} reads stale data"));
        return world.disk(id).read_stale();
    }
    world.stop(id, false);
    let damage = world.disk(id).damage();
    world.checks().note(format_args!("{id}: {damage}"));
}
