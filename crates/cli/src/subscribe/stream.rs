//! Reads a stream for `subscribe`, through an ephemeral or a durable consumer.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use natterjack_jsapi::consumer::ConsumerInfo;
use natterjack_jsapi::stream::StreamInfo;
use serde_json::{Value, json};

use super::Printer;
use crate::jetstream::pull::{self, Pull, parse_metadata};
use crate::session::{Session, is_api_error, validate_name};
use crate::typed::lenient;
use crate::view::output::log;

const BATCH: u64 = 100;
/// Default expiry of each pull request.
const PULL_EXPIRY: Duration = Duration::from_secs(30);
const CONSUMER_NOT_FOUND: u16 = 10014;

pub(super) async fn run(session: &Session, printer: &mut Printer<'_>) -> anyhow::Result<()> {
    let args = &session.args;
    let stream = stream_of(session).await?;
    if let Some(last_seq) = direct_start(session, &stream).await? {
        if !args.is_on("raw") && !args.given("dump") {
            log(format_args!("Subscribing to stream {stream} with direct gets"));
        }
        return super::direct::run(session, printer, &stream, last_seq).await;
    }
    let (consumer, pending) = match args.non_empty("durable") {
        Some(name) => durable(session, &stream, name).await?,
        None => pull::create_ephemeral(session, &stream, config(session)?).await?,
    };
    if !args.is_on("raw") && !args.given("dump") {
        log(format_args!("Subscribing to stream {stream}"));
    }
    let stop_at_end = args.is_on("terminate-at-end");
    let is_at_end = stop_at_end && pending == 0;
    let idle_timeout = args
        .duration("wait")?
        .filter(|wait| wait.0 > 0)
        .map(|wait| Duration::from_nanos(wait.as_u64()));
    let client = session.client().await?;
    let mut pull = Pull::new(session, &stream, &consumer).await?;
    'all: while !is_at_end && !printer.is_done() {
        pull.request(
            BATCH.min(printer.limit - printer.count),
            Some(idle_timeout.unwrap_or(PULL_EXPIRY)),
        )
        .await?;
        let mut received = false;
        while let Some(message) = pull.next().await? {
            received = true;
            printer.print(client, &(&message).into()).await?;
            let is_last = parse_metadata(&message).is_some_and(|metadata| metadata.pending == 0);
            if printer.is_done() || (stop_at_end && is_last) {
                break 'all;
            }
        }
        if !received && idle_timeout.is_some() {
            break;
        }
    }
    if !args.given("durable") {
        pull::delete_ephemeral(session, &stream, &consumer).await;
    }
    Ok(())
}

/// Returns the stream's last sequence if it is to be read with direct gets: on request, and where a consumer would
/// affect which messages the stream keeps.
async fn direct_start(session: &Session, stream: &str) -> anyhow::Result<Option<u64>> {
    let is_requested = session.args.is_on("direct");
    if session.args.given("durable") {
        ensure!(
            !is_requested,
            "--direct uses no consumer, so it cannot be combined with --durable"
        );
        return Ok(None);
    }
    let info = match crate::stream::info(session, stream).await {
        // A user may be allowed to consume a stream, but not to read its info.
        Err(_) if !is_requested => return Ok(None),
        info => info?,
    };
    let StreamInfo { config, state, .. } = lenient(&info);
    let is_allowed = config.allow_direct;
    ensure!(
        is_allowed || !is_requested,
        "stream {stream} does not allow direct gets; see `stream edit --allow-direct`"
    );
    let is_direct = is_allowed && (is_requested || crate::stream::retains_by_consumers(&info));
    Ok(is_direct.then_some(state.last_seq))
}

/// Returns the configuration of the stream being read.
pub(super) async fn stream_config(session: &Session) -> anyhow::Result<Value> {
    let stream = stream_of(session).await?;
    let mut info = session
        .api(&format!("STREAM.INFO.{stream}"), &Value::Null)
        .await?;
    Ok(info["config"].take())
}

/// The stream named by `--stream`, or the one that stores the first subject.
async fn stream_of(session: &Session) -> anyhow::Result<String> {
    if let Some(stream) = session.args.non_empty("stream") {
        return Ok(validate_name(stream)?.to_owned());
    }
    let subject = session
        .args
        .all("subjects")
        .first()
        .context("specify a stream with --stream, or one of its subjects")?;
    crate::stream::storing(session, subject).await
}

/// Builds the consumer's configuration from the flags: where to start, and which messages to deliver.
fn config(session: &Session) -> anyhow::Result<Value> {
    let args = &session.args;
    let mut config = if let Some(seq) = args.count("start-sequence")? {
        json!({"deliver_policy": "by_start_sequence", "opt_start_seq": seq.max(1)})
    } else if let Some(time) = args.time("since")? {
        json!({"deliver_policy": "by_start_time", "opt_start_time": time.to_string()})
    } else if args.is_on("last") {
        json!({"deliver_policy": "last"})
    } else if args.is_on("last-per-subject") {
        json!({"deliver_policy": "last_per_subject"})
    } else if args.is_on("new") {
        json!({"deliver_policy": "new"})
    } else {
        json!({"deliver_policy": "all"})
    };
    if args.is_on("headers-only") {
        config["headers_only"] = true.into();
    }
    pull::set_filters(&mut config, args.all("subjects"));
    if config["deliver_policy"] == "last_per_subject" && args.all("subjects").is_empty() {
        config["filter_subject"] = ">".into();
    }
    Ok(config)
}

/// Looks up the durable consumer `name`, creating it if needed. Returns its name and pending count.
async fn durable(session: &Session, stream: &str, name: &str) -> anyhow::Result<(String, u64)> {
    let info = session
        .api(
            &format!("CONSUMER.INFO.{stream}.{}", validate_name(name)?),
            &Value::Null,
        )
        .await;
    let info = match info {
        Err(error) if is_api_error(&error, CONSUMER_NOT_FOUND) => {
            let mut config = config(session)?;
            config["durable_name"] = name.into();
            config["name"] = name.into();
            config["ack_policy"] = if session.args.is_on("ack") {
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
    let info: ConsumerInfo = lenient(&info);
    if !info.config.deliver_subject.is_empty() {
        bail!("consumer {name} is a push consumer; use `consumer sub` to receive its messages");
    }
    Ok((name.to_owned(), info.num_pending))
}
