//! One pass over the messages of a stream: copies the new ones, and removes those that the original has lost.
//!
//! The copy removes a message only on evidence from the old side, so it always has every message that the original has up
//! to the copy's last sequence. Equal counts therefore mean equal content.

use std::collections::BTreeSet;

use futures_util::future::try_join;
use natterjack_jsapi::errors;
use natterjack_jsapi::extensions::incoming::{FillMessage, Span};
use natterjack_jsapi::stream::{StreamInfo, StreamState};

use super::original::stream_info;
use super::reader::{Reader, next_message, size_of};
use super::side::{REQUESTS_MAX, Side, concurrently};
use super::tally::Tally;
use super::writer::Writer;
use crate::view::output::log;

/// Number of deleted sequences up to which listing them is the cheapest way to find removals.
const SHORT_LIST_MAX: u64 = 10_000;
/// Number up to which the old side is asked to list them at all.
const LIST_MAX: u64 = 1_000_000;
/// Maximum number of written subjects that a pass remembers.
const SUBJECTS_MAX: usize = 50_000;

/// How closely a pass compares a copy with its original.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pass {
    /// The original still takes messages. The copy may keep some that were removed meanwhile.
    Live,
    /// As `Live`, and every message is read again and compared.
    Verify,
    /// The original is closed. The copy gets its exact content, and the positions of its consumers.
    Final,
}

/// The sequences after `after` and up to `last` that are not among the ascending `present` ones.
fn gaps(present: impl Iterator<Item = u64>, mut after: u64, last: u64) -> Vec<Span> {
    let mut gaps = Vec::new();
    for seq in present.chain([last.saturating_add(1)]) {
        if seq - 1 > after {
            gaps.push(Span::new(after + 1, seq - 1));
        }
        after = seq;
    }
    gaps
}

fn spans_of(deleted: &[u64]) -> Vec<Span> {
    let runs = deleted.chunk_by(|a, b| a.saturating_add(1) == *b);
    runs.map(|run| Span::new(run[0], run[run.len() - 1])).collect()
}

fn is_same(copy: &StreamState, original: &StreamState) -> bool {
    (copy.messages, copy.last_seq) == (original.messages, original.last_seq)
}

/// The steps of a pass return `false` if the copy has proved to be wrong.
pub(super) struct Transfer<'a> {
    pub(super) old: &'a Side,
    pub(super) original: &'a StreamInfo,
    pub(super) writer: Writer<'a>,
    pub(super) tally: &'a Tally,
}

