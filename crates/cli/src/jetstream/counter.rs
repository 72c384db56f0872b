//! `counter`: reads and updates counters in JetStream counter streams.

use anyhow::{Context as _, bail};
use natterjack_client::HeaderBlock;
use natterjack_client::jetstream::PubAck;
use natterjack_jsapi::headers::{COUNTER_SOURCES, INCREMENT};
use serde_json::Value;

use super::stored;
use crate::session::{Session, parse_response};
use crate::stream;
use crate::typed::lenient;
use crate::view::{Cell, Sheet, Table, outln};

/// Runs the command `path`.
pub(crate) async fn run(session: &Session, path: &str) -> anyhow::Result<()> {
    let args = &session.args;
    match path {
        "counter get" => {
            let (value, _) = value(session, args.require("subject")?).await?;
            Ok(outln!(session, "{value}")?)
        }
        "counter view" => view(session).await,
        "counter increment" => add(session, false).await,
        "counter decrement" => add(session, true).await,
        "counter list" => list(session).await,
        _ => bail!("{path} is not implemented"),
    }
}

async fn stream_of(session: &Session, subject: &str) -> anyhow::Result<String> {
    if let Some(stream) = session.args.non_empty("stream") {
        return Ok(stream.to_owned());
    }
    stream::storing(session, subject).await
}

/// Returns the value of a counter and the contribution of each source.
async fn value(session: &Session, subject: &str) -> anyhow::Result<(String, Value)> {
    let stream = stream_of(session, subject).await?;
    let message = stored::get(session, &stream, &stored::last_on(subject)).await?;
    let payload: Value =
        serde_json::from_slice(&message.payload).with_context(|| format!("{subject} is not a counter"))?;
    let sources = message.headers().get(COUNTER_SOURCES);
    let sources = sources
        .and_then(|json| serde_json::from_slice(json).ok())
        .unwrap_or_default();
    let value = payload["val"]
        .as_str()
        .with_context(|| format!("{subject} is not a counter"))?;
    Ok((value.to_owned(), sources))
}

async fn view(session: &Session) -> anyhow::Result<()> {
    let subject = session.args.require("subject")?;
    let (value, sources) = value(session, subject).await?;
    let mut sheet = Sheet::new(format!("Counter {subject}"));
    sheet.row("Value", value);
    for (stream, subjects) in sources.as_object().into_iter().flatten() {
        sheet.section(format!("Source {stream}"));
        for (subject, value) in subjects.as_object().into_iter().flatten() {
            sheet.row(subject, Cell::from(value.as_str().unwrap_or_default()));
        }
    }
    session.out.sheet(&sheet)
}

async fn add(session: &Session, subtracts: bool) -> anyhow::Result<()> {
    let (subject, step) = (session.args.require("subject")?, session.args.require("value")?);
    let digits = step.strip_prefix(['-', '+']).unwrap_or(step);
    if digits.is_empty() || !digits.bytes().all(|b| b.is_ascii_digit()) {
        bail!("value {step:?}: not an integer");
    }
    let is_negative = step.starts_with('-') != subtracts;
    let step = format!("{}{digits}", if is_negative { '-' } else { '+' });
    let headers = HeaderBlock::new().with(INCREMENT, &step)?;
    let ack = parse_response(
        super::publish::request(session, subject, &headers, b"")
            .await?
            .payload(),
    )?;
    let PubAck { value, .. } = lenient(&ack);
    if value.is_empty() {
        bail!("{subject} is stored by a stream that is not a counter stream");
    }
    Ok(outln!(session, "{value}")?)
}

async fn list(session: &Session) -> anyhow::Result<()> {
    let filter = session.args.non_empty("subject").unwrap_or(">");
    let stream = stream_of(session, filter).await?;
    let counts = stream::messages::subject_counts(session, &stream, filter).await?;
    let mut table = Table::new(format!("Counters in {stream}"), &["Subject", "Value"]);
    for subject in counts.keys() {
        table.row([Cell::from(subject), value(session, subject).await?.0.into()]);
    }
    session.out.table(&table)
}
