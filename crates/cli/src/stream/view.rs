//! `stream view`: prints stored messages page by page.

use natterjack_jsapi::request::MsgGet;
use serde_json::json;

use super::{info, retains_by_consumers, select_stream};
use crate::input::prompt;
use crate::jetstream::pull::{self, Pull, parse_metadata};
use crate::jetstream::stored;
use crate::messaging::payload;
use crate::messaging::received::Received;
use crate::session::Session;
use crate::view::output::log;
use crate::view::{human, outln};

/// Maximum page size, as in the official `nats` CLI.
const PAGE_MAX: u64 = 25;

pub(super) async fn run(session: &Session) -> anyhow::Result<()> {
    let stream = select_stream(session).await?;
    let page = session.args.count("size")?.unwrap_or(10).clamp(1, PAGE_MAX);
    // A consumer would affect which messages such a stream keeps. A user may be allowed to consume, but not to read the info.
    let info = info(session, &stream).await;
    if info.is_ok_and(|info| retains_by_consumers(&info)) {
        view_without_consumer(session, &stream, page).await
    } else {
        view_with_consumer(session, &stream, page).await
    }
}

async fn view_with_consumer(session: &Session, stream: &str, page: u64) -> anyhow::Result<()> {
    let args = &session.args;
    let mut config = json!({"deliver_policy": "all"});
    if let Some(seq) = args.count("id")? {
        config = json!({"deliver_policy": "by_start_sequence", "opt_start_seq": seq.max(1)});
    } else if let Some(time) = args.time("since")? {
        config = json!({"deliver_policy": "by_start_time", "opt_start_time": time.to_string()});
    }
    pull::set_filters(&mut config, args.all("subject"));
    let (consumer, mut pending) = pull::create_ephemeral(session, stream, config).await?;
    let mut pull = Pull::new(session, stream, &consumer).await?;
    while pending > 0 {
        pull.request(page, None).await?;
        let mut last_seq = None;
        while let Some(message) = pull.next().await? {
            let metadata = parse_metadata(&message).unwrap_or_default();
            (pending, last_seq) = (metadata.pending, Some(metadata.stream_seq));
            print(session, &(&message).into()).await?;
        }
        match last_seq.filter(|_| pending > 0) {
            Some(seq) if wants_next_page(session, &format!("{pending} more"), seq.saturating_add(1))? => {}
            _ => break,
        }
    }
    pull::delete_ephemeral(session, stream, &consumer).await;
    Ok(())
}

async fn view_without_consumer(session: &Session, stream: &str, page: u64) -> anyhow::Result<()> {
    let mut start = MsgGet {
        next_by_subj: session.args.non_empty("subject").unwrap_or(">").to_owned(),
        ..MsgGet::default()
    };
    match (session.args.count("id")?, session.args.time("since")?) {
        (None, Some(time)) => start.start_time = Some(time),
        (seq, _) => start.seq = seq.unwrap_or(1).max(1),
    }
    let mut printed = 0u64;
    loop {
        let Some(message) = stored::find(session, stream, &start).await? else {
            break;
        };
        let is_page_full = printed > 0 && printed.is_multiple_of(page);
        if is_page_full && !wants_next_page(session, "There are more", message.seq)? {
            break;
        }
        print(session, &stored::as_received(&message, stream)).await?;
        printed += 1;
        (start.seq, start.start_time) = (message.seq.saturating_add(1), None);
    }
    Ok(())
}

/// Asks on a terminal; otherwise says where the next page begins.
fn wants_next_page(session: &Session, rest: &str, next_seq: u64) -> anyhow::Result<bool> {
    session.out.flush()?;
    if prompt::is_interactive() {
        return prompt::confirm(&format!("{rest}. Next page"), true);
    }
    log(format_args!("{rest}; the next page begins at --id {next_seq}"));
    Ok(false)
}

/// Prints a stored message with its sequence, subject and timestamp.
async fn print(session: &Session, message: &Received<'_>) -> anyhow::Result<()> {
    if session.out.json {
        return payload::print_json(session, message).await;
    }
    let metadata = message.metadata.clone().unwrap_or_default();
    let subject = &message.subject;
    if !session.args.is_on("raw") {
        let (seq, time) = (metadata.stream_seq, human::time(metadata.time));
        outln!(session, "[{seq}] Subject: {subject} Received: {time}")?;
        payload::print_headers(session, message)?;
    }
    payload::print(session, message.payload, subject, &metadata.stream).await?;
    if !session.args.is_on("raw") {
        outln!(session, "")?;
    }
    Ok(())
}
