//! A second, empty cluster restores a stream from the bucket, under faults and while the first cluster keeps running. The
//! second must get exactly the recovery point, and go on from there. The first must end fenced, and harm nothing.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join;
use natterjack_jetstream::Command;
use natterjack_jsapi::extensions::incoming::{INCOMING, is_incoming};
use natterjack_jsapi::extensions::tier::RESTORING;
use natterjack_jsapi::stream::StreamConfig;
use natterjack_jsapi::{GoTime, json};
use natterjack_store::Seq;
use natterjack_tier::{Change, Entry, Phase};

use super::healing::delete_remains;
use super::{NAME, SimTier, configure};
use crate::checks::bucket::Point;
use crate::checks::deliveries::Progress;
use crate::checks::{CheckResult, Checks};
use crate::healing::{await_check, is_settled, require};
use crate::operator::{Operator, create_with, update};
use crate::pace::Pace;
use crate::run::{disturb, load_and_heal};
use crate::server::Replica as _;
use crate::streams::Spec;
use crate::time::{chance, ms, random, sleep};
use crate::world::World;

/// Duration of the faults while the stream is restored, and of those after it is opened.
const FAULT_DURATION: Duration = ms(600);

/// Runs the drill on the only stream of `old`, whose faults have ended and whose publisher goes on.
pub(crate) async fn run(old: &World, pace: Pace) -> Option<()> {
    let (tier, spec) = (old.tier()?, *old.streams().first()?);
    let has_head = || {
        let folders = &tier.folders.lock().by_name;
        require(
            folders.values().any(|folder| folder.content.is_some()),
            "no head is written",
        )
    };
    await_check(old, has_head).await?;
    let checks = Arc::new(Checks::second(old.checks()));
    let new = World::new(vec![spec], old.variant(), Some(Arc::clone(tier)), &checks);
    let outcome = restore(old, &new, &spec, pace).await;
    new.end();
    outcome
}

async fn restore(old: &World, new: &World, spec: &Spec, pace: Pace) -> Option<()> {
    let (tier, mut operator) = (new.tier()?, Operator::small(new));
    operator.start(new).await;
    await_check(new, || is_settled(new)).await?;
    let found = find(new, spec).await;
    new.checks()
        .record(found.as_ref().map(drop).map_err(Clone::clone));
    let (folder, config) = found.ok()?;
    create_with(new, config).await;
    let faults = async {
        disturb(new, &mut operator, FAULT_DURATION, pace, false).await;
        await_check(new, || is_settled(new).and_then(|()| is_restored(new, spec))).await
    };
    let (restored, _) = join(faults, interfere(old, spec, &folder)).await;
    restored?;
    if !new.checks().is_forfeited(spec.id) {
        new.checks().record(compare(new, tier, spec, &folder));
    }
    tier.coverage.lock().restores += 1;
    let is_fenced = || {
        let manifest = old.with_leader(spec.id, |replica, _| replica.group.manifest().cloned());
        let is_over =
            manifest.is_some_and(|manifest| manifest.is_none_or(|manifest| !manifest.fenced.is_empty()));
        require(is_over, "the old cluster is not fenced")
    };
    let is_open = || {
        let is_open = new.with_leader(spec.id, |replica, _| {
            !is_incoming(replica.group.stream().config())
        });
        if new
            .assigned(spec)
            .is_some_and(|assigned| is_incoming(&assigned.config))
        {
            update(new, spec, |config| {
                config
                    .metadata
                    .retain(|key, _| key != INCOMING && key != RESTORING)
            });
        }
        require(is_open == Some(true), "the restored stream does not open")
    };
    await_check(new, is_open).await?;
    let old_ends = async {
        await_check(old, is_fenced).await;
        // A fenced stream never writes again, and simulating its cluster takes time.
        sleep(ms(random(500))).await;
        old.ids().into_iter().for_each(|id| old.stop(id, true));
        await_check(new, || take_over(new, spec)).await;
    };
    let goes_on = load_and_heal(new, operator, FAULT_DURATION, pace);
    join(goes_on, old_ends).await.0
}

/// Confirms that the old cluster is gone, until that is applied.
fn take_over(new: &World, spec: &Spec) -> CheckResult {
    let is_done = new.with_leader(spec.id, |replica, _| {
        let is_done = replica
            .group
            .manifest()
            .is_none_or(|manifest| manifest.inherited_writer == 0);
        if !is_done {
            let change = Some(Change::TakeOver(true));
            replica
                .group
                .propose(Command::Tier(Box::new(Entry { token: 0, change })), None);
            replica.wake();
        }
        is_done
    });
    require(is_done == Some(true), "the takeover is not applied")
}

