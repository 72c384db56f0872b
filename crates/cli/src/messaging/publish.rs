//! `publish`: publishes core NATS or JetStream messages. A message is reported as published only after the server has
//! processed it without an error.

use std::borrow::Cow;
use std::io::{BufRead, IsTerminal, Read};
use std::time::Duration;

use anyhow::{Context as _, bail};
use natterjack_client::jetstream::PubAck;
use natterjack_client::{Client, Events, HeaderBlock};
use natterjack_jsapi::headers;
use serde_json::{Value, json};

use crate::input::values::{self, now};
use crate::messaging::template::{self, Values};
use crate::session::{Session, parse_response, sleep, take_server_error};
use crate::typed::lenient;
use crate::view::human;
use crate::view::output::log;
use crate::view::progress::{Progress, Unit};
use crate::{ids, jetstream};

/// Above this many messages, a progress bar replaces the per-message lines.
const LINES_MAX: u64 = 20;
/// Maximum messages in an atomic batch.
const BATCH_MAX: usize = 1000;

/// Reads the payloads from the argument `name` or from standard input.
pub(crate) fn payloads(session: &Session, name: &str) -> anyhow::Result<Vec<Vec<u8>>> {
    let args = &session.args;
    let stdin = std::io::stdin();
    let reads_stdin = args.is_on("force-stdin") || (!args.given(name) && !stdin.is_terminal());
    if !reads_stdin {
        return Ok(vec![args.string(name).into_bytes()]);
    }
    let mut input = stdin.lock();
    if args.text("send-on") == Some("newline") {
        return Ok(input.split(b'\n').collect::<Result<_, _>>()?);
    }
    let mut payload = Vec::new();
    input.read_to_end(&mut payload)?;
    Ok(vec![payload])
}

/// Expands template placeholders, unless templates are disabled or the payload is not UTF-8.
pub(crate) fn expand_payload(session: &Session, payload: &[u8], values: &Values<'_>) -> Vec<u8> {
    match std::str::from_utf8(payload) {
        Ok(text) if session.args.switch("templates") != Some(false) => {
            template::expand(text, values).into_bytes()
        }
        _ => payload.to_vec(),
    }
}

/// The headers for one message: `constant`, unless the headers contain placeholders to expand.
pub(crate) fn headers_for<'a>(
    session: &Session,
    constant: &'a HeaderBlock,
    values: &Values<'_>,
) -> anyhow::Result<Cow<'a, HeaderBlock>> {
    let args = &session.args;
    let is_constant = args.all("header").iter().all(|header| !header.contains("{{"));
    if is_constant || args.switch("templates") == Some(false) {
        return Ok(Cow::Borrowed(constant));
    }
    let mut headers = args.headers_with(|text| template::expand(text, values))?;
    schedule(session, &mut headers)?;
    Ok(Cow::Owned(headers))
}

/// Runs the command.
pub(crate) async fn run(session: &Session) -> anyhow::Result<()> {
    let args = &session.args;
    let mut headers = args.headers()?;
    let is_scheduled = schedule(session, &mut headers)?;
    let payloads = payloads(session, "body")?;
    if args.is_on("atomic") {
        return batch(session, &headers, &payloads).await;
    }
    let is_stored = args.is_on("jetstream") || is_scheduled;
    let count = args.count("count")?.unwrap_or(1).max(1);
    let total = count * payloads.len() as u64;
    let verbose = !args.is_on("quiet") && total <= LINES_MAX;
    let progress = Progress::new(!args.is_on("quiet") && !verbose, total, Unit::Messages);
    let time = |flag| -> anyhow::Result<Duration> {
        Ok(Duration::from_nanos(
            args.duration(flag)?.map_or(0, |time| time.as_u64()),
        ))
    };
    let (delay, jitter) = (time(SLEEP_FLAG)?, time("jitter")?);
    let client = session.client().await?;
    let mut events = client.events();
    let mut number = 0;
    for payload in &payloads {
        for _ in 0..count {
            number += 1;
            if number > 1 {
                sleep(delay + jitter.mul_f64(rand::random())).await;
            }
            let values = Values {
                count: number,
                ..Values::default()
            };
            let subject = template::expand(args.require("subject")?, &values);
            let payload = expand_payload(session, payload, &values);
            let headers = headers_for(session, &headers, &values)?;
            if is_stored {
                publish_to_stream(session, &subject, &headers, &payload, verbose).await?;
            } else {
                send(session, &subject, &headers, &payload).await?;
                if verbose || number == total {
                    flush_and_check(client, &mut events).await?;
                }
                if verbose {
                    report_published(session, &subject, payload.len(), None)?;
                }
            }
            progress.add(1);
        }
    }
    if session.out.json && !verbose && !args.is_on("quiet") {
        session.out.json_line(&json!({"messages": total}))?;
    }
    Ok(())
}

/// Publishes a core NATS message without flushing.
async fn send(session: &Session, subject: &str, headers: &HeaderBlock, payload: &[u8]) -> anyhow::Result<()> {
    let client = session.client().await?;
    match session.args.non_empty("reply") {
        Some(reply) => {
            client
                .publish_request_with_headers(subject, reply, headers, payload)
                .await?
        }
        None => client.publish_with_headers(subject, headers, payload).await?,
    }
    Ok(())
}

/// Flushes the connection, and fails if the server rejected a message.
async fn flush_and_check(client: &Client, events: &mut Events) -> anyhow::Result<()> {
    client.flush().await?;
    match take_server_error(events) {
        Some(error) => bail!("the server rejected the message: {error}"),
        None => Ok(()),
    }
}

