//! Commands for stored messages: `stream get`, `rmm`, `view`, `subjects` and `gaps`.

use anyhow::bail;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use natterjack_client::Message;
use natterjack_jsapi::GoTime;
use serde_json::{Map, Value, json};

use super::select_stream;
use crate::input::{prompt, values};
use crate::jetstream::pull::{self, Pull, parse_metadata};
use crate::messaging::payload;
use crate::session::Session;
use crate::view::output::log;
use crate::view::{Table, human, outln};

/// Maximum page size of `stream view`, as in the official `nats` CLI.
const PAGE_MAX: u64 = 25;

/// The message sequence from the arguments or a prompt.
fn sequence(session: &Session) -> anyhow::Result<u64> {
    let sequence = match session.args.count("id")? {
        Some(sequence) => sequence,
        None => prompt_sequence(session)?,
    };
    if sequence == 0 {
        bail!("sequences start at 1");
    }
    Ok(sequence)
}

fn prompt_sequence(session: &Session) -> anyhow::Result<u64> {
    let text = session.require_or_prompt("id", "Sequence of the message")?;
    let number = values::number(&text).ok().and_then(|n| u64::try_from(n).ok());
    number.ok_or_else(|| anyhow::anyhow!("{text:?} is not a valid sequence"))
}

pub(super) async fn get(session: &Session) -> anyhow::Result<()> {
    let stream = select_stream(session).await?;
    let request = match session.args.non_empty("last-for") {
        Some(subject) => json!({"last_by_subj": subject}),
        None => json!({"seq": sequence(session)?}),
    };
    let mut response = session.api(&format!("STREAM.MSG.GET.{stream}"), &request).await?;
    let message = response["message"].take();
    if session.out.json {
        return session.out.json(&message);
    }
    let text = |name: &str| message[name].as_str().unwrap_or_default();
    let time = GoTime::parse(text("time")).unwrap_or_default();
    let age = human::duration(human::since(time, values::now()));
    let subject = text("subject");
    outln!(
        session,
        "Item: {stream}#{} received {} ({age}) on Subject {subject}\n",
        message["seq"],
        human::time(time)
    )?;
    let headers = STANDARD.decode(text("hdrs"))?;
    let lines: Vec<String> = String::from_utf8_lossy(&headers)
        .lines()
        .skip(1)
        .map(str::to_owned)
        .collect();
    if lines.iter().any(|line| !line.is_empty()) {
        outln!(session, "Headers:")?;
        for line in lines.iter().filter(|line| !line.is_empty()) {
            outln!(session, "  {line}")?;
        }
        outln!(session, "")?;
    }
    payload::print(session, &STANDARD.decode(text("data"))?, subject, &stream).await
}

pub(super) async fn remove(session: &Session) -> anyhow::Result<()> {
    let stream = select_stream(session).await?;
    let seq = sequence(session)?;
    session.confirm(&format!("delete message {seq} of stream {stream}"))?;
    session
        .api(&format!("STREAM.MSG.DELETE.{stream}"), &json!({"seq": seq}))
        .await?;
    Ok(())
}

/// Returns the message count of each subject that matches `filter`.
pub(crate) async fn subject_counts(
    session: &Session,
    stream: &str,
    filter: &str,
) -> anyhow::Result<Map<String, Value>> {
    let mut counts = Map::new();
    loop {
        let request = json!({"subjects_filter": filter, "offset": counts.len()});
        let mut info = session.api(&format!("STREAM.INFO.{stream}"), &request).await?;
        let Value::Object(page) = info["state"]["subjects"].take() else {
            return Ok(counts);
        };
        let is_last = page.is_empty();
        counts.extend(page);
        if is_last || counts.len() as u64 >= info["total"].as_u64().unwrap_or(0) {
            return Ok(counts);
        }
    }
}

