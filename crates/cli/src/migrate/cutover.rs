//! The cutover.
//!
//! The order is what makes it safe: every original is closed, every copy is complete, and only then is the first copy opened.
//! Before that point a failure reopens the old side. After it, running the cutover again opens the rest.

use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail, ensure};
use futures_util::future::{select_all, try_join_all};
use natterjack_jsapi::stream::StreamConfig;
use tokio::signal::unix::{SignalKind, signal};

use super::account::{Account, totals};
use super::original::{Original, Originals, SETTLE_TIME};
use super::origins::{fed_from_outside, next_to_close, origins, source_positions, unconfirmed_sources};
use super::rollback::reopen;
use super::side::{REQUESTS_MAX, concurrently};
use super::tally::Tally;
use super::transfer::Pass;
use crate::session::{Session, sleep};
use crate::view::human::first_few;
use crate::view::output::log;

/// How long to wait for sources to show that they have caught up. Their origins send a heartbeat each second.
const SOURCES_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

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
    let started = Instant::now();
    let completed = tokio::select! {
        result = Box::pin(close_and_complete(accounts, tally)) => result,
        () = tokio::time::sleep(max_pause), if !is_resumed => Err(anyhow!("it took longer than --max-pause")),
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
    log("Counts and digests are equal; opening the new side");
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
    let totals = totals(accounts);
    session.out.status(format_args!(
        "Moved {totals}; publishers were paused for {pause:.1} s."
    ))?;
    Ok(session
        .out
        .status(format_args!("Send the clients to the new side now."))?)
}

/// Closes the originals and completes their copies, until a look afterwards finds that nothing has changed.
async fn close_and_complete(accounts: &mut [Account], tally: &Tally) -> anyhow::Result<()> {
    loop {
        let (settled, quiet_for) = close_and_settle(accounts).await?;
        let steps = accounts
            .iter_mut()
            .zip(&settled)
            .map(async |(account, originals)| {
                account.prepare(originals.clone()).await?;
                account.copy(Pass::Final, tally).await?;
                let set = account.each(REQUESTS_MAX, async |sides, original, copy| {
                    let positions = source_positions(original, originals, quiet_for);
                    copy.set_source_positions(
                        &sides.new,
                        &positions.map(Option::unwrap_or_default).collect::<Vec<_>>(),
                    )
                    .await
                });
                set.await
            });
        try_join_all(steps).await?;
        if marks(&look(accounts).await?) == marks(&settled) {
            for (stream, origin) in settled.iter().flat_map(|all| unconfirmed_sources(all, quiet_for)) {
                log(format_args!(
                    "{stream} has not caught up with {origin}, and continues after its last stored copy"
                ));
            }
            return Ok(());
        }
    }
}

async fn look(accounts: &[Account]) -> anyhow::Result<Vec<Originals>> {
    try_join_all(accounts.iter().map(Account::originals)).await
}

/// Closes all originals, and waits until they have stopped changing. Returns them, and for how long they had.
async fn close_and_settle(accounts: &[Account]) -> anyhow::Result<(Vec<Originals>, Duration)> {
    let (mut previous, mut since) = (None, Instant::now());
    loop {
        let quiet_for = since.elapsed();
        let seen = look(accounts).await?;
        let closes = accounts.iter().zip(&seen).flat_map(|(account, originals)| {
            let next = next_to_close(originals).into_iter();
            next.map(|original| original.close(&account.sides.old))
        });
        let closed = concurrently(REQUESTS_MAX, closes).await?.len();
        let all = seen.iter().flat_map(Originals::values);
        if closed < all.filter(|original| original.is_writable()).count() {
            // Republished messages are still on their way to the others.
            sleep(SETTLE_TIME).await;
        }
        let current = Some(marks(&seen));
        if closed > 0 || current != previous {
            (previous, since) = (current, Instant::now());
            continue;
        }
        let has_sources = seen
            .iter()
            .all(|all| unconfirmed_sources(all, quiet_for).next().is_none());
        if quiet_for >= if has_sources { SETTLE_TIME } else { SOURCES_TIMEOUT } {
            return Ok((seen, quiet_for));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// What must not change during the cutover: the streams, their configurations, that they are closed, and their last sequences.
fn marks(accounts: &[Originals]) -> Vec<(StreamConfig, bool, u64)> {
    let of_account = |originals: &Originals| {
        let fed = fed_from_outside(originals);
        let mark = |original: &Original| {
            let last_seq = if fed.contains(original.name()) {
                0
            } else {
                original.info.state.last_seq
            };
            (original.config().clone(), original.is_writable(), last_seq)
        };
        originals.values().map(mark).collect::<Vec<_>>()
    };
    accounts.iter().flat_map(of_account).collect()
}

/// Fails if a stream of the old side has taken a publish that its copy lacks, for example because an application has
/// updated its configuration and so reopened it.
async fn check_unchanged(account: &Account) -> anyhow::Result<()> {
    let later = account
        .originals()
        .await
        .context("the new side is open, but the old one could not be checked again")?;
    let has_changed = |original: &&Original| {
        let config = original.config();
        let adds_messages = origins(config).next().is_some()
            || config.allow_msg_schedules
            || config.subject_delete_marker_ttl.0 > 0;
        let copied = account
            .streams
            .get(original.name())
            .and_then(|(_, copy)| copy.state());
        original.is_writable()
            || (!adds_messages && copied.is_none_or(|copy| copy.last_seq < original.info.state.last_seq))
    };
    let changed: Vec<&str> = later.values().filter(has_changed).map(Original::name).collect();
    ensure!(
        changed.is_empty(),
        "the new side is open, but {} was written or reopened on the old side after its last message was copied",
        first_few(changed.into_iter())
    );
    Ok(())
}
