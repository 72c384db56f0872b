//! Returns the old side to what it was before a cutover.

mod progress;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, ensure};
use futures_util::future::try_join_all;
use natterjack_jsapi::consumer::ConsumerInfo;
use natterjack_jsapi::extensions::incoming::is_incoming;
use natterjack_jsapi::stream::Retention;
use serde_json::{Value, json};

use super::consumers::pause;
use super::original::{Original, SETTLE_TIME};
use super::plan::accounts::is_system;
use super::side::{REQUESTS_MAX, Side, concurrently, retry};
use crate::session::{Session, sleep};
use crate::view::human::{first_few, plural};
use crate::view::output::log;

/// Opens the stream `name` if it is closed, and resumes its consumers. Returns whether there was anything to do.
async fn reopen_one(old: &Side, name: &str) -> anyhow::Result<bool> {
    let Some(original) = Original::get(old, name).await? else {
        return Ok(false);
    };
    if original.is_closed {
        original.reopen(old).await?;
    }
    let has_consumers = original.info.state.consumer_count > 0;
    Ok((has_consumers && pause::resume(old, name).await? > 0) | original.is_closed)
}

/// Opens all closed streams, resumes their consumers, and returns their number. One that is offline does not delay the others.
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
    let (mut sides, mut targets) = (Vec::new(), Vec::new());
    for (position, address) in from.iter().enumerate() {
        let old = Side::open(session, "old", address).await?;
        if !is_system(&old).await? {
            sides.push(old);
            targets.push(to.get(position));
        }
    }
    if !session.args.is_on("force") {
        let resets = check_unused(session, &sides, &targets).await;
        let resets = resets.context("nothing was changed; --force reopens the old side regardless")?;
        concurrently(REQUESTS_MAX, resets.iter().map(Reset::run)).await?;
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

/// Moves a consumer of the old side past what its copy has finished.
struct Reset<'a> {
    old: &'a Side,
    stream: String,
    is_work_queue: bool,
    consumer: ConsumerInfo,
    next: u64,
}

impl Reset<'_> {
    async fn run(&self) -> anyhow::Result<()> {
        let (stream, consumer, next) = (&self.stream, &self.consumer.name, self.next);
        let send = async |call: String, body: Value| {
            retry(async || self.old.request(&call, body.to_string().as_bytes()).await).await
        };
        send(
            format!("CONSUMER.RESET.{stream}.{consumer}"),
            json!({"seq": next}),
        )
        .await?;
        // A reset leaves the finished jobs in the queue, where a later consumer would get them.
        let filters = self.consumer.config.filters_or_all().into_iter();
        for filter in filters.filter(|_| self.is_work_queue && next > 1) {
            let purged = send(
                format!("STREAM.PURGE.{stream}"),
                json!({"filter": filter, "seq": next}),
            )
            .await;
            if let Err(error) = purged {
                log(format_args!(
                    "The jobs of {consumer} before sequence {next} stay in {stream}: {error:#}"
                ));
            }
        }
        log(format_args!(
            "Consumer {consumer} of {stream} continues at sequence {next}, as on the new side"
        ));
        Ok(())
    }
}

/// Fails if applications have done something on the new side that the old one would not know.
async fn check_unused<'a>(
    session: &Session,
    sides: &'a [Side],
    targets: &[Option<&String>],
) -> anyhow::Result<Vec<Reset<'a>>> {
    let (mut losses, mut resets, mut open) = (Vec::new(), Vec::new(), Vec::new());
    for (old, address) in sides.iter().zip(targets) {
        let new = Side::open(session, "new", address.context("each --from needs one --to")?).await?;
        let originals = Original::get_all(old, &session.args.list("exclude")).await?;
        if !originals.values().any(|original| original.is_closed) {
            continue;
        }
        let steps = originals.values().map(async |original| {
            Ok((
                original.name(),
                retry(async || progress::of_stream(old, &new, original).await).await?,
            ))
        });
        let progresses = concurrently(REQUESTS_MAX, steps).await?;
        if progresses.iter().any(|(_, progress)| progress.is_open) {
            let known = [session.args.list("exclude"), originals.keys().cloned().collect()].concat();
            let mut others = Original::get_all(&new, &known).await?;
            others.retain(|_, other| other.info.state.messages > 0 && !is_incoming(other.config()));
            let describe =
                |other: &Original| progress::describe_added(other.name(), other.info.state.messages);
            losses.extend(others.values().map(describe));
            // A cutover opens no copy before all exist.
            let deleted = progresses.iter().filter(|(_, progress)| progress.is_deleted);
            losses.extend(deleted.map(|(name, _)| format!("stream {name} was deleted on the new side")));
        }
        for (stream, progress) in progresses {
            open.extend(progress.is_open.then(|| stream.to_owned()));
            losses.extend(progress.losses);
            let reset = |(consumer, next)| Reset {
                old,
                stream: stream.to_owned(),
                is_work_queue: originals[stream].config().retention == Retention::WorkQueue,
                consumer,
                next,
            };
            resets.extend(progress.resets.into_iter().map(reset));
        }
    }
    losses.sort_unstable();
    ensure!(losses.is_empty(), "{}", losses.join("; "));
    if !open.is_empty() {
        log(format_args!(
            "Before the next attempt, delete the opened streams on the new side: {}",
            first_few(open.iter().map(String::as_str))
        ));
    }
    Ok(resets)
}