pub(super) async fn subjects(session: &Session) -> anyhow::Result<()> {
    let args = &session.args;
    let stream = select_stream(session).await?;
    let counts = subject_counts(session, &stream, args.non_empty("filter").unwrap_or(">")).await?;
    let mut counts: Vec<(String, u64)> = counts
        .into_iter()
        .map(|(subject, count)| (subject, count.as_u64().unwrap_or(0)))
        .collect();
    counts.sort_unstable();
    if args.text("sort") != Some("name") {
        counts.sort_by_key(|(_, count)| *count);
    }
    if args.is_on("reverse") {
        counts.reverse();
    }
    if args.is_on("names") {
        if session.out.json {
            return session
                .out
                .json(&counts.into_iter().map(|(subject, _)| subject).collect());
        }
        for (subject, _) in counts {
            outln!(session, "{subject}")?;
        }
        return Ok(());
    }
    if session.out.json {
        return session.out.json(&Value::Object(
            counts.into_iter().map(|(s, c)| (s, c.into())).collect(),
        ));
    }
    if counts.is_empty() {
        return Ok(outln!(session, "No subjects found")?);
    }
    let mut table = Table::new(
        format!("{} in stream {stream}", human::plural(counts.len(), "Subject")),
        &["Subject", "Count"],
    );
    for (subject, count) in counts {
        table.row([subject.into(), count.into()]);
    }
    session.out.table(&table)
}

pub(super) async fn gaps(session: &Session) -> anyhow::Result<()> {
    let stream = select_stream(session).await?;
    let mut info = session
        .api(
            &format!("STREAM.INFO.{stream}"),
            &json!({"deleted_details": true}),
        )
        .await?;
    let deleted = info["state"]["deleted"].take();
    let mut gaps: Vec<(u64, u64)> = Vec::new();
    for seq in deleted.as_array().into_iter().flatten().filter_map(Value::as_u64) {
        match gaps.last_mut() {
            Some((_, last)) if *last + 1 == seq => *last = seq,
            _ => gaps.push((seq, seq)),
        }
    }
    if session.out.json {
        return session
            .out
            .json(&gaps.iter().map(|(first, last)| json!([first, last])).collect());
    }
    if gaps.is_empty() {
        return Ok(outln!(session, "No deleted messages in {stream}")?);
    }
    let mut table = Table::new(
        format!("{} found in {stream}", human::plural(gaps.len(), "gap")),
        &["First Message", "Last Message", "Count"],
    );
    for (first, last) in gaps {
        table.row([first.into(), last.into(), (last - first + 1).into()]);
    }
    session.out.table(&table)
}

/// Prints a stored message with its sequence, subject and timestamp.
async fn print(session: &Session, message: &Message) -> anyhow::Result<()> {
    if session.out.json {
        return payload::print_json(session, &message.into()).await;
    }
    let metadata = parse_metadata(message).unwrap_or_default();
    let subject = message.subject();
    if !session.args.is_on("raw") {
        outln!(
            session,
            "[{}] Subject: {subject} Received: {}",
            metadata.stream_seq,
            human::time(metadata.time)
        )?;
        payload::print_headers(session, &message.into())?;
    }
    payload::print(session, message.payload(), &subject, &metadata.stream).await?;
    if !session.args.is_on("raw") {
        outln!(session, "")?;
    }
    Ok(())
}

pub(super) async fn view(session: &Session) -> anyhow::Result<()> {
    let args = &session.args;
    let stream = select_stream(session).await?;
    let page = args.count("size")?.unwrap_or(10).clamp(1, PAGE_MAX);
    let mut config = json!({"deliver_policy": "all"});
    if let Some(seq) = args.count("id")? {
        config = json!({"deliver_policy": "by_start_sequence", "opt_start_seq": seq.max(1)});
    } else if let Some(time) = args.time("since")? {
        config = json!({"deliver_policy": "by_start_time", "opt_start_time": time.to_string()});
    }
    pull::set_filters(&mut config, args.all("subject"));
    let (consumer, mut pending) = pull::create_ephemeral(session, &stream, config).await?;
    let mut pull = Pull::new(session, &stream, &consumer).await?;
    while pending > 0 {
        pull.request(page, None).await?;
        let mut last_seq = None;
        while let Some(message) = pull.next().await? {
            let metadata = parse_metadata(&message).unwrap_or_default();
            (pending, last_seq) = (metadata.pending, Some(metadata.stream_seq));
            print(session, &message).await?;
        }
        session.out.flush()?;
        let Some(last_seq) = last_seq.filter(|_| pending > 0) else {
            break;
        };
        if !prompt::is_interactive() {
            log(format_args!(
                "{pending} more; the next page begins at --id {}",
                last_seq.saturating_add(1)
            ));
            break;
        }
        if !prompt::confirm(&format!("{pending} more. Next page"), true)? {
            break;
        }
    }
    pull::delete_ephemeral(session, &stream, &consumer).await;
    Ok(())
}
