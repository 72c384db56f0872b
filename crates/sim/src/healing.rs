//! The end of a run: once all faults have ended, the cluster must converge to its configuration, make progress, and
//! have lost nothing that it acknowledged.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use natterjack_cluster::{LocalReplica as _, Node as _};
use natterjack_raft::member::ServerId;

use crate::checks::Held;
use crate::streams::{Kind, Spec};
use crate::time::{ms, now};
use crate::world::World;

/// Timeout of each step of the recovery.
const TIMEOUT: Duration = ms(60_000);
/// Number of messages that each stream must accept after the faults.
const PUBLISHED_MIN: usize = 20;

fn require(holds: bool, otherwise: &str) -> Held {
    holds.then_some(()).ok_or_else(|| otherwise.to_owned())
}

/// Waits until `check` holds, and fails the run if it does not in time.
pub(crate) async fn demand(world: &World, mut check: impl FnMut() -> Held) -> Option<()> {
    if !world.until(TIMEOUT, || check().is_ok()).await {
        world.checks().hold(
            check().map_err(|why| format!("{why} after {TIMEOUT:?} without faults{}", describe(world))),
        );
    }
    (!world.checks().is_broken()).then_some(())
}

pub(crate) async fn heal(world: &World, is_published: &AtomicBool) -> Option<()> {
    let begin = now();
    demand(world, || is_settled(world)).await?;
    *world.lull().lock() = std::ops::Range::default();
    let acknowledged = |spec: &Spec| world.checks().messages.lock().answers(spec.id);
    let before: Vec<usize> = world.streams().iter().map(acknowledged).collect();
    let go_on = || {
        world
            .streams()
            .iter()
            .zip(&before)
            .all(|(spec, before)| acknowledged(spec) >= before + PUBLISHED_MIN)
    };
    demand(world, || require(go_on(), "publishers make no progress")).await?;
    is_published.store(true, Ordering::Relaxed);
    let is_done = || {
        is_drained(world)
            .and_then(|()| is_settled(world))
            .and_then(|()| agree(world))
    };
    demand(world, is_done).await?;
    scrub(world);
    demand(world, is_done).await?;
    world
        .checks()
        .note(format_args!("healed after {:?}", now() - begin));
    compare(world);
    Some(())
}

/// Reads all messages on faulty disks, like the store's daily scrub: corruption is detected and repaired only once it is read.
fn scrub(world: &World) {
    for (id, site) in world.streams().iter().flat_map(|spec| world.sites(spec.id)) {
        if world.disk(id).is_harmed() {
            site.with(|site, _| drop(site.content()));
        }
    }
}

fn describe(world: &World) -> String {
    let mut text = String::new();
    for server in world.servers() {
        let (id, status) = (server.me(), server.meta.status());
        let _fits = write!(
            text,
            "\n  {id}: {:?}, stores {:?}, {status:?}",
            world.machine(id),
            server.stored()
        );
    }
    for spec in world.streams() {
        let assigned = world
            .assigned(spec)
            .map(|a| (a.group, a.config.num_replicas, a.members.clone()));
        let _fits = write!(text, "\n  {}: {assigned:?}", spec.name());
        for (id, site) in world.sites(spec.id) {
            let _fits = site.with(|site, _| {
                let (state, status, is_suspended) = (
                    site.group.store().state(),
                    site.driver.member().status(),
                    site.driver.is_suspended(),
                );
                write!(
                    text,
                    "\n    {id}: messages to {}, {} lost, suspended: {is_suspended}, {status:?}",
                    state.last_seq, state.lost_msgs
                )
            });
        }
    }
    text
}

/// Whether a server is running and has all data that its peers rely on.
pub(crate) fn is_intact(world: &World, id: ServerId) -> bool {
    let Some(server) = world.server(id) else {
        return false;
    };
    let is_intact = |group| {
        server.replica(group).is_some_and(|site| {
            site.member()
                .is_some_and(|member| !member.doubts() && member.lacks().is_none())
                && site.with(|site, _| site.group.store().state().lost_msgs == 0)
        })
    };
    (world.machine(id).was_removed || !server.meta.member().doubts())
        && server.stored().into_iter().all(is_intact)
}

