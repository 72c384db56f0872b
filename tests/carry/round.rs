//! One seed: builds a deployment and its twin, moves the deployment, and compares.

use std::sync::Arc;

use futures_util::future::try_join;
use natterjack_launcher::Seaweed;
use natterjack_tests::{Noise, Outcome};

use crate::bucket::Bucket;
use crate::deployment::Kind;
use crate::plan::{Dice, Fault, Plan, Program, Servers, Way};
use crate::site::{LIMIT, Site, Transcript, until_equal};
use crate::state::{self, Detail};
use crate::steps::Twins;
use crate::traffic::Traffic;
use crate::ways::Move;
use crate::{consumers, timers};

const TWIN: Servers = Servers {
    program: Program::Natterjack,
    count: 1,
};
/// Steps during each copy of `migrate`, and after the move.
const FURTHER_STEPS: usize = 40;

/// Returns the last words of the commands that have failed.
pub(crate) async fn play(
    plan: &Plan,
    weed: Option<&Seaweed>,
    transcript: &Transcript,
) -> Outcome<Vec<String>> {
    let (mut dice, folder) = (Dice(Noise::new(plan.seed)), tempfile::tempdir()?);
    let bucket = Bucket::new(weed, folder.path().join("bucket"), plan.seed)?;
    let config = if plan.way == Way::Tier {
        bucket.config()
    } else {
        String::new()
    };
    let (twin, old, new) = tokio::try_join!(
        Site::start(TWIN, ""),
        Site::start(plan.old, &config),
        Site::start(plan.new, &config)
    )?;
    let mut twins = Twins::create(plan, [twin.api.clone(), old.api.clone()], transcript, dice.fork()).await?;
    let traffic = Traffic::prepare(&old.api, plan, &mut dice).await?;
    twins.run(40 + dice.below(160)).await?;
    let mut operator = Move {
        plan,
        transcript,
        traffic: &traffic,
        bucket: &bucket,
        folder: folder.path(),
        dice,
        old,
        new,
        proxy_faults: Arc::default(),
        said: String::new(),
        failures: Vec::new(),
    };
    let outcome = Box::pin(move_and_compare(&mut operator, &mut twins)).await;
    // A panic explains any other finding.
    [&twin, &operator.old, &operator.new]
        .into_iter()
        .try_for_each(Site::check_for_panics)?;
    outcome.map(|()| operator.failures)
}

async fn compare_with_twin(twins: &Twins<'_>, when: &str) -> Outcome {
    let read = async |side| {
        state::read(
            side,
            twins.streams.iter().map(|stream| &*stream.name),
            Detail::Content,
        )
        .await
    };
    until_equal(when, LIMIT / 4, async || {
        let (expected, found) = try_join(read(&twins.sides[0]), read(&twins.sides[1])).await?;
        let feeds = twins.streams.iter().filter(|stream| stream.kind == Kind::Feed);
        let waits = feeds
            .map(|feed| format!("{}: count", feed.name))
            .find(|key| found[key] != 0);
        Ok(state::difference(&expected, &found).or_else(|| Some(format!("{} is not 0", waits?))))
    })
    .await
}

/// Copies in advance, while the deployment changes.
async fn copy(operator: &mut Move<'_>, twins: &mut Twins<'_>) -> Outcome {
    for _ in 0..operator.dice.below(3) {
        // A step cannot tell what a server that stops has done with its pull.
        if operator.plan.fault == Fault::OldRestarts {
            twins.run(FURTHER_STEPS).await?;
            operator.migrate(&[]).await?;
            operator.old.await_ready().await?;
        } else {
            try_join(operator.migrate(&[]), twins.run(FURTHER_STEPS)).await?;
        }
    }
    Ok(())
}

async fn move_and_compare(operator: &mut Move<'_>, twins: &mut Twins<'_>) -> Outcome {
    let (plan, traffic, old) = (operator.plan, operator.traffic, operator.old.api.clone());
    let names = Vec::from_iter(twins.streams.iter().map(|stream| stream.name.clone()));
    let exact = async |side| state::read(side, names.iter().map(String::as_str), Detail::Exact).await;
    let moved = Box::pin(async {
        if plan.rolls_back() {
            compare_with_twin(twins, "before the rollback").await?;
            operator.roll_back().await?;
            twins.run(FURTHER_STEPS).await?;
        }
        if plan.way == Way::Migrate && plan.new.program == Program::Natterjack {
            copy(operator, twins).await?;
        }
        compare_with_twin(twins, "before the move").await?;
        let before = exact(&old).await?;
        timers::start(&old, plan, &mut operator.dice).await?;
        Outcome::Ok((before, operator.carry(&twins.streams).await?))
    });
    let (before, promised) = tokio::select! {
        moved = moved => moved?,
        never = traffic.run(&old) => match never {},
    };
    let new = operator.new.api.clone();
    operator.new.await_ready().await?;
    // A cluster that has just started lists consumers a moment later.
    until_equal("after the move", LIMIT / 4, async || {
        Ok(state::difference(&before, &exact(&new).await?))
    })
    .await?;
    traffic.check(&new, plan, promised).await?;

    (twins.sides[1], twins.has_moved) = (new.clone(), true);
    twins.run(FURTHER_STEPS).await?;
    compare_with_twin(twins, "after further steps").await?;
    consumers::compare(&twins.sides, &twins.streams, plan, &operator.said).await?;
    compare_with_twin(twins, "after the workers have finished").await?;
    timers::check(&new).await
}
