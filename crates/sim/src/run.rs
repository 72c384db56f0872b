//! One run: streams under load while things fail, then everything is repaired, and the cluster must heal, go on, and have kept its promises.

use std::panic;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::AsyncRuntime;
use openraft_rt_sim::SimRuntime;
use parking_lot::Mutex;

use crate::checks::Checks;
use crate::clients::{cleaner, create, publisher, subscriber};
use crate::faults::{fail, is_whole};
use crate::pace::Pace;
use crate::streams::{Kind, Spec};
use crate::time::{chance, ms, now, random, spawn};
use crate::world::{SERVERS, World};

/// Things fail for so long.
const FAULTS: Duration = ms(9_000);
/// After that the cluster heals within this time.
const HEALED: Duration = ms(60_000);
/// Publishers of each stream.
const PUBLISHERS: u64 = 3;

/// Outcome of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// The broken rule, if one is.
    pub broken: Option<String>,
    /// A number that equal runs share.
    pub fingerprint: u64,
    /// Messages acknowledged to publishers.
    pub published: usize,
    /// Acknowledgements confirmed to consumers' clients.
    pub acknowledged: usize,
    /// Entries committed.
    pub committed: usize,
    /// Leaders elected.
    pub leaders: usize,
    /// The run step by step, if it was asked for.
    pub trace: Vec<String>,
}

thread_local! {
    static PANICS: Mutex<Vec<String>> = const { Mutex::new(Vec::new()) };
}

/// Has panics anywhere in a run break it, and say nothing by themselves. To be called once in a process.
pub fn catch_panics() {
    panic::set_hook(Box::new(|info| {
        let place = info.location().map(ToString::to_string).unwrap_or_default();
        let text = info.payload_as_str().unwrap_or("a panic");
        PANICS.with(|panics| panics.lock().push(format!("{text} ({place})")));
    }));
}

fn take_panic() -> Option<String> {
    PANICS.with(|panics| std::mem::take(&mut *panics.lock()).into_iter().next())
}

/// Runs a seed at its own pace.
#[must_use]
pub fn run(seed: u64, keeps_trace: bool) -> Report {
    run_at(seed, Pace::of(seed), keeps_trace)
}

/// Runs a seed at a given pace.
#[must_use]
pub fn run_at(seed: u64, pace: Pace, keeps_trace: bool) -> Report {
    let checks = Arc::new(Checks::new(keeps_trace));
    let _earlier = take_panic();
    let mut runtime = SimRuntime::with_seed(seed);
    let run = panic::AssertUnwindSafe(|| runtime.block_on(everything(Arc::clone(&checks), pace)));
    let ended = panic::catch_unwind(run);
    let panicked = take_panic();
    drop(runtime);
    let _while_ending = take_panic();
    let broken = checks
        .broken()
        .or_else(|| panicked.map(|text| format!("panicked: {text}")));
    let broken = broken.or_else(|| ended.is_err().then(|| "the run ended early".to_owned()));
    Report {
        seed,
        broken,
        fingerprint: checks.fingerprint(),
        published: checks.messages.lock().count(),
        acknowledged: checks.deliveries.lock().count(),
        committed: checks.logs.lock().count(),
        leaders: checks.leaders.lock().count(),
        trace: checks.take_lines(),
    }
}

fn choose() -> Vec<Spec> {
    let kinds = [Kind::Plain, Kind::Limited, Kind::WorkQueue, Kind::Interest];
    let chosen = kinds.into_iter().filter(|_| chance(40));
    let mut specs: Vec<Spec> = (1..)
        .zip(chosen)
        .map(|(group, kind)| Spec { group, kind })
        .collect();
    if specs.is_empty() {
        let kind = kinds[usize::try_from(random(4)).unwrap_or(0)];
        specs.push(Spec { group: 1, kind });
    }
    specs
}

async fn everything(checks: Arc<Checks>, pace: Pace) {
    let world = World::new(choose(), &checks);
    live(&world, pace).await;
    world.end();
}

async fn live(world: &World, pace: Pace) {
    let checks = world.checks();
    for spec in world.streams() {
        checks.note(format_args!("group {}: {:?}", spec.group, spec.kind));
        let limit = (spec.kind == Kind::Limited).then_some(crate::streams::LIMIT);
        checks.messages.lock().limit(spec.group, limit);
    }
    for id in SERVERS {
        world.start(id).await;
    }
    let (is_published, is_over) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
    let asks = |flag: &Arc<AtomicBool>| {
        let flag = Arc::clone(flag);
        move || flag.load(Ordering::Relaxed)
    };
    for spec in world.streams() {
        for (number, name) in (0..).zip(spec.consumers()) {
            create(world, spec, &name).await;
            spawn(subscriber(world.clone(), *spec, name, number, asks(&is_over)));
        }
        for number in 0..PUBLISHERS {
            spawn(publisher(world.clone(), *spec, number, asks(&is_published)));
        }
        if matches!(spec.kind, Kind::Limited | Kind::Plain) {
            spawn(cleaner(world.clone(), *spec, asks(&is_published)));
        }
    }
    fail(world, FAULTS, pace).await;
    heal(world, &is_published).await;
    is_over.store(true, Ordering::Relaxed);
}

