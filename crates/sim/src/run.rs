//! One run: streams are under load while faults are injected. Then all faults end, and the cluster must recover without
//! violating any invariant.

use std::ops::Range;
use std::panic;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::select;
use natterjack_sim_runtime::SimRuntime;
use openraft::AsyncRuntime;
use parking_lot::Mutex;

use crate::checks::Checks;
use crate::clients::workers::workers;
use crate::clients::{cleaner, create, publisher, push_worker, subscriber};
use crate::drills::Drill;
use crate::faults::{inject_faults, interrupt_elections, long_absence, move_consumer};
use crate::healing::{await_check, heal, is_settled, require};
use crate::logs;
use crate::operator::{
    Operator, clean_up, create_and_delete, create_stream, disturb_tier, rebuild_clusters, repair_bucket,
};
use crate::pace::Pace;
use crate::streams::{Kind, LATE, PUSHED, Spec, Tiered};
use crate::tier::healing::delete_streams;
use crate::tier::{Coverage, SimTier, drills, restore};
use crate::time::{chance, ms, pick, random, sleep, spawn};
use crate::variant::{Mix, Variant};
use crate::world::World;

/// Duration of the fault phase.
const FAULT_DURATION: Duration = ms(9_000);
/// The same in [`Mix::Tier`].
const TIER_FAULT_DURATION: Duration = ms(1_200);
/// One in this many seeds of [`Mix::Tier`] ends with a restore.
const RESTORE_EVERY: u64 = 5;
/// One in this many seeds begins with a long outage of one server.
const LONG_ABSENCE_EVERY: u64 = 128;
/// One in this many seeds begins with power cuts during elections.
const INTERRUPTED_ELECTIONS_EVERY: u64 = 16;
/// A probe follows one in this many ordinary seeds.
const PROBE_EVERY: u64 = 5;
/// Publishers per stream. With a busy operator one is enough, which halves the time of a run.
const PUBLISHERS: u64 = 3;

/// Outcome of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// The violated invariant, if any.
    pub violation: Option<String>,
    /// A hash of the trace, which is the same for identical runs.
    pub fingerprint: u64,
    /// Messages acknowledged to publishers.
    pub published: usize,
    /// Acknowledgements confirmed to consumers' clients.
    pub acknowledged: usize,
    /// Reads of keys that were answered.
    pub reads: usize,
    /// Entries committed.
    pub committed: usize,
    /// Leaders elected.
    pub leaders: usize,
    /// Streams of which the operator destroyed or gave up every complete copy.
    pub forfeited: usize,
    /// What happened to tiered streams.
    pub tier: Coverage,
    /// The steps of the run, if a trace was requested.
    pub trace: Vec<String>,
}

thread_local! {
    static PANICS: Mutex<Vec<String>> = const { Mutex::new(Vec::new()) };
}

/// Installs a panic hook that fails the current run instead of printing. Call it once per process.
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

/// Runs a seed without a tier, at its own pace.
#[must_use]
pub fn run(seed: u64, keeps_trace: bool) -> Report {
    run_at(seed, Pace::of(seed), keeps_trace)
}

/// Runs a seed without a tier, at a given pace.
#[must_use]
pub fn run_at(seed: u64, pace: Pace, keeps_trace: bool) -> Report {
    run_in(Mix::Untiered, seed, pace, keeps_trace)
}

/// Runs a seed of `mix`.
#[must_use]
pub fn run_in(mix: Mix, seed: u64, pace: Pace, keeps_trace: bool) -> Report {
    let mut report = run_alone(mix, seed, pace, keeps_trace);
    if mix == Mix::Ordinary && seed.is_multiple_of(PROBE_EVERY) && report.violation.is_none() {
        let probe = run_alone(Mix::Probes, seed / PROBE_EVERY, pace, keeps_trace);
        report.violation = probe.violation;
        report.trace.extend(probe.trace);
    }
    report
}

/// Each call has its own runtime, and so its own random numbers.
fn run_alone(mix: Mix, seed: u64, pace: Pace, keeps_trace: bool) -> Report {
    let checks = Arc::new(Checks::new(keeps_trace));
    let _logs = keeps_trace.then(|| logs::capture(&checks));
    let _earlier = take_panic();
    let mut runtime = SimRuntime::with_seed(seed);
    let run = panic::AssertUnwindSafe(|| runtime.block_on(simulate(Arc::clone(&checks), mix, pace, seed)));
    let ended = panic::catch_unwind(run);
    let panicked = take_panic();
    drop(runtime);
    let _while_ending = take_panic();
    let violation = panicked
        .map(|text| format!("panicked: {text}"))
        .or_else(|| checks.violation());
    let violation = violation.or_else(|| ended.is_err().then(|| "the run ended early".to_owned()));
    Report {
        seed,
        violation,
        fingerprint: checks.fingerprint(),
        published: checks.messages.lock().count(),
        acknowledged: checks.deliveries.lock().count(),
        reads: checks.registers.lock().reads(),
        committed: checks.logs.lock().count(),
        leaders: checks.leaders.lock().count(),
        forfeited: checks.copies.lock().forfeited.len(),
        tier: ended.unwrap_or_default(),
        trace: checks.take_lines(),
    }
}

