//! Reads, selects and deletes dead letters, and builds the headers of their copies.
//!
//! Reads go to the stream's leader and use no consumer, so they are never stale and do not affect retention.

use anyhow::{Context as _, bail};
use natterjack_client::jetstream::StoredMessage;
use natterjack_client::jetstream::ordering::{DeadLetter, original_headers};
use natterjack_client::{HeaderBlock, Headers, JetStream};
use natterjack_jsapi::extensions::dead_letter::{ORIGINAL_PREFIX, REASON};
use natterjack_jsapi::request::{MsgDelete, MsgGet};
use natterjack_jsapi::{GoTime, headers};
use natterjack_subject::{is_valid_subject, matches};

use super::plan::Plan;
use super::route;
use crate::input::args::Args;
use crate::view::human;
use crate::view::progress::{Progress, Unit};

/// A batch ends at this many dead letters or bytes.
const BATCH_MAX: usize = 100;
const BATCH_BYTES_MAX: u64 = 4 << 20;
const NO_MESSAGE_FOUND: u16 = 10037;
const ID_PREFIX: &str = "natterjack-redrive.";
/// The `Nats-` headers that only describe a message. Servers may act on any other.
const DESCRIPTIVE: [&str; 5] = [
    headers::STREAM,
    headers::SUBJECT,
    headers::SEQUENCE,
    headers::TIME_STAMP,
    headers::LAST_SEQUENCE,
];

/// A dead letter of the consumer.
#[derive(Debug)]
pub(super) struct Letter {
    pub(super) message: StoredMessage,
    pub(super) origin: DeadLetter,
    /// The subject to publish its copy on, or why there is none.
    pub(super) route: Result<String, &'static str>,
}

impl Letter {
    pub(super) fn size(&self) -> u64 {
        (self.message.payload.len() + self.message.headers().as_bytes().len()) as u64
    }

    /// The reason, with the worker's text.
    pub(super) fn reason(&self) -> String {
        let reason = String::from_utf8_lossy(self.message.headers().get(REASON).unwrap_or_default());
        human::printable(&match &self.origin.detail {
            Some(detail) => format!("{reason} ({detail})"),
            None => reason.into_owned(),
        })
    }
}

/// Reads the dead letters that the flags select, oldest first.
#[derive(Debug)]
pub(super) struct Reader<'a> {
    plan: &'a Plan,
    next_seq: u64,
    last_seq: u64,
    /// What is left of `--limit`.
    left: u64,
    subjects: Vec<String>,
    reason: Option<String>,
    died: std::ops::Range<GoTime>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(plan: &'a Plan, args: &Args) -> anyhow::Result<Self> {
        let subjects = args.all("subject").to_vec();
        if let Some(subject) = subjects
            .iter()
            .find(|subject| !is_valid_subject(subject.as_bytes()))
        {
            bail!("--subject {subject:?} is not a valid subject");
        }
        let positive = |flag: &str| match args.count(flag)? {
            Some(0) => bail!("--{flag} must be at least 1"),
            count => anyhow::Ok(count),
        };
        let after = args.time("after")?.unwrap_or(GoTime(i64::MIN));
        Ok(Self {
            plan,
            next_seq: positive("first-seq")?.unwrap_or(1),
            last_seq: positive("last-seq")?
                .unwrap_or(u64::MAX)
                .min(plan.dead.state.last_seq),
            left: positive("limit")?.unwrap_or(u64::MAX),
            subjects,
            reason: args.non_empty("reason").map(str::to_lowercase),
            died: after..args.time("before")?.unwrap_or(GoTime(i64::MAX)),
        })
    }

    fn selects(&self, message: &StoredMessage, origin: &DeadLetter) -> bool {
        let has_subject = |filter: &String| matches(origin.subject.as_bytes(), filter.as_bytes());
        let has_reason = |reason: &String| message.headers().get(REASON) == Some(reason.as_bytes());
        origin.stream == self.plan.consumer.stream_name
            && origin.consumer == self.plan.consumer.name
            && self.died.contains(&message.time)
            && self.reason.as_ref().is_none_or(has_reason)
            && (self.subjects.is_empty() || self.subjects.iter().any(has_subject))
    }

    /// The next selected dead letter. `progress` counts all messages that are read.
    pub(super) async fn next(&mut self, progress: &Progress) -> anyhow::Result<Option<Letter>> {
        let plan = self.plan;
        while self.left > 0 && self.next_seq <= self.last_seq {
            let message = read_from(&plan.js, &plan.dead.config.name, &plan.filter, self.next_seq).await?;
            let Some(message) = message.filter(|message| message.seq <= self.last_seq) else {
                break;
            };
            self.next_seq = message.seq + 1;
            progress.add(1);
            let origin = DeadLetter::from_headers(message.headers());
            if let Some(origin) = origin.filter(|origin| self.selects(&message, origin)) {
                let route = route::find(&plan.source.config, &plan.consumer.config, &origin.subject);
                self.left -= u64::from(route.is_ok());
                return Ok(Some(Letter {
                    message,
                    origin,
                    route,
                }));
            }
        }
        Ok(None)
    }

    /// The next dead letters that have a way back, each with the subject to publish on. Empty at the end.
    pub(super) async fn batch(&mut self) -> anyhow::Result<Vec<(String, Letter)>> {
        let hidden = Progress::new(false, 0, Unit::Messages);
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while batch.len() < BATCH_MAX
            && bytes < BATCH_BYTES_MAX
            && let Some(letter) = self.next(&hidden).await?
        {
            if let Ok(subject) = letter.route.clone() {
                bytes += letter.size();
                batch.push((subject, letter));
            }
        }
        Ok(batch)
    }
}