/// Waits until the cluster has healed and shows it: everything goes on, replicas agree, consumers get the rest.
async fn heal(world: &World, is_published: &AtomicBool) {
    let checks = world.checks();
    if checks.is_broken() {
        return;
    }
    let begin = now();
    let before: Vec<_> = world
        .streams()
        .iter()
        .map(|spec| checks.messages.lock().last(spec.group))
        .collect();
    let go_on = || {
        let all = world.streams().iter().zip(&before);
        let messages = checks.messages.lock();
        let mut rest = all.filter(|(spec, before)| messages.last(spec.group) < *before + 20);
        rest.next().is_none()
    };
    if !world.until(HEALED, go_on).await {
        return demand(world, "publishers do not go on");
    }
    checks.note(format_args!("publishers go on after {:?}", now() - begin));
    is_published.store(true, Ordering::Relaxed);
    if !world.until(HEALED, || is_healed(world)).await {
        return demand(world, "replicas do not agree");
    }
    if !world.until(HEALED, || is_drained(world)).await {
        return demand(world, "consumers do not get everything");
    }
    if !world.until(HEALED, || is_healed(world)).await {
        return demand(world, "replicas do not agree in the end");
    }
    checks.note(format_args!("healed after {:?}", now() - begin));
    compare(world);
}

/// Ends the run with an error: the cluster did not come to `what` in time.
fn demand(world: &World, what: &str) {
    let mut found = String::new();
    for spec in world.streams() {
        let placed = world.placed(spec.group).servers;
        found.push_str(&format!("\n  group {} on {placed:?}", spec.group));
        for id in SERVERS {
            let state = world.with(id, spec.group, |site, _| {
                let status = site.member.as_ref().map(|member| member.status());
                let state = site.group.store().state();
                format!(
                    "\n    {id}: applied {}, messages {} to {}, {} lost, copied {:?}, {status:?}",
                    site.group.applied(),
                    state.first_seq,
                    state.last_seq,
                    state.lost_msgs,
                    site.copied,
                )
            });
            found.push_str(&state.unwrap_or_default());
        }
    }
    world.checks().hold(Err(format!(
        "{what} within {HEALED:?} after all was repaired{found}"
    )));
}

/// Whether all replicas are where they should be, whole, and the same.
fn is_healed(world: &World) -> bool {
    let is_same = |spec: &Spec| {
        let placed = world.placed(spec.group).servers;
        let states = SERVERS.map(|id| {
            let state = world.with(id, spec.group, |site, _| {
                (site.group.applied(), site.group.digest())
            });
            (id, state)
        });
        let mut there = states.iter().filter_map(|(id, state)| Some((id, (*state)?)));
        let Some((_, first)) = there.next() else {
            return false;
        };
        let are_placed = states
            .iter()
            .all(|(id, state)| placed.contains(id) == state.is_some());
        are_placed && there.all(|(_, state)| state == first)
    };
    SERVERS.into_iter().all(|id| is_whole(world, id)) && world.streams().iter().all(is_same)
}

/// Whether no consumer has anything left.
fn is_drained(world: &World) -> bool {
    world.streams().iter().all(|spec| {
        let is_done = world.lead(spec.group, |site, now| {
            let consumers = spec.consumers();
            consumers.iter().all(|name| {
                let id = site.group.consumers().lookup(name);
                let info = id.and_then(|id| site.group.consumer_info(id, now));
                info.is_some_and(|info| info.num_pending == 0 && info.num_ack_pending == 0)
            })
        });
        is_done == Some(true)
    })
}

/// Compares replicas with the answers that clients got.
fn compare(world: &World) {
    let checks = world.checks();
    for spec in world.streams() {
        let consumers = spec.consumers();
        let takes = matches!(spec.kind, Kind::WorkQueue | Kind::Interest);
        let mut last_seq = 0;
        for id in world.placed(spec.group).servers {
            let Some(content) = world.with(id, spec.group, |site, _| site.content()) else {
                continue;
            };
            last_seq = content.last_seq;
            let deliveries = checks.deliveries.lock();
            let is_used = |seq| takes && deliveries.is_used(spec.group, &consumers, seq);
            let held = checks.messages.lock().compare(spec.group, &content, is_used);
            checks.hold(held);
        }
        let messages = checks.messages.lock();
        let all = messages.all(spec.group);
        let due: Vec<u64> = all
            .filter(|seq| !messages.may_be_removed(spec.group, *seq, last_seq))
            .collect();
        drop(messages);
        for name in consumers {
            let held = checks
                .deliveries
                .lock()
                .is_drained(spec.group, &name, due.iter().copied());
            checks.hold(held);
        }
    }
}