fn choose_streams(seed: u64, is_operated: bool) -> Vec<Spec> {
    let (is_ordered, is_drill) = (seed % 8 == 2, Drill::of(seed).is_some());
    let kinds = [Kind::Plain, Kind::Limited, Kind::WorkQueue, Kind::Interest];
    let mut chosen: Vec<Kind> = kinds.into_iter().filter(|_| chance(35)).collect();
    if is_drill {
        chosen = vec![Kind::Plain];
    } else if chosen.is_empty() {
        chosen.extend(pick(kinds));
    }
    let spec = |(id, kind)| Spec {
        id,
        kind,
        replicas: pick([1, 1, 2, 3, 3, 3, 5]).filter(|_| is_operated).unwrap_or(3),
        is_imported: is_operated && kind == Kind::Plain && chance(40),
        is_ordered,
        expires: Variant::of(seed) == Variant::Expiring,
        tier: None,
        keys: None,
    };
    (1..).zip(chosen).map(spec).collect()
}

/// The only stream of a run in [`Mix::Tier`].
fn choose_tiered_stream(tier: &SimTier, variant: Variant) -> Spec {
    let consumers: &[&str] = if chance(70) { &[LATE] } else { &["c"] };
    Spec {
        kind: if chance(70) { Kind::Plain } else { Kind::Limited },
        replicas: pick([1, 2, 3, 3, 3]).unwrap_or(3),
        expires: variant == Variant::Expiring,
        tier: Some(Tiered {
            consumers: Some(consumers),
            pause: ms(12),
            ..draw_settings(tier)
        }),
        ..Spec::plain(1)
    }
}

fn draw_settings(tier: &SimTier) -> Tiered {
    Tiered {
        limits: tier.draw_limits(),
        compresses: chance(30),
        is_by_policy: tier.is_by_policy,
        consumers: None,
        pause: Duration::ZERO,
    }
}

async fn simulate(checks: Arc<Checks>, mix: Mix, pace: Pace, seed: u64) -> Coverage {
    if mix == Mix::Probes {
        crate::probes::run(&checks, seed).await;
        return Coverage::default();
    }
    if mix.has_keys(seed) {
        crate::keys::run(&checks, pace).await;
        return Coverage::default();
    }
    let world = if mix == Mix::Tier {
        let tier = SimTier::new([25, 80, 250], seed % RESTORE_EVERY == 1);
        let variant = match Variant::of(seed) {
            Variant::Expiring if !tier.will_restore => Variant::Expiring,
            Variant::Encrypted => Variant::Encrypted,
            _ => Variant::Plain,
        };
        World::new(
            vec![choose_tiered_stream(&tier, variant)],
            variant,
            Some(tier),
            &checks,
        )
    } else {
        let tier = mix.has_tier(seed).then(|| SimTier::new([100, 250, 1_000], false));
        let mut streams = choose_streams(seed, is_operated(seed));
        for spec in &mut streams {
            spec.tier = tier.as_deref().map(draw_settings);
        }
        World::new(streams, Variant::of(seed), tier, &checks)
    };
    checks.trace(format_args!("variant: {:?}", world.variant()));
    if mix == Mix::Tier {
        run_tier_scenario(&world, pace).await;
    } else {
        run_scenario(&world, pace, seed).await;
    }
    world.end();
    world.tier().map(|tier| *tier.coverage.lock()).unwrap_or_default()
}

const fn is_operated(seed: u64) -> bool {
    !seed.is_multiple_of(4)
}

pub(crate) async fn create_consumers(world: &World, spec: &Spec) -> Option<()> {
    let are_created = || spec.consumers().iter().all(|name| create(world, spec, name));
    await_check(world, || require(are_created(), "a new stream does not serve")).await
}

/// Starts the servers, and creates the streams and their consumers.
pub(crate) async fn set_up(world: &World, operator: &mut Operator) -> Option<()> {
    operator.start(world).await;
    await_check(world, || is_settled(world)).await?;
    for spec in world.streams().iter().filter(|spec| !spec.is_imported) {
        create_stream(world, spec).await;
        create_consumers(world, spec).await?;
    }
    for spec in world.streams() {
        world.checks().trace(format_args!("{spec:?}"));
        let limit = (spec.kind == Kind::Limited).then_some(crate::streams::LIMIT);
        world.checks().messages.lock().limit(spec.id, limit);
    }
    Some(())
}

