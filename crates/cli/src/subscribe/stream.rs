//! Reads a stream for `subscribe`, through an ephemeral or a durable consumer.

use std::time::Duration;

use anyhow::{Context as _, bail};
use serde_json::{Value, json};

use super::Printer;
use crate::pull::{self, Pull, delivery};
use crate::session::{Session, is_refusal, token};
use crate::view::output::note;

const BATCH: u64 = 100;
/// Default expiry of each pull request.
const PULL: Duration = Duration::from_secs(30);
const CONSUMER_NOT_FOUND: u16 = 10014;

pub(super) async fn run(session: &Session, printer: &mut Printer<'_>) -> anyhow::Result<()> {
    let args = &session.args;
    let stream = stream_of(session).await?;
    let (consumer, pending) = match args.filled("durable") {
        Some(name) => durable(session, &stream, name).await?,
        None => pull::reader(session, &stream, config(session)?).await?,
    };
    if !args.on("raw") && !args.given("dump") {
        note(format_args!("Subscribing to stream {stream}"));
    }
    let stops = args.on("terminate-at-end") || args.on("direct");
    if stops && pending == 0 {
        return Ok(());
    }
    let silence = args
        .duration("wait")?
        .filter(|wait| wait.0 > 0)
        .map(|wait| Duration::from_nanos(wait.as_u64()));
    let client = session.client().await?;
    let mut pull = Pull::new(session, &stream, &consumer).await?;
    'all: while printer.count < printer.limit {
        pull.ask(
            BATCH.min(printer.limit - printer.count),
            Some(silence.unwrap_or(PULL)),
        )
        .await?;
        let mut received = false;
        while let Some(message) = pull.next().await? {
            received = true;
            printer.print(client, &message).await?;
            let is_last = delivery(&message).is_some_and(|at| at.pending == 0);
            if printer.count >= printer.limit || (stops && is_last) {
                break 'all;
            }
        }
        if !received && silence.is_some() {
            break;
        }
    }
    if !args.given("durable") {
        pull::done(session, &stream, &consumer).await;
    }
    Ok(())
}

/// Returns the configuration of the stream being read.
pub(super) async fn config_of(session: &Session) -> anyhow::Result<Value> {
    let stream = stream_of(session).await?;
    let mut info = session
        .api(&format!("STREAM.INFO.{stream}"), &Value::Null)
        .await?;
    Ok(info["config"].take())
}

/// The stream named by `--stream`, or the one that stores the first subject.
async fn stream_of(session: &Session) -> anyhow::Result<String> {
    if let Some(stream) = session.args.filled("stream") {
        return Ok(token(stream)?.to_owned());
    }
    let subject = session
        .args
        .all("subjects")
        .first()
        .context("specify a stream with --stream, or one of its subjects")?;
    let streams = session
        .pages("STREAM.NAMES", json!({"subject": subject}), "streams")
        .await?;
    match streams.as_slice() {
        [one] => Ok(one.as_str().unwrap_or_default().to_owned()),
        [] => bail!("no stream listens on subject {subject:?}"),
        _ => bail!("several streams match subject {subject:?}; choose one with --stream"),
    }
}

/// Builds the consumer's configuration from the flags: where to start, and which messages to deliver.
fn config(session: &Session) -> anyhow::Result<Value> {
    let args = &session.args;
    let mut config = if let Some(seq) = args.count("start-sequence")? {
        json!({"deliver_policy": "by_start_sequence", "opt_start_seq": seq.max(1)})
    } else if let Some(time) = args.when("since")? {
        json!({"deliver_policy": "by_start_time", "opt_start_time": time.to_string()})
    } else if args.on("last") {
        json!({"deliver_policy": "last"})
    } else if args.on("last-per-subject") {
        json!({"deliver_policy": "last_per_subject"})
    } else if args.on("new") {
        json!({"deliver_policy": "new"})
    } else {
        json!({"deliver_policy": "all"})
    };
    if args.on("headers-only") {
        config["headers_only"] = true.into();
    }
    pull::filters(&mut config, args.all("subjects"));
    if config["deliver_policy"] == "last_per_subject" && args.all("subjects").is_empty() {
        config["filter_subject"] = ">".into();
    }
    Ok(config)
}

/// Looks up the durable consumer `name`, creating it if needed. Returns its name and pending count.
async fn durable(session: &Session, stream: &str, name: &str) -> anyhow::Result<(String, u64)> {
    let info = session
        .api(&format!("CONSUMER.INFO.{stream}.{}", token(name)?), &Value::Null)
        .await;
    let info = match info {
        Err(error) if is_refusal(&error, CONSUMER_NOT_FOUND) => {
            let mut config = config(session)?;
            config["durable_name"] = name.into();
            config["name"] = name.into();
            config["ack_policy"] = if session.args.on("ack") {
                "explicit"
            } else {
                "none"
            }
            .into();
            config["replay_policy"] = "instant".into();
            let body = json!({"stream_name": stream, "config": config, "action": "create"});
            session
                .api(&format!("CONSUMER.CREATE.{stream}.{name}"), &body)
                .await?
        }
        info => info?,
    };
    if info["config"]["deliver_subject"]
        .as_str()
        .is_some_and(|subject| !subject.is_empty())
    {
        bail!("consumer {name} is a push consumer; use `consumer sub` to receive its messages");
    }
    Ok((name.to_owned(), info["num_pending"].as_u64().unwrap_or(0)))
}
