//! The cutover.
//!
//! The order is what makes it safe: every original is closed, every copy is complete and compared, and only then is the first
//! copy opened. Before that point a failure reopens the old side. After it, running the cutover again opens the rest.

pub(super) mod backups;
mod compare;
mod settle;

use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail, ensure};
use futures_util::future::{select_all, try_join_all};
use tokio::signal::unix::{SignalKind, signal};

use self::settle::Watch;
use super::account::{Account, totals};
use super::consumers::acks::describe_repeats;
use super::generated::{published, writes_itself};
use super::original::{Original, Originals};
use super::origins::{origins, source_positions, unconfirmed_sources};
use super::rollback::reopen;
use super::side::{REQUESTS_MAX, concurrently, retry};
use super::tally::Tally;
use super::transfer::Pass;
use crate::session::Session;
use crate::view::human::first_few;
use crate::view::output::log;

/// How often the two sides may differ after the copies were completed. Applications can still create and delete consumers.
const COMPARISONS_MAX: usize = 4;

pub(super) async fn run(
    session: &Session,
    accounts: &mut [Account],
    max_pause: Duration,
    tally: &Tally,
) -> anyhow::Result<()> {
    let is_resumed = accounts
        .iter()
        .flat_map(|account| account.streams.values())
        .any(|(_, copy)| copy.is_open);
    let kinds = [
        SignalKind::interrupt(),
        SignalKind::terminate(),
        SignalKind::hangup(),
    ];
    let mut signals = kinds.into_iter().map(signal).collect::<Result<Vec<_>, _>>()?;
    log("Closing the old side to publishers");
    let (started, watch) = (Instant::now(), Watch::new());
    let completed = tokio::select! {
        result = Box::pin(close_and_complete(accounts, &watch, tally)) => result,
        () = tokio::time::sleep(max_pause), if !is_resumed => Err(anyhow!("it took longer than --max-pause{}", watch.describe())),
        _ = select_all(signals.iter_mut().map(|signal| Box::pin(signal.recv()))) => Err(anyhow!("it was interrupted")),
    };
    let unfinished = "the cutover is not complete; run it again, or undo it with --rollback";
    if let Err(error) = completed {
        if is_resumed {
            return Err(error.context(unfinished));
        }
        log(format_args!("The cutover has failed: {error:#}"));
        let reopened = accounts.iter().map(|account| reopen(&account.sides.old));
        try_join_all(reopened).await.context(unfinished)?;
        bail!("the cutover was undone, and the old side takes publishes again");
    }
    log("Streams, counts, digests and consumers are equal; opening the new side");
    let opened = accounts.iter_mut().map(|account| {
        account.each(REQUESTS_MAX, async |sides, original, copy| {
            copy.open(&sides.new, original).await
        })
    });
    try_join_all(opened).await.context(unfinished)?;
    let pause = started.elapsed().as_secs_f64();
    for account in accounts.iter() {
        check_unchanged(account).await?;
    }
    for (stream, (_, copy)) in accounts.iter().flat_map(|account| &account.streams) {
        for (name, given) in copy.positions.iter().filter(|(_, given)| given.repeats > 0) {
            log(describe_repeats(stream, name, given.repeats));
        }
    }
    let totals = totals(accounts);
    session.out.status(format_args!(
        "Moved {totals}; publishers were paused for {pause:.1} s."
    ))?;
    Ok(session
        .out
        .status(format_args!("Send the clients to the new side now."))?)
}

/// Closes the originals and completes their copies, until nothing has changed meanwhile and both sides are equal.
async fn close_and_complete(accounts: &mut [Account], watch: &Watch, tally: &Tally) -> anyhow::Result<()> {
    let (mut comparisons, mut previous) = (0, Vec::new());
    loop {
        let (settled, quiet_for) = watch.close_and_settle(accounts, previous).await?;
        let steps = accounts.iter_mut().zip(&settled);
        try_join_all(steps.map(|(account, originals)| complete(account, originals, quiet_for, tally)))
            .await?;
        for (account, originals) in accounts.iter_mut().zip(&settled) {
            if !account.sides.new.is_nats_server {
                account.extend(originals, tally).await?;
                set_source_positions(account, originals, quiet_for).await?;
            }
        }
        let is_unchanged;
        (previous, is_unchanged) = watch.poll(accounts, &settled).await?;
        if !is_unchanged {
            continue;
        }
        let steps = accounts.iter_mut().zip(&previous);
        let differences = try_join_all(steps.map(|(account, latest)| compare::differences(account, latest)))
            .await?
            .concat();
        if differences.is_empty() {
            for (stream, origin) in settled.iter().flat_map(|all| unconfirmed_sources(all, quiet_for)) {
                log(format_args!(
                    "{stream} has not caught up with {origin}, and continues after its last stored copy"
                ));
            }
            return Ok(());
        }
        comparisons += 1;
        let differences = differences.join("; ");
        ensure!(
            comparisons < COMPARISONS_MAX,
            "{differences}. Stop what changes these on the old side, or leave them out with --exclude"
        );
        log(format_args!("Copying again: {differences}"));
    }
}

async fn complete(
    account: &mut Account,
    originals: &Originals,
    quiet_for: Duration,
    tally: &Tally,
) -> anyhow::Result<()> {
    if account.sides.new.is_nats_server {
        return backups::transfer(account, originals, quiet_for, tally).await;
    }
    account.prepare(originals.clone()).await?;
    account.copy(Pass::Final, tally).await
}

async fn set_source_positions(
    account: &mut Account,
    originals: &Originals,
    quiet_for: Duration,
) -> anyhow::Result<()> {
    let set = account.each(REQUESTS_MAX, async |sides, original, copy| {
        let positions = source_positions(original, originals, quiet_for).map(Option::unwrap_or_default);
        copy.set_source_positions(&sides.new, &positions.collect::<Vec<_>>())
            .await
    });
    set.await.map(drop)
}

/// Fails if a stream of the old side has taken a publish that its copy lacks, for example because an application has
/// updated its configuration and so reopened it.
async fn check_unchanged(account: &Account) -> anyhow::Result<()> {
    let unchecked = "the new side is open, but the old one could not be checked again";
    let later = account.originals().await.context(unchecked)?;
    let has_changed = async |original: &Original| {
        let (config, last_seq) = (original.config(), original.info.state.last_seq);
        let copy = account
            .streams
            .get(original.name())
            .and_then(|(_, copy)| copy.state());
        let Some(copied) = copy.filter(|_| !original.is_writable()).map(|copy| copy.last_seq) else {
            return Ok(true);
        };
        if config.subjects.is_empty() || copied >= last_seq {
            return Ok(false);
        }
        if origins(config).next().is_none() && !writes_itself(config) {
            return Ok(true);
        }
        let late = retry(async || published(&account.sides.old, original.name(), copied, last_seq, 1).await);
        anyhow::Ok(!late.await?.is_empty())
    };
    let steps = later
        .values()
        .map(async |original| Ok(has_changed(original).await?.then(|| original.name())));
    let changed: Vec<&str> = concurrently(REQUESTS_MAX, steps)
        .await
        .context(unchecked)?
        .into_iter()
        .flatten()
        .collect();
    ensure!(
        changed.is_empty(),
        "the new side is open, but {} was written or reopened on the old side after its last message was copied. Stop \
         what updates its configuration, such as NACK; then use --rollback, or send those messages again",
        first_few(changed.into_iter())
    );
    Ok(())
}
