//! `tier restore`. The server answers only when the restore is complete, and forgets the request when its leader changes.
//! So the request is repeated, which continues the restore, and an answer to any of the repeats counts.

use std::collections::{HashMap, VecDeque};
use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use natterjack_client::Message;
use natterjack_jsapi::errors::STREAM_NAME_EXIST;
use natterjack_jsapi::extensions::tier::{FENCED, SavedStream, SavedStreams, TIER_RESTORE};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use crate::input::fields;
use crate::session::{NO_META_LEADER, NoJetStream, Session, is_api_error, parse_response};
use crate::typed::from_value;
use crate::view::output::log;
use crate::view::progress::{Progress, Unit};
use crate::view::{Cell, Table, human};

/// Time without an answer after which the request is repeated: at first, and at most.
const REPEAT_INTERVAL: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(60));
/// Delay after a temporary error.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Temporary errors in a row that end the command.
const RETRIES_MAX: u32 = 60;
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Most streams that one poll asks for their progress.
const POLLED_MAX: usize = 16;

/// A request with the tier, and those of the arguments `keys` that are given.
pub(super) fn selection(session: &Session, keys: &[&str]) -> anyhow::Result<Value> {
    let args = &session.args;
    let mut request = json!({"tier": args.require("tier")?});
    for &key in keys {
        match args.text(key) {
            // An unset shell variable must not widen the request to all streams.
            Some("") => bail!("the {key} is empty"),
            Some(value) => request[key] = value.into(),
            None => {}
        }
    }
    Ok(request)
}

/// The fields of the saved configurations that the flags change.
fn changes(session: &Session) -> anyhow::Result<Value> {
    let args = &session.args;
    let mut config = args
        .non_empty("config")
        .map_or_else(|| Ok(json!({})), fields::from_file)?;
    if !config.is_object() || !matches!(config["placement"], Value::Null | Value::Object(_)) {
        bail!("--config must be a JSON object, and so must its placement");
    }
    if args.given("cluster") {
        config["placement"]["cluster"] = args.string("cluster").into();
    }
    if args.given("tag") {
        config["placement"]["tags"] = args
            .list("tag")
            .into_iter()
            .filter(|tag| !tag.is_empty())
            .collect();
    }
    if let Some(replicas) = args.number("replicas")? {
        config["num_replicas"] = replicas.into();
    }
    if let Some(bytes) = args.size("max-bytes")? {
        config["max_bytes"] = bytes.into();
    }
    Ok(config)
}

/// A limit that is too low deletes messages, and the next save also takes them from the tier.
fn confirm_limits(session: &Session, config: &Value) -> anyhow::Result<()> {
    let describe = |field: &str| {
        let limit = config[field].as_u64().filter(|limit| *limit > 0)?;
        Some(match field {
            "max_bytes" => human::bytes(limit),
            "max_age" => format!("an age of {:?}", Duration::from_nanos(limit)),
            _ => format!("{field} {limit}"),
        })
    };
    let fields = ["max_bytes", "max_msgs", "max_age", "max_msgs_per_subject"];
    match Vec::from_iter(fields.into_iter().filter_map(describe)).join(" or ") {
        limits if limits.is_empty() => Ok(()),
        limits => session.confirm(&format!(
            "delete each stream's messages beyond {limits}, also from the tier"
        )),
    }
}

fn print(session: &Session, streams: &[SavedStream]) -> anyhow::Result<()> {
    let mut table = Table::new("Restored Streams", &[&super::COLUMNS[..], &["Result"]].concat());
    for saved in streams {
        let result = if saved.existed {
            "already there"
        } else {
            "restored"
        };
        table.row(super::cells(saved).into_iter().chain([Cell::from(result)]));
    }
    session.out.table(&table)?;
    if streams.iter().any(|saved| saved.inherited) {
        log(
            "The objects with offloaded messages are kept, since the cluster that saved them may still read them. \
             Once it is gone for good, run this command with --take-over",
        );
    }
    Ok(())
}

