//! Commands for stored messages: `stream get`, `rmm`, `subjects` and `gaps`.

use std::collections::BTreeMap;

use anyhow::bail;
use natterjack_jsapi::errors::NO_MESSAGE_FOUND;
use natterjack_jsapi::paging::Pager;
use natterjack_jsapi::request::MsgGet;
use natterjack_jsapi::stream::StreamInfo;
use serde_json::{Value, json};

use super::select_stream;
use crate::input::values;
use crate::jetstream::stored;
use crate::messaging::payload;
use crate::preview;
use crate::session::Session;
use crate::typed::lenient;
use crate::view::output::log;
use crate::view::{Table, human, outln};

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
        Some(subject) => stored::last_on(subject),
        None => MsgGet {
            seq: sequence(session)?,
            ..MsgGet::default()
        },
    };
    let message = stored::find(session, &stream, &request)
        .await?
        .ok_or(NO_MESSAGE_FOUND)?;
    if session.out.json {
        return session.out.json(&stored::to_json(&message));
    }
    let age = human::duration(human::since(message.time, values::now()));
    let subject = &message.subject;
    outln!(
        session,
        "Item: {stream}#{} received {} ({age}) on Subject {subject}\n",
        message.seq,
        human::time(message.time)
    )?;
    let headers = payload::headers(message.headers().iter());
    if !headers.is_empty() {
        session
            .out
            .line(format_args!("Headers:\n  {}\n", headers.join("\n  ")))?;
    }
    payload::print(session, &message.payload, subject, &stream).await
}

pub(super) async fn remove(session: &Session) -> anyhow::Result<()> {
    let stream = select_stream(session).await?;
    let seq = sequence(session)?;
    let what = format!("delete message {seq} of stream {stream}");
    preview::confirm(session, &what, "deletes 1 message and overwrites its data")?;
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
) -> anyhow::Result<BTreeMap<String, u64>> {
    let (mut counts, mut pager) = (BTreeMap::new(), Pager::default());
    while let Some(offset) = pager.offset() {
        let request = json!({"subjects_filter": filter, "offset": offset});
        let info = session.api(&format!("STREAM.INFO.{stream}"), &request).await?;
        let page = lenient::<StreamInfo>(&info).state.subjects;
        pager.add_page(
            page.keys().map(String::as_str),
            info["total"].as_u64().unwrap_or(0),
        )?;
        counts.extend(page);
    }
    Ok(counts)
}

pub(super) async fn subjects(session: &Session) -> anyhow::Result<()> {
    let args = &session.args;
    let stream = select_stream(session).await?;
    let counts = subject_counts(session, &stream, args.non_empty("filter").unwrap_or(">")).await?;
    let mut counts: Vec<(String, u64)> = counts.into_iter().collect();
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
    let info = session
        .api(
            &format!("STREAM.INFO.{stream}"),
            &json!({"deleted_details": true}),
        )
        .await?;
    let mut gaps: Vec<(u64, u64)> = Vec::new();
    let state = lenient::<StreamInfo>(&info).state;
    for &seq in &state.deleted {
        match gaps.last_mut() {
            Some((_, last)) if *last + 1 == seq => *last = seq,
            _ => gaps.push((seq, seq)),
        }
    }
    // The sequences that a loss has skipped are too many for that list.
    let skipped = state.gaps().iter().filter(|gap| gap.first_seq > state.first_seq);
    gaps.extend(skipped.map(|gap| (gap.first_seq, gap.last_seq.max(gap.first_seq))));
    gaps.sort_unstable();
    // A mirror or a restored stream has no record of its origin's gaps.
    let listed = gaps.iter().map(|(first, last)| (last - first).saturating_add(1));
    let unlisted = listed.fold(state.num_deleted, u64::saturating_sub);
    if unlisted > 0 {
        let count = human::plural(human::count(unlisted.into()), "sequence");
        log(format_args!("The server does not list {count} without a message"));
    }
    if session.out.json {
        return session
            .out
            .json(&gaps.iter().map(|(first, last)| json!([first, last])).collect());
    }
    if gaps.is_empty() && unlisted == 0 {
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