/// Whether a stream has a leader, and its assigned servers as voters.
pub(crate) fn is_placed(world: &World, spec: &Spec) -> bool {
    let members = world.lead(spec.id, |site, _| site.driver.member().status().members);
    members
        .zip(world.assigned(spec))
        .is_some_and(|(members, assigned)| members.are_voting(&assigned.members))
}

/// Whether every server votes in the meta group, and every stream has its configured replicas as far as there are servers.
pub(crate) fn is_settled(world: &World) -> Held {
    let leader = world.meta_leader().ok_or("there is no meta leader")?;
    let (members, registry) = (leader.meta.status().members, leader.meta.read(Clone::clone));
    for id in world.all_ids() {
        let machine = world.machine(id);
        if machine.is_destroyed {
            require(!members.all().contains(&id), "a destroyed server is a member")?;
            continue;
        }
        require(
            machine.was_removed || members.is_voter(id),
            "a server does not vote",
        )?;
        require(is_intact(world, id), "a server has not recovered")?;
        let is_current = world
            .server(id)
            .is_some_and(|server| server.meta.read(|own| *own == registry));
        require(is_current || !members.is_voter(id), "meta states differ")?;
    }
    for spec in world.streams() {
        let Some(assigned) = world.assigned(spec) else {
            continue;
        };
        let holders: BTreeSet<ServerId> = world.sites(spec.id).into_iter().map(|(id, _)| id).collect();
        require(
            holders == assigned.members && holders.is_subset(&members.all()) && is_placed(world, spec),
            "a stream is not on its servers",
        )?;
        let cluster = holders.first().map(|id| world.machine(*id).cluster);
        let is_available = |id: &ServerId| {
            holders.contains(id)
                || (Some(world.machine(*id).cluster) == cluster && !world.machine(*id).was_evacuated)
        };
        let possible = members.all().into_iter().filter(is_available).count();
        require(
            holders.len() == possible.min(usize::try_from(assigned.config.num_replicas).unwrap_or(0)),
            "a stream lacks its configured replicas",
        )?;
    }
    Ok(())
}

fn agree(world: &World) -> Held {
    let is_same = |spec: &Spec| {
        let states = world
            .sites(spec.id)
            .into_iter()
            .map(|(_, site)| site.with(|site, _| (site.group.applied(), site.group.digest())));
        let is_idle = world.lead(spec.id, |site, _| site.group.is_settled()) == Some(true);
        is_idle && states.collect::<BTreeSet<_>>().len() == 1
    };
    require(world.streams().iter().all(is_same), "replicas do not agree")
}

/// Checks that no consumer has pending or unacknowledged messages.
fn is_drained(world: &World) -> Held {
    for spec in world.streams() {
        for name in spec.consumers() {
            let info = world.sites(spec.id).into_iter().find_map(|(_, site)| {
                site.with(|site, now| {
                    site.served(&name)
                        .and_then(|id| site.group.consumer_info(id, now))
                })
            });
            let left = info.map(|info| (info.num_pending, info.num_ack_pending));
            if left != Some((0, 0)) {
                return Err(format!("consumer {name} of {} has {left:?} left", spec.name()));
            }
        }
    }
    Ok(())
}

/// Compares the replicas with the responses that clients received.
fn compare(world: &World) {
    let checks = world.checks();
    for spec in world.streams() {
        let consumers = spec.consumers();
        let takes = matches!(spec.kind, Kind::WorkQueue | Kind::Interest);
        let mut last_seq = 0;
        for (_, site) in world.sites(spec.id) {
            let content = site.with(|site, _| site.content());
            last_seq = content.last_seq;
            let deliveries = checks.deliveries.lock();
            let is_used = |seq| takes && deliveries.is_used(spec.id, &consumers, seq);
            let held = checks.messages.lock().compare(spec.id, &content, is_used);
            checks.hold_for(spec.id, held);
        }
        let messages = checks.messages.lock();
        let all = messages.all(spec.id);
        let due: Vec<u64> = all
            .filter(|seq| !messages.may_be_removed(spec.id, *seq, last_seq))
            .collect();
        drop(messages);
        for name in consumers {
            let held = checks
                .deliveries
                .lock()
                .is_drained(spec.id, &name, due.iter().copied());
            checks.hold_for(spec.id, held);
        }
    }
}