pub(super) async fn run(session: &Session) -> anyhow::Result<()> {
    let (args, config) = (&session.args, changes(session)?);
    let mut request = selection(session, &["account", "stream", "id"])?;
    let is_changed = config != json!({});
    if is_changed {
        confirm_limits(session, &config)?;
        request["config"] = config;
    }
    if args.is_on("take-over") {
        request["take_over"] = true.into();
    }
    let mut streams = super::list(session).await?;
    streams.retain(|saved| {
        let fields = [
            ("account", &saved.account),
            ("stream", &saved.stream),
            ("id", &saved.id),
        ];
        fields
            .iter()
            .all(|(key, value)| args.text(key).is_none_or(|wanted| wanted == *value))
    });
    let total = streams
        .iter()
        .map(|saved| saved.saved_seq)
        .fold(0, u64::saturating_add);
    // The system account cannot ask about the streams of other accounts.
    let can_watch = !session.client().await?.server_info().acc_is_sys;
    let progress = Progress::new(can_watch && args.is_on("progress"), total, Unit::Messages);
    let restored = tokio::select! {
        restored = wait(session, TIER_RESTORE, &request, &streams) => restored?.streams,
        never = watch(session, &streams, &progress), if can_watch => match never {},
    };
    progress.complete();
    if is_changed && restored.iter().any(|saved| saved.existed) {
        log("Streams that were already there keep their settings; `stream edit` changes them");
    }
    ensure!(
        restored.iter().any(|saved| !saved.existed || saved.saved_seq > 0),
        "nothing was restored: the tier has no stream, or only empty ones that are here already. If you expected more, \
         check its url, and that its disk is mounted"
    );
    print(session, &restored)?;
    check_current(&restored, &streams)?;
    verify(session, &restored).await?;
    check_complete(&restored)
}

/// Has the servers read the offloaded messages of the `restored` streams, which are in use meanwhile.
async fn verify(session: &Session, restored: &[SavedStream]) -> anyhow::Result<()> {
    let bytes = restored.iter().map(|saved| saved.offloaded_bytes);
    let bytes @ 1.. = bytes.fold(0, u64::saturating_add) else {
        return Ok(());
    };
    let size = human::bytes(bytes);
    if !session.args.is_on("verify") {
        log(format_args!("{size} of offloaded messages were not verified"));
        return Ok(());
    }
    session.out.flush()?;
    log(format_args!(
        "All streams are open, and applications can start. Verifying {size} of offloaded messages; --no-verify skips that"
    ));
    let mut request = selection(session, &["account", "stream", "id"])?;
    request["verify"] = true.into();
    wait(session, TIER_RESTORE, &request, &[]).await.map(drop)
}

/// Fails if `--drop-lost` has let a stream open without some of its saved messages.
fn check_complete(restored: &[SavedStream]) -> anyhow::Result<()> {
    let describe = |saved: &SavedStream| {
        let count = human::plural(human::count(saved.missing.into()), "saved message");
        format!("{} > {} lacks {count}", saved.account, saved.stream)
    };
    let lacking = Vec::from_iter(restored.iter().filter(|saved| saved.missing > 0).map(describe));
    ensure!(
        lacking.is_empty(),
        "all streams are open, but {}. These were dropped as lost; publish them again if you have them",
        lacking.join(", ")
    );
    Ok(())
}

/// Fails if a stream of an earlier drill is older than the copy in its tier, which was `listed` before this restore began.
fn check_current(restored: &[SavedStream], listed: &[SavedStream]) -> anyhow::Result<()> {
    let saved_at = HashMap::<_, _>::from_iter(listed.iter().map(|saved| (&saved.id, saved.saved_time.0)));
    let is_outdated = |own: &&SavedStream| {
        own.existed && own.read_only && saved_at.get(&own.id).is_some_and(|at| *at > own.saved_time.0)
    };
    let outdated = Vec::from_iter(restored.iter().filter(is_outdated));
    ensure!(
        outdated.is_empty(),
        "the tier has a later state of streams that were restored earlier: {}; delete them here to restore that",
        super::names(outdated.into_iter())
    );
    Ok(())
}