impl<'a> Transfer<'a> {
    fn name(&self) -> &'a str {
        &self.original.config.name
    }

    /// Whether the original is still the stream that was copied. Its creation time cannot tell, since replicas of
    /// nats-server differ in it.
    pub(super) async fn is_of_same_stream(&mut self) -> anyhow::Result<bool> {
        let copied = self.writer.state.last_seq;
        if self.original.state.last_seq < copied {
            return Ok(false);
        }
        let first = next_message(self.old, self.name(), 1, ">").await?;
        self.writer
            .has(first.into_iter().filter(|first| first.seq <= copied).collect())
            .await
    }

    pub(super) async fn run(&mut self, pass: Pass) -> anyhow::Result<bool> {
        // Removing first keeps the copy of a full stream within the account's limits.
        if self.writer.state.messages > 0 {
            self.writer.remove_before(self.original.state.first_seq).await?;
        }
        let Some(subjects) = self.append().await? else {
            return Ok(false);
        };
        let state = &self.original.state;
        self.writer.set_range(state).await?;
        let differs = |copy: &StreamState| match pass {
            Pass::Final => !is_same(copy, state),
            // The copy has fewer messages if some were removed while it was read.
            Pass::Live | Pass::Verify => copy.messages > state.messages,
        };
        if state.num_deleted > SHORT_LIST_MAX {
            self.remove_superseded(&subjects).await?;
        }
        let mut is_done = !differs(&self.writer.state);
        if !is_done && state.num_deleted <= LIST_MAX {
            let later = self.remove_listed().await?;
            is_done = pass != Pass::Final || is_same(&self.writer.state, &later);
        }
        if is_done && pass != Pass::Verify {
            return Ok(true);
        }
        self.compare_all().await
    }

    /// Copies the new messages, and returns the subjects on which they may have replaced older ones.
    async fn append(&mut self) -> anyhow::Result<Option<BTreeSet<String>>> {
        let (config, state) = (&self.original.config, &self.original.state);
        let replaces =
            (config.max_msgs_per_subject > 0 || config.allow_rollup_hdrs) && self.writer.state.messages > 0;
        let after = self.writer.state.last_seq.max(state.first_seq.saturating_sub(1));
        let mut reader = Reader::new(self.old, self.name(), after, state.last_seq);
        let (mut subjects, mut next) = (BTreeSet::new(), reader.next().await?);
        while let Some(batch) = next {
            if replaces && subjects.len() < SUBJECTS_MAX {
                subjects.extend(batch.messages.iter().map(|message| message.subject.clone()));
            }
            self.warn_of_replaced_bytes(&batch.messages);
            let (count, bytes) = (batch.messages.len(), batch.messages.iter().map(size_of).sum());
            let is_intact;
            (next, is_intact) = try_join(reader.next(), self.writer.append(batch.messages)).await?;
            if !is_intact {
                return Ok(None);
            }
            self.tally.add_copied(count, bytes);
        }
        Ok(Some(subjects))
    }

    /// JSON cannot carry a subject that is not UTF-8.
    fn warn_of_replaced_bytes(&self, messages: &[FillMessage]) {
        if let Some(message) = messages
            .iter()
            .find(|message| message.subject.contains('\u{fffd}'))
        {
            let (seq, name) = (message.seq, self.name());
            log(format_args!(
                "Message {seq} of {name} has U+FFFD in its subject, which may stand for invalid UTF-8"
            ));
        }
    }

    /// Removes from each of `subjects` what precedes the original's first message on it.
    async fn remove_superseded(&mut self, subjects: &BTreeSet<String>) -> anyhow::Result<()> {
        let (old, name, copied) = (self.old, self.name(), self.writer.state.last_seq);
        let steps = subjects.iter().map(async |subject| {
            let first = next_message(old, name, 1, subject).await?;
            let mut span = Span::new(0, first.map_or(copied, |first| first.seq - 1));
            span.subject.clone_from(subject);
            Ok(span)
        });
        self.writer.remove(concurrently(REQUESTS_MAX, steps).await?).await
    }

    /// Removes what the original lists as deleted, and returns its state at that moment.
    async fn remove_listed(&mut self) -> anyhow::Result<StreamState> {
        let info = stream_info(self.old, self.name(), r#"{"deleted_details":true}"#).await?;
        let mut state = info.ok_or(errors::STREAM_NOT_FOUND)?.0.state;
        self.writer
            .remove(spans_of(&std::mem::take(&mut state.deleted)))
            .await?;
        self.writer.remove_before(state.first_seq).await?;
        Ok(state)
    }

    /// Reads the whole original again: removes what it lacks, and compares the rest.
    async fn compare_all(&mut self) -> anyhow::Result<bool> {
        let mut reader = Reader::new(self.old, self.name(), 0, self.writer.state.last_seq);
        let mut after = 0;
        while let Some(batch) = reader.next().await? {
            let (count, present) = (
                batch.messages.len(),
                batch.messages.iter().map(|message| message.seq),
            );
            self.writer.remove(gaps(present, after, batch.end)).await?;
            if !self.writer.has(batch.messages).await? {
                return Ok(false);
            }
            self.tally.add_compared(count);
            after = batch.end;
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(spans: &[Span]) -> Vec<(u64, u64)> {
        spans.iter().map(|span| (span.first, span.last)).collect()
    }

    #[test]
    fn gaps_and_deleted_sequences_become_spans() {
        assert_eq!(
            pairs(&gaps([3, 4, 7].into_iter(), 0, 9)),
            [(1, 2), (5, 6), (8, 9)]
        );
        assert_eq!(pairs(&gaps([5].into_iter(), 4, 5)), []);
        assert_eq!(pairs(&spans_of(&[2, 3, 4, 9])), [(2, 4), (9, 9)]);
    }
}