pub(crate) fn is_set(flag: &Arc<AtomicBool>) -> impl Fn() -> bool + Clone + Send + 'static {
    let flag = Arc::clone(flag);
    move || flag.load(Ordering::Relaxed)
}

/// Starts the clients of all streams, for faults of this `duration`. Returns the flag that ends the publishers.
pub(crate) fn start_clients(world: &World, publishers: Range<u64>, duration: Duration) -> Arc<AtomicBool> {
    let is_published = Arc::new(AtomicBool::new(false));
    let is_over = || is_set(&is_published);
    for spec in world.streams() {
        if spec.expires {
            world.checks().messages.lock().record_purge(spec.id, u64::MAX);
        }
        if spec.is_ordered {
            world.checks().order.lock().watch(spec.id, spec.expires);
        }
        for (number, name) in (0..).zip(spec.consumers()) {
            let delay = (name == LATE).then(|| duration * u32::try_from(50 + random(70)).unwrap_or(0) / 100);
            if name == PUSHED {
                spawn(push_worker(world.clone(), *spec));
            } else if spec.is_ordered {
                (0..2)
                    .for_each(|_| spawn_after(delay, workers(world.clone(), *spec, name.clone(), is_over())));
            } else {
                spawn_after(delay, subscriber(world.clone(), *spec, name, number));
            }
        }
        for number in publishers.clone() {
            spawn(publisher(world.clone(), *spec, number, is_over()));
        }
        if matches!(spec.kind, Kind::Limited | Kind::Plain) && spec.keys.is_none() {
            spawn(cleaner(world.clone(), *spec, is_over()));
        }
    }
    is_published
}

fn spawn_after(delay: Option<Duration>, task: impl Future<Output = ()> + Send + 'static) {
    spawn(async move {
        if let Some(delay) = delay {
            sleep(delay).await;
        }
        task.await;
    });
}

/// Injects faults for `duration`, also into the bucket, and ends them.
pub(crate) async fn disturb(
    world: &World,
    operator: &mut Operator,
    duration: Duration,
    pace: Pace,
    may_change_streams: bool,
) {
    let faults = pin!(inject_faults(world, operator, duration, pace));
    select(faults, pin!(disturb_tier(world, may_change_streams))).await;
    repair_bucket(world);
}

async fn run_scenario(world: &World, pace: Pace, seed: u64) -> Option<()> {
    let (mut operator, publishers) = if is_operated(seed) {
        (Operator::busy(world), 1)
    } else {
        (Operator::calm(world), PUBLISHERS)
    };
    set_up(world, &mut operator).await?;
    let is_published = start_clients(world, 0..publishers, FAULT_DURATION);
    if world.variant() == Variant::Deletions {
        spawn(create_and_delete(world.clone(), is_set(&is_published)));
    }
    if chance(40) {
        move_consumer(world);
    }
    if seed % LONG_ABSENCE_EVERY == LONG_ABSENCE_EVERY / 2 {
        long_absence(world).await;
    }
    if seed % INTERRUPTED_ELECTIONS_EVERY == 4 {
        interrupt_elections(world).await;
    }
    if let Some(drill) = Drill::of(seed) {
        drill.run(world).await?;
    }
    disturb(world, &mut operator, FAULT_DURATION, pace, true).await;
    clean_up(world).await;
    operator.import(world).await;
    spawn(rebuild_clusters(world.clone()));
    heal(world, &is_published).await
}

async fn run_tier_scenario(world: &World, pace: Pace) -> Option<()> {
    let mut operator = Operator::small(world);
    set_up(world, &mut operator).await?;
    let is_published = start_clients(world, 0..1, TIER_FAULT_DURATION);
    disturb(world, &mut operator, TIER_FAULT_DURATION, pace, true).await;
    if world.tier()?.will_restore && !world.checks().is_forfeited(1) {
        return restore::run(world, pace).await;
    }
    heal(world, &is_published).await?;
    drills::run(world).await?;
    delete_streams(world).await
}

/// Goes on with a cluster that has restored its stream.
pub(crate) async fn load_and_heal(
    world: &World,
    mut operator: Operator,
    duration: Duration,
    pace: Pace,
) -> Option<()> {
    // The recovery point may be older than a consumer.
    create_consumers(world, world.streams().first()?).await?;
    let is_published = start_clients(world, 1..2, duration);
    disturb(world, &mut operator, duration, pace, true).await;
    heal(world, &is_published).await
}