fn outcome(reply: Option<Message>) -> anyhow::Result<Value> {
    let reply = reply.context("the connection was lost; the same command continues")?;
    if reply.status().is_some() {
        bail!(NoJetStream);
    }
    parse_response(reply.payload())
}

/// Sends `request` to `call` until it succeeds, or fails for good. For a restore, it selects the saved `streams`.
pub(super) async fn wait(
    session: &Session,
    call: &str,
    request: &Value,
    streams: &[SavedStream],
) -> anyhow::Result<SavedStreams> {
    let client = session.client().await?;
    let (subject, inbox) = (
        format!("{}{call}", session.context.api_prefix()),
        client.new_inbox(),
    );
    let mut replies = client.subscribe(&inbox).await?;
    let (started, mut interval, mut retries, mut is_repeat) = (Instant::now(), REPEAT_INTERVAL.0, 0, false);
    loop {
        client
            .publish_request(&subject, &inbox, request.to_string())
            .await?;
        let answer = async {
            loop {
                match outcome(replies.next().await) {
                    // The server still works on the earlier repeats.
                    Err(error)
                        if is_api_error(&error, NO_META_LEADER) && error.to_string().contains("too many") => {
                    }
                    outcome => return outcome,
                }
            }
        };
        match timeout(interval, answer).await {
            Ok(Ok(response)) => return from_value(&response),
            Ok(Err(error)) if is_repeat && is_api_error(&error, STREAM_NAME_EXIST.err_code) => {
                // The first request may have completed the restore just before this retry.
                if let Ok(Ok(response)) = timeout(RETRY_DELAY, replies.next()).await.map(outcome) {
                    return from_value(&response);
                }
                return Ok(vec![restored(session, streams).await.ok_or(error)?].into());
            }
            Ok(Err(error)) if error.is::<NoJetStream>() || is_api_error(&error, NO_META_LEADER) => {
                retries += 1;
                if retries == RETRIES_MAX {
                    return Err(error.context("it is not complete; the same command continues it"));
                } else if retries == 1 {
                    log(format_args!("Retrying: {error:#}"));
                }
                sleep(RETRY_DELAY).await;
            }
            Ok(Err(error)) => return Err(error),
            Err(_) => {
                if session.args.is_on("progress") {
                    log(format_args!(
                        "Still working after {} s",
                        started.elapsed().as_secs()
                    ));
                }
                (interval, retries) = ((interval * 2).min(REPEAT_INTERVAL.1), 0);
            }
        }
        is_repeat = true;
    }
}

/// The `selected` stream, if the account's stream is complete from it. Among several, the server restores none: the
/// stream is then one that an application has created.
async fn restored(session: &Session, selected: &[SavedStream]) -> Option<SavedStream> {
    let [saved] = selected else { return None };
    let status = super::status(session, &saved.stream).await?;
    let is_complete =
        status.id == saved.id && status.state != FENCED && status.saved_time.0 >= saved.saved_time.0;
    is_complete.then(|| saved.clone())
}

/// Advances `progress`, and reports why a stream is stuck.
async fn watch(session: &Session, streams: &[SavedStream], progress: &Progress) -> Infallible {
    // Each unfinished stream with its last sequence and error so far.
    let mut open: VecDeque<_> = streams.iter().map(|saved| (saved, 0, String::new())).collect();
    loop {
        sleep(POLL_INTERVAL).await;
        for _ in 0..open.len().min(POLLED_MAX) {
            let Some((saved, mut done, mut error)) = open.pop_front() else {
                break;
            };
            if let Some(status) = super::status(session, &saved.stream).await {
                let is_open = matches!(status.activity.as_str(), "restoring" | "opening");
                let reached = if is_open {
                    status.last_seq.min(saved.saved_seq)
                } else {
                    saved.saved_seq
                };
                progress.add(reached.saturating_sub(done));
                done = done.max(reached);
                if !is_open {
                    continue;
                }
                if status.error != error && !status.error.is_empty() {
                    log(format_args!("Stream {} waits: {}", saved.stream, status.error));
                }
                error = status.error;
            }
            open.push_back((saved, done, error));
        }
    }
}
