//! One run: streams are under load while faults are injected. Then all faults end, and the cluster must recover without
//! violating any invariant.

use std::panic;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::AsyncRuntime;
use openraft_rt_sim::SimRuntime;
use parking_lot::Mutex;

use crate::checks::Checks;
use crate::clients::workers::workers;
use crate::clients::{cleaner, create, publisher, subscriber};
use crate::drills::Drill;
use crate::faults::{inject_faults, interrupt_elections, long_absence, move_consumer};
use crate::healing::{await_check, heal, is_settled};
use crate::logs;
use crate::operator::{Operator, clean_up, create_and_delete, create_stream, rebuild_clusters};
use crate::pace::Pace;
use crate::streams::{Kind, Spec};
use crate::time::{chance, ms, pick, spawn};
use crate::variant::Variant;
use crate::world::World;

/// Duration of the fault phase.
const FAULT_DURATION: Duration = ms(9_000);
/// One in this many seeds begins with a long outage of one server.
const LONG_ABSENCE_EVERY: u64 = 128;
/// One in this many seeds begins with power cuts during elections.
const INTERRUPTED_ELECTIONS_EVERY: u64 = 16;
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
    /// Entries committed.
    pub committed: usize,
    /// Leaders elected.
    pub leaders: usize,
    /// Streams of which the operator destroyed or gave up every complete copy.
    pub forfeited: usize,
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

/// Runs a seed at its own pace.
#[must_use]
pub fn run(seed: u64, keeps_trace: bool) -> Report {
    run_at(seed, Pace::of(seed), keeps_trace)
}

/// Runs a seed at a given pace.
#[must_use]
pub fn run_at(seed: u64, pace: Pace, keeps_trace: bool) -> Report {
    let checks = Arc::new(Checks::new(keeps_trace));
    let _logs = keeps_trace.then(|| logs::capture(&checks));
    let _earlier = take_panic();
    let mut runtime = SimRuntime::with_seed(seed);
    let run = panic::AssertUnwindSafe(|| runtime.block_on(simulate(Arc::clone(&checks), pace, seed)));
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
        committed: checks.logs.lock().count(),
        leaders: checks.leaders.lock().count(),
        forfeited: checks.copies.lock().forfeited.len(),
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
    };
    (1..).zip(chosen).map(spec).collect()
}

async fn simulate(checks: Arc<Checks>, pace: Pace, seed: u64) {
    let is_operated = !seed.is_multiple_of(4);
    let streams = choose_streams(seed, is_operated);
    let world = World::new(streams, Variant::of(seed), &checks);
    checks.trace(format_args!("variant: {:?}", world.variant()));
    let operator = if is_operated {
        Operator::busy(&world)
    } else {
        Operator::calm(&world)
    };
    run_scenario(
        &world,
        operator,
        if is_operated { 1 } else { PUBLISHERS },
        pace,
        seed,
    )
    .await;
    world.end();
}

async fn run_scenario(
    world: &World,
    mut operator: Operator,
    publishers: u64,
    pace: Pace,
    seed: u64,
) -> Option<()> {
    operator.start(world).await;
    await_check(world, || is_settled(world)).await?;
    for spec in world.streams().iter().filter(|spec| !spec.is_imported) {
        create_stream(world, spec).await;
        let are_created = || spec.consumers().iter().all(|name| create(world, spec, name));
        await_check(world, || {
            are_created()
                .then_some(())
                .ok_or_else(|| "a new stream does not serve".into())
        })
        .await?;
    }
    let is_published = Arc::new(AtomicBool::new(false));
    let is_over = || {
        let flag = Arc::clone(&is_published);
        move || flag.load(Ordering::Relaxed)
    };
    for spec in world.streams() {
        world.checks().trace(format_args!("{spec:?}"));
        let limit = (spec.kind == Kind::Limited).then_some(crate::streams::LIMIT);
        world.checks().messages.lock().limit(spec.id, limit);
        if spec.expires {
            world.checks().messages.lock().record_purge(spec.id, u64::MAX);
        }
        if spec.is_ordered {
            world.checks().order.lock().watch(spec.id);
        }
        for (number, name) in (0..).zip(spec.consumers()) {
            if spec.is_ordered {
                (0..2).for_each(|_| spawn(workers(world.clone(), *spec, name.clone(), is_over())));
            } else {
                spawn(subscriber(world.clone(), *spec, name, number));
            }
        }
        for number in 0..publishers {
            spawn(publisher(world.clone(), *spec, number, is_over()));
        }
        if matches!(spec.kind, Kind::Limited | Kind::Plain) {
            spawn(cleaner(world.clone(), *spec, is_over()));
        }
    }
    if world.variant() == Variant::Deletions {
        spawn(create_and_delete(world.clone(), is_over()));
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
    inject_faults(world, &mut operator, FAULT_DURATION, pace).await;
    clean_up(world).await;
    operator.import(world).await;
    spawn(rebuild_clusters(world.clone()));
    heal(world, &is_published).await
}
