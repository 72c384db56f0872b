//! Returns the old side to what it was before a cutover.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, ensure};
use futures_util::future::try_join_all;
use natterjack_jsapi::extensions::incoming::is_incoming;

use super::original::{Original, SETTLE_TIME, stream_info};
use super::side::{REQUESTS_MAX, Side, concurrently, retry};
use crate::session::{Session, sleep};
use crate::view::human::{first_few, plural};
use crate::view::output::log;

/// Opens the stream `name` if it is closed, and returns whether it was.
async fn reopen_one(old: &Side, name: &str) -> anyhow::Result<bool> {
    match Original::get(old, name).await? {
        Some(original) if original.is_closed => original.reopen(old).await.map(|()| true),
        _ => Ok(false),
    }
}

/// Opens all closed streams, and returns their number. One that is offline does not delay the others.
pub(super) async fn reopen(old: &Side) -> anyhow::Result<usize> {
    let mut reopened = BTreeSet::new();
    retry(async || {
        loop {
            // A request to close a stream may still be on its way.
            sleep(SETTLE_TIME).await;
            let steps = old
                .stream_names()
                .await?
                .into_iter()
                .map(async |name| Ok((reopen_one(old, &name).await, name)));
            let (mut has_changed, mut failures) = (false, BTreeMap::new());
            for (result, name) in concurrently(REQUESTS_MAX, steps).await? {
                match result {
                    Ok(false) => {}
                    Ok(true) => {
                        has_changed = true;
                        reopened.insert(name);
                    }
                    Err(error) => drop(failures.insert(name, error)),
                }
            }
            if !has_changed {
                let names = first_few(failures.keys().map(String::as_str));
                let first = failures.into_values().next();
                return first
                    .map_or(Ok(reopened.len()), Err)
                    .context(format!("all streams are open, except perhaps {names}"));
            }
        }
    })
    .await
}

pub(super) async fn run(session: &Session) -> anyhow::Result<()> {
    let (from, to) = (session.args.all("from"), session.args.all("to"));
    let mut sides = Vec::new();
    for address in from {
        sides.push(Side::open(session, "old", address).await?);
    }
    if !session.args.is_on("force") {
        ensure!(
            from.len() == to.len(),
            "each --from needs one --to; --force reopens the old side without a look at the new one"
        );
        for (old, address) in sides.iter().zip(to) {
            check_unused(session, old, address)
                .await
                .context("nothing was changed; --force reopens the old side regardless")?;
        }
    }
    let count = try_join_all(sides.iter().map(reopen))
        .await?
        .into_iter()
        .sum::<usize>();
    if count == 0 {
        return Ok(session
            .out
            .status(format_args!("No stream of --from was closed."))?);
    }
    Ok(session.out.status(format_args!(
        "Reopened {}; the old side takes publishes.",
        plural(count, "stream")
    ))?)
}

/// Fails if the new side has taken publishes that the old one lacks.
async fn check_unused(session: &Session, old: &Side, address: &str) -> anyhow::Result<()> {
    let new = Side::open(session, "new", address).await?;
    let originals = Original::get_all(old, &session.args.list("exclude")).await?;
    let steps = originals
        .values()
        .filter(|original| original.is_closed)
        .map(async |original| {
            let copy = retry(async || stream_info(&new, original.name(), "").await).await?;
            let open = copy.filter(|(copy, _)| !is_incoming(&copy.config));
            let is_ahead = |last_seq| last_seq > original.info.state.last_seq;
            ensure!(
                !open
                    .as_ref()
                    .is_some_and(|(copy, _)| is_ahead(copy.state.last_seq)),
                "stream {} has messages on the new side that the old one lacks",
                original.name()
            );
            Ok(open.map(|_| original.name()))
        });
    let open: Vec<&str> = concurrently(REQUESTS_MAX, steps)
        .await?
        .into_iter()
        .flatten()
        .collect();
    if !open.is_empty() {
        log(format_args!(
            "Before the next attempt, delete the opened streams on the new side: {}",
            first_few(open.into_iter())
        ));
    }
    Ok(())
}