/// Name of the flag for the delay between messages.
pub(crate) const SLEEP_FLAG: &str = "sleep";

/// Publishes a message and waits until a stream has stored it.
async fn publish_to_stream(
    session: &Session,
    subject: &str,
    headers: &HeaderBlock,
    payload: &[u8],
    verbose: bool,
) -> anyhow::Result<()> {
    let reply = jetstream::publish::request(session, subject, headers, payload).await?;
    let ack = parse_response(reply.payload())?;
    if verbose {
        report_published(session, subject, payload.len(), Some(&ack))?;
    }
    Ok(())
}

/// Reports a published message, and its publish ack if there is one.
fn report_published(
    session: &Session,
    subject: &str,
    bytes: usize,
    ack: Option<&Value>,
) -> anyhow::Result<()> {
    if session.out.json {
        let mut report = json!({"subject": subject, "bytes": bytes});
        let ack = ack.and_then(Value::as_object).into_iter().flatten();
        for (key, value) in ack {
            report[key] = value.clone();
        }
        return Ok(session.out.json_line(&report)?);
    }
    log(format_args!(
        "Published {} to {subject:?}",
        human::plural(bytes, "byte")
    ));
    if let Some(ack) = ack {
        log(format_ack(&lenient(ack)));
    }
    Ok(())
}

/// Formats a publish ack.
fn format_ack(ack: &PubAck) -> String {
    let sequence = human::count(ack.seq.into());
    let mut text = format!("Stored in Stream: {} Sequence: {sequence}", ack.stream);
    if !ack.domain.is_empty() {
        text += &format!(" Domain: {:?}", ack.domain);
    }
    if ack.duplicate {
        text += " Duplicate: true";
    }
    if !ack.value.is_empty() {
        text += &format!(" Counter Value: {}", ack.value);
    }
    text
}

/// Adds the schedule headers from the `--schedule-*` flags. Returns whether the message is scheduled.
fn schedule(session: &Session, headers: &mut HeaderBlock) -> anyhow::Result<bool> {
    let args = &session.args;
    let mut patterns: Vec<String> = Vec::new();
    if let Some(after) = args.duration("schedule-after")? {
        let at = natterjack_jsapi::GoTime((now().0 + after.0) / 1_000_000_000 * 1_000_000_000);
        patterns.push(format!("@at {at}"));
    }
    if let Some(at) = args.non_empty("schedule-at") {
        patterns.push(format!(
            "@at {}",
            values::time(at, 1).map_err(anyhow::Error::msg)?
        ));
    }
    if let Some(every) = args.duration("schedule-every")? {
        patterns.push(format!("@every {every}"));
    }
    patterns.extend(args.non_empty("schedule-cron").map(str::to_owned));
    let pattern = match patterns.as_slice() {
        [] => {
            let has_schedule_options = ["schedule-dest", "schedule-source", "schedule-ttl"]
                .iter()
                .any(|flag| args.given(flag));
            if has_schedule_options {
                bail!(
                    "a schedule is required: --schedule-after, --schedule-at, --schedule-every or --schedule-cron"
                );
            }
            return Ok(false);
        }
        [pattern] => pattern,
        _ => bail!(
            "only one of --schedule-after, --schedule-at, --schedule-every and --schedule-cron can be used"
        ),
    };
    headers.push(headers::SCHEDULE, pattern)?;
    let target = args
        .non_empty("schedule-dest")
        .context("--schedule-dest is required: the subject to deliver to")?;
    headers.push(headers::SCHEDULE_TARGET, target)?;
    if let Some(source) = args.non_empty("schedule-source") {
        headers.push(headers::SCHEDULE_SOURCE, source)?;
    }
    if let Some(ttl) = args.duration("schedule-ttl")? {
        headers.push(headers::SCHEDULE_TTL, &ttl.to_string())?;
    }
    Ok(true)
}

/// Publishes the payloads as one atomic batch.
async fn batch(session: &Session, headers: &HeaderBlock, payloads: &[Vec<u8>]) -> anyhow::Result<()> {
    let subject = session.args.require("subject")?;
    if payloads.len() > BATCH_MAX {
        bail!(
            "{} messages are too many for an atomic batch, which is limited to {BATCH_MAX}",
            payloads.len()
        );
    }
    let id = ids::unique();
    for (number, payload) in (1..).zip(payloads) {
        let values = Values {
            count: number,
            ..Values::default()
        };
        let mut headers = headers_for(session, headers, &values)?.into_owned();
        headers.push(headers::BATCH_ID, &id)?;
        headers.push(headers::BATCH_SEQ, &number.to_string())?;
        let is_last = number == payloads.len() as u64;
        if is_last {
            headers.push(headers::BATCH_COMMIT, "1")?;
        }
        let payload = expand_payload(session, payload, &values);
        let reply =
            jetstream::publish::request(session, &template::expand(subject, &values), &headers, &payload)
                .await?;
        if !reply.payload().is_empty() {
            let ack = parse_response(reply.payload())?;
            if is_last && !session.args.is_on("quiet") {
                if session.out.json {
                    return Ok(session.out.json_line(&ack)?);
                }
                let PubAck { count, seq, .. } = lenient(&ack);
                log(format_args!(
                    "Wrote batch ID: {id} Messages: {count} Sequence: {seq}"
                ));
            }
        }
    }
    Ok(())
}
