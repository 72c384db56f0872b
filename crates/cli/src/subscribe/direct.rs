//! Reads a stream for `subscribe` with batched direct gets, which need no consumer and so remove no messages.

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use natterjack_client::Message;
use natterjack_jsapi::headers;
use natterjack_subject::matches;
use serde_json::{Value, json};

use super::Printer;
use crate::messaging::received::Received;
use crate::session::{Session, sleep};

const BATCH: u64 = 100;
/// Delay between requests at the end of the stream.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

struct Reader<'a> {
    session: &'a Session,
    /// The API subject of the stream's direct gets.
    subject: String,
    filters: &'a [String],
}

/// Prints the messages of `stream`, whose last sequence was `last_seq` when the command began.
pub(super) async fn run(
    session: &Session,
    printer: &mut Printer<'_>,
    stream: &str,
    last_seq: u64,
) -> anyhow::Result<()> {
    let args = &session.args;
    let reader = Reader {
        session,
        subject: format!("{}DIRECT.GET.{stream}", session.context.api_prefix()),
        filters: args.all("subjects"),
    };
    let after_end = last_seq.saturating_add(1);
    let start = if let Some(seq) = args.count("start-sequence")? {
        json!({"seq": seq.max(1)})
    } else if let Some(time) = args.time("since")? {
        json!({"start_time": time.to_string()})
    } else if args.is_on("last") {
        json!({"seq": reader.last_match().await?.unwrap_or(after_end)})
    } else if args.is_on("last-per-subject") {
        reader.print_last_per_subject(printer, last_seq).await?;
        json!({"seq": after_end})
    } else {
        json!({"seq": if args.is_on("new") { after_end } else { 1 }})
    };
    reader.follow(printer, start).await
}

impl Reader<'_> {
    fn filters_or_all(&self) -> Vec<&str> {
        match self.filters {
            [] => vec![">"],
            filters => filters.iter().map(String::as_str).collect(),
        }
    }

    /// The sequence of the last message that matches a filter.
    async fn last_match(&self) -> anyhow::Result<Option<u64>> {
        let mut last = None;
        for filter in self.filters_or_all() {
            let body = serde_json::to_vec(&json!({"last_by_subj": filter}))?;
            let reply = self.session.request(&self.subject, &body).await?;
            if is_stored_message(&reply)? {
                last = last.max(Received::from_direct_get(&reply)?.metadata.map(|m| m.stream_seq));
            }
        }
        Ok(last)
    }

    async fn print_last_per_subject(&self, printer: &mut Printer<'_>, up_to: u64) -> anyhow::Result<()> {
        let mut next = 1;
        while next <= up_to && !printer.is_done() {
            let request = json!({"multi_last": self.filters_or_all(), "up_to_seq": up_to, "seq": next});
            match self.print_batch(printer, request).await? {
                (Some(seq), true) => next = seq.saturating_add(1),
                _ => break,
            }
        }
        Ok(())
    }

    /// Prints messages from the position `start` until a flag ends the command.
    async fn follow(&self, printer: &mut Printer<'_>, mut start: Value) -> anyhow::Result<()> {
        let args = &self.session.args;
        let idle_timeout = args.duration("wait")?.filter(|wait| wait.0 > 0);
        let idle_timeout = idle_timeout.map(|wait| Duration::from_nanos(wait.as_u64()));
        let mut last_printed = Instant::now();
        while !printer.is_done() {
            let mut request = start.clone();
            // A request takes one filter. Several are applied here.
            if let [filter] = self.filters {
                request["next_by_subj"] = filter.as_str().into();
            }
            let before = printer.count;
            let (last, _) = self.print_batch(printer, request).await?;
            if printer.count > before {
                last_printed = Instant::now();
            }
            match last {
                Some(seq) => start = json!({"seq": seq.saturating_add(1)}),
                None if args.is_on("terminate-at-end") => break,
                None if idle_timeout.is_some_and(|limit| last_printed.elapsed() >= limit) => break,
                None => sleep(POLL_INTERVAL).await,
            }
        }
        Ok(())
    }

    /// Requests and prints one batch. Returns its last sequence, and whether the server has more.
    async fn print_batch(
        &self,
        printer: &mut Printer<'_>,
        mut request: Value,
    ) -> anyhow::Result<(Option<u64>, bool)> {
        request["batch"] = BATCH.into();
        let client = self.session.client().await?;
        let inbox = client.new_inbox();
        let mut replies = client.subscribe(&inbox).await?;
        client
            .publish_request(&self.subject, &inbox, serde_json::to_vec(&request)?)
            .await?;
        let mut last = None;
        while !printer.is_done() {
            let reply = tokio::time::timeout(self.session.timeout, replies.next()).await;
            let reply = reply.ok().context("a direct get received no response")?;
            let reply = reply.context("the connection was lost")?;
            if !is_stored_message(&reply)? {
                return Ok((
                    last,
                    reply
                        .header(headers::NUM_PENDING)
                        .is_some_and(|count| count != "0"),
                ));
            }
            let message = Received::from_direct_get(&reply)?;
            last = message.metadata.as_ref().map(|metadata| metadata.stream_seq);
            if self.filters.is_empty()
                || self
                    .filters
                    .iter()
                    .any(|filter| matches(message.subject.as_bytes(), filter.as_bytes()))
            {
                printer.print(client, &message).await?;
            }
        }
        Ok((last, false))
    }
}

/// Whether `reply` carries a message, as opposed to the end of a batch or "not found".
fn is_stored_message(reply: &Message) -> anyhow::Result<bool> {
    match reply.status() {
        None => Ok(true),
        Some((204 | 404, _)) => Ok(false),
        Some((503, _)) => bail!("no server responds to direct gets: the stream is offline or was deleted"),
        Some((code, text)) => bail!("the direct get failed: {text} ({code})"),
    }
}