/// Looks the stream up in the bucket as `TIER.RESTORE` does. Returns its folder, and the configuration to create it with.
async fn find(new: &World, spec: &Spec) -> Result<(String, StreamConfig), String> {
    let bucket = new
        .bucket(new.any_server(), spec.id)
        .ok_or("there is no bucket")?;
    let listed = natterjack_tier::list(&bucket, None, None).await;
    let listed = listed.map_err(|error| error.to_string())?;
    let [found] = listed.as_slice() else {
        return Err(format!("the bucket lists {listed:?}"));
    };
    let content = found.content(&bucket, &bucket.tier.keys()).await;
    let state = content.map_err(|error| error.to_string())?.state;
    let mut config: StreamConfig = json::from_slice(&state.config).map_err(|error| error.to_string())?;
    let marker = natterjack_tier::marker(NAME, found.id());
    let created = GoTime(state.created_ns).to_string();
    config
        .metadata
        .extend([(INCOMING.into(), created), (RESTORING.into(), marker)]);
    Ok((found.folder.clone(), config))
}

/// As soon as the head is taken over, the old cluster's operator may delete the stream or remove its tier.
async fn interfere(old: &World, spec: &Spec, folder: &str) -> Option<()> {
    let tier = old.tier()?;
    await_check(old, || {
        require(tier.is_taken_over(folder), "the head is not taken over")
    })
    .await?;
    if chance(25) {
        update(old, spec, |config| configure(config, None, false));
    } else {
        delete_remains(old, spec).await;
    }
    Some(())
}

fn is_restored(new: &World, spec: &Spec) -> CheckResult {
    let is_restored = |(_, replica): (_, crate::server::ReplicaHandle)| {
        let phase = replica.with(|replica, _| replica.group.manifest().map(|manifest| manifest.phase()));
        phase == Some(Phase::Saving)
    };
    require(
        new.replicas(spec.id).into_iter().all(is_restored),
        "the restore does not end",
    )
}

/// Compares the restored stream with the recovery point, and makes that the start of the new cluster's checks.
fn compare(new: &World, tier: &SimTier, spec: &Spec, folder: &str) -> CheckResult {
    let taken_over = |folder: &crate::checks::bucket::Folder| {
        let head = folder.taken_over.as_ref()?;
        Some((head.content.clone()?, Arc::clone(&head.pin)))
    };
    let found = tier.folders.lock().by_name.get(folder).and_then(taken_over);
    let (head, pin) = found.ok_or("the stream is restored without taking over its head")?;
    let (mut expected, checks) = (pin.0.clone(), new.checks());
    // The check of the head has shown that it lacks only messages that were erased while it was written.
    let runs = head.restored_runs();
    let saved = |seq: &u64| {
        let is_live = runs.iter().any(|run| run.contains(&Seq(*seq)));
        let message = tier.message(&head.manifest, Seq(*seq)).filter(|_| is_live)?;
        Some((*seq, String::from_utf8_lossy(message.payload()).into_owned()))
    };
    let messages: Vec<(u64, String)> = expected.live.iter().filter_map(saved).collect();
    expected.live = messages.iter().map(|(seq, _)| *seq).collect();
    let point = new.with_leader(spec.id, |replica, now| Point::of(&mut replica.group, now));
    if !point.as_ref().is_some_and(|point| point.is_restore_of(&expected)) {
        return Err(format!("the restore gives {point:?} instead of {expected:?}"));
    }
    for (id, replica) in new.replicas(spec.id) {
        if replica.with(|replica, _| replica.content()).messages != messages && !new.disk(id).is_faulty() {
            return Err(format!("{id} has other messages than the recovery point"));
        }
    }
    checks
        .savings
        .lock()
        .entry(spec.id)
        .or_default()
        .erased
        .extend(&pin.1);
    for (seq, id) in &messages {
        checks.messages.lock().acknowledged(spec.id, *seq, id)?;
        for (name, _) in expected.consumers.iter().filter(|(_, at)| *seq <= at.delivered) {
            let mut deliveries = checks.deliveries.lock();
            deliveries.delivered(spec.id, name, *seq, Progress::default())?;
        }
    }
    let max_msgs = new
        .assigned(spec)
        .and_then(|assigned| u64::try_from(assigned.config.max_msgs).ok());
    checks
        .messages
        .lock()
        .limit(spec.id, max_msgs.filter(|max| *max > 0));
    Ok(())
}
