//! Reads, selects and deletes dead letters.
//!
//! Reads go to the stream's leader and use no consumer, so they are never stale and do not affect retention.

use anyhow::{Context as _, bail};
use natterjack_client::JetStream;
use natterjack_client::jetstream::StoredMessage;
use natterjack_client::jetstream::ordering::DeadLetter;
use natterjack_jsapi::GoTime;
use natterjack_jsapi::consumer::ConsumerConfig;
use natterjack_jsapi::extensions::dead_letter::REASON;
use natterjack_jsapi::request::{MsgDelete, MsgGet};
use natterjack_subject::{is_valid_subject, matches};

use super::plan::Plan;

use crate::input::args::Args;
use crate::view::progress::{Progress, Unit};

/// A batch ends at this many dead letters or bytes.
const BATCH_MAX: usize = 100;
const BATCH_BYTES_MAX: u64 = 4 << 20;
const NO_MESSAGE_FOUND: u16 = 10037;

/// A dead letter of the consumer.
#[derive(Debug)]
pub(super) struct Letter {
    pub(super) message: StoredMessage,
    pub(super) origin: DeadLetter,
    /// Whether the consumer's filters match its subject.
    pub(super) is_wanted: bool,
}

impl Letter {
    pub(super) fn size(&self) -> u64 {
        (self.message.payload.len() + self.message.headers().as_bytes().len()) as u64
    }

    /// The reason, with the worker's text.
    pub(super) fn reason(&self) -> String {
        let reason = String::from_utf8_lossy(self.message.headers().get(REASON).unwrap_or_default());
        match &self.origin.detail {
            Some(detail) => format!("{reason} ({detail})"),
            None => reason.into_owned(),
        }
    }
}

fn reads(consumer: &ConsumerConfig, subject: &str) -> bool {
    let filters = consumer.filter_subjects.iter().chain([&consumer.filter_subject]);
    let mut filters = filters.filter(|filter| !filter.is_empty()).peekable();
    filters.peek().is_none() || filters.any(|filter| matches(subject.as_bytes(), filter.as_bytes()))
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
            && !self.plan.others.contains(&origin.consumer)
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
                let is_wanted = reads(&plan.consumer.config, &origin.subject);
                // A consumer that is gone may have had other subjects.
                if !is_wanted && origin.consumer != plan.consumer.name {
                    continue;
                }
                self.left -= u64::from(is_wanted);
                return Ok(Some(Letter {
                    message,
                    origin,
                    is_wanted,
                }));
            }
        }
        Ok(None)
    }

    /// The next dead letters that the consumer reads. Empty at the end.
    pub(super) async fn batch(&mut self) -> anyhow::Result<Vec<Letter>> {
        let hidden = Progress::new(false, 0, Unit::Messages);
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while batch.len() < BATCH_MAX
            && bytes < BATCH_BYTES_MAX
            && let Some(letter) = self.next(&hidden).await?
        {
            if letter.is_wanted {
                bytes += letter.size();
                batch.push(letter);
            }
        }
        Ok(batch)
    }
}

/// The first message of `stream` that matches `filter`, from `seq` on.
async fn read_from(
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
async fn read(plan: &Plan, seq: u64) -> anyhow::Result<Option<StoredMessage>> {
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