/// The first message of `stream` that matches `filter`, from `seq` on.
pub(super) async fn read_from(
    js: &JetStream,
    stream: &str,
    filter: &str,
    seq: u64,
) -> anyhow::Result<Option<StoredMessage>> {
    let which = MsgGet {
        seq,
        next_by_subj: filter.to_owned(),
        ..MsgGet::default()
    };
    match js.get_message(stream, &which).await {
        Ok(message) => Ok(Some(message)),
        Err(error) if error.api().is_some_and(|api| api.err_code == NO_MESSAGE_FOUND) => Ok(None),
        Err(error) => Err(error).with_context(|| format!("cannot read stream {stream}")),
    }
}

/// The message `seq` of the dead-letter stream, if it still exists.
pub(super) async fn read(plan: &Plan, seq: u64) -> anyhow::Result<Option<StoredMessage>> {
    let next = read_from(&plan.js, &plan.dead.config.name, ">", seq).await?;
    Ok(next.filter(|message| message.seq == seq))
}

/// Deletes a dead letter. A limit or another run may have done so already.
pub(super) async fn delete(plan: &Plan, seq: u64) -> anyhow::Result<()> {
    let which = MsgDelete { seq, no_erase: true };
    let deleted = plan.js.delete_message_with(&plan.dead.config.name, &which).await;
    if deleted.is_err() && matches!(read(plan, seq).await, Ok(None)) {
        return Ok(());
    }
    deleted.with_context(|| format!("cannot delete dead letter {seq}"))
}

/// The message ID of the copy of `letter`. The time tells it from a message of an earlier stream of the same name.
pub(super) fn copy_id(dead_stream: &str, letter: &StoredMessage) -> String {
    format!("{ID_PREFIX}{dead_stream}.{}.{}", letter.seq, letter.time.0)
}

/// The dead letter's sequence in a [`copy_id`].
pub(super) fn seq_in_id(id: &str) -> Option<u64> {
    id.strip_prefix(ID_PREFIX)?.split('.').nth(1)?.parse().ok()
}

/// The original's headers, without those that a server would act on again. Its message ID is kept under another name.
pub(super) fn copy_headers(letter: Headers<'_>) -> HeaderBlock {
    let original = original_headers(letter.as_bytes());
    let mut block = HeaderBlock::new();
    for (name, value) in Headers::new(&original).iter() {
        let is_reserved = name
            .get(..5)
            .is_some_and(|head| head.eq_ignore_ascii_case(b"Nats-"));
        if name == headers::MSG_ID.as_bytes() && !value.starts_with(ID_PREFIX.as_bytes()) {
            block.push_received(&[ORIGINAL_PREFIX.as_bytes(), name].concat(), value);
        } else if !is_reserved || DESCRIPTIVE.iter().any(|known| known.as_bytes() == name) {
            block.push_received(name, value);
        }
    }
    block
}
