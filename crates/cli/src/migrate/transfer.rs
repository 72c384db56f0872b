//! One pass over the messages of a stream: copies the new ones, and removes those that the original has lost.
//!
//! A read that finds nothing may have failed, so it neither ends the copy nor removes from it until the original's
//! [inventory](super::inventory) agrees. The final pass compares the inventories of both sides, since an old value that the
//! copy has kept can make up for a new one that it lacks.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use anyhow::{bail, ensure};
use futures_util::future::try_join;
use natterjack_jsapi::extensions::incoming::{FillMessage, Span};
use natterjack_jsapi::stream::{Retention, StreamInfo, StreamState};
use serde_json::json;

use super::consumers;
use super::dropped::{allowance, vanished, vanished_count};
use super::generated::{removed_by, writes_itself};
use super::inventory::{self, Inventory, describe, difference, gaps, messages_min, overlap};
use super::reader::{Reader, next_message, size_of};
use super::side::{REQUESTS_MAX, Side, Temporary, concurrently};
use super::tally::Tally;
use super::writer::Writer;
use crate::stream::restored::replaces_messages;
use crate::stream::snapshot::Download;
use crate::view::human::plural;
use crate::view::output::log;

/// Number of deleted sequences up to which listing them is the cheapest way to find removals.
const SHORT_LIST_MAX: u64 = 10_000;
/// What to do about messages that the old side cannot read.
const REMEDY: &str = "repair its store, or leave the stream out with --exclude";
/// Maximum number of written subjects that a pass remembers.
const SUBJECTS_MAX: usize = 50_000;

/// How closely a pass compares a copy with its original.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pass {
    /// The original still takes messages. The copy may keep some that were removed meanwhile.
    Live,
    /// As `Live`, and the consumers get positions that do if the old side is lost.
    Positions,
    /// As `Live`, and every message is read again and compared.
    Verify,
    /// The original is closed. The copy gets its exact content, and the positions of its consumers.
    Final,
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
    /// The original's messages before the pass has read any.
    pub(super) before: Option<Inventory>,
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
        let (state, (copied, held)) = (
            &self.original.state,
            (self.writer.state.last_seq, self.writer.state.messages),
        );
        let unread = [Span::new(copied.saturating_add(1), state.last_seq)];
        let expected = match &self.before {
            _ if copied >= state.last_seq => 0,
            Some(before) => inventory::count(&overlap(&unread, &before.held)),
            None => state.messages.saturating_sub(held),
        };
        let Some((subjects, read)) = self.append().await? else {
            return Ok(false);
        };
        let appended = self.writer.state.messages.saturating_sub(held);
        // A pass also reads the first message, whether it is new or not.
        if appended < expected || pass != Pass::Final && self.has_shrunk().await? {
            self.inventory().await?;
        }
        let rest = gaps([].into_iter(), read, state.last_seq);
        if self.are_gone(&rest, &mut None).await? {
            self.writer.set_range(state).await?;
        }
        if state.num_deleted > SHORT_LIST_MAX {
            self.remove_superseded(&subjects).await?;
        }
        let is_done = match (pass, self.writer.state.messages.cmp(&state.messages)) {
            (Pass::Final, _) => state.num_deleted == 0 && is_same(&self.writer.state, state),
            // Some may have been removed while the original was read.
            (_, Ordering::Less) => self.writer.state.messages >= self.messages_min().await?,
            (_, order) => order.is_eq(),
        };
        let is_intact = match is_done {
            true => Some(true),
            false => self.compare_inventories().await?,
        };
        match is_intact.or_else(|| is_same(&self.writer.state, state).then_some(true)) {
            Some(true) if pass != Pass::Verify => Ok(true),
            Some(false) => Ok(false),
            _ => self.compare_all(pass).await,
        }
    }

    /// The fewest messages that the original still has of those that this pass covers.
    async fn messages_min(&self) -> anyhow::Result<u64> {
        let later = inventory::state(self.old, self.name(), "").await?;
        Ok(messages_min(&later, self.original.state.last_seq))
    }

    async fn inventory(&self) -> anyhow::Result<Option<Inventory>> {
        let (name, state) = (self.name(), &self.original.state);
        let later = Inventory::get(self.old, name, state).await?;
        if later
            .as_ref()
            .is_some_and(|later| later.last_seq < state.last_seq)
        {
            return Err(Temporary(format!("stream {name} has gone back on the old side")).into());
        }
        self.check_none_dropped(later.as_ref()).await?;
        Ok(later)
    }

    /// Whether the original has lost more messages during this pass than its new ones explain.
    async fn has_shrunk(&self) -> anyhow::Result<bool> {
        let (config, state) = (&self.original.config, &self.original.state);
        if config.retention != Retention::Limits {
            return Ok(false);
        }
        let later = inventory::state(self.old, self.name(), "").await?;
        let allowed = allowance(config, later.last_seq.saturating_sub(state.last_seq));
        Ok(allowed.is_some_and(|allowed| vanished_count(state, &later) > allowed.max(1)))
    }

    /// Notes which messages the original has before any is read, unless that takes a long list for a short pass.
    pub(super) async fn begin(&mut self, pass: Pass) -> anyhow::Result<()> {
        let (state, copy) = (&self.original.state, &self.writer.state);
        let reads_all = pass == Pass::Verify || copy.last_seq == 0;
        let reads_some = state.last_seq > copy.last_seq && state.num_deleted <= SHORT_LIST_MAX;
        // Acks remove messages all the time, and only an unread block is at risk.
        if !reads_all && self.original.config.retention != Retention::Limits {
            return Ok(());
        }
        self.before = Inventory::of(state);
        if self.before.is_none() && (reads_all || reads_some) {
            self.before = Inventory::get(self.old, self.name(), state).await?;
        }
        Ok(())
    }

    /// Fails if messages have been [dropped](super::dropped) since the pass began. `later` is the original's inventory.
    async fn check_none_dropped(&self, later: Option<&Inventory>) -> anyhow::Result<()> {
        let (config, state) = (&self.original.config, &self.original.state);
        let is_consumed = config.retention != Retention::Limits;
        let (count, last_seq, what) = match (&self.before, later) {
            (Some(before), Some(later)) => {
                let mut spans = vanished(before, later, 0);
                if is_consumed && !spans.is_empty() {
                    spans = vanished(before, later, self.consumed().await?);
                }
                (inventory::count(&spans), later.last_seq, describe(&spans))
            }
            _ if !is_consumed => {
                let later = inventory::state(self.old, self.name(), "").await?;
                let count = vanished_count(state, &later);
                (count, later.last_seq, plural(count, "message"))
            }
            _ => return Ok(()),
        };
        let allowed = allowance(config, last_seq.saturating_sub(state.last_seq));
        ensure!(
            allowed.is_none_or(|allowed| count <= allowed.max(1)),
            "{} has dropped {what} while it was read, as it does with a damaged file. Look into its log: if they were \
             deleted on purpose, run the command again, which also removes them from the copy",
            self.old.label
        );
        Ok(())
    }

    /// The sequence up to which acks may have removed messages. Without a listed consumer, that of a source may be at work.
    async fn consumed(&self) -> anyhow::Result<u64> {
        let infos = consumers::list_all(self.old, self.name()).await?;
        Ok(infos
            .iter()
            .map(|info| info.delivered.stream_seq)
            .max()
            .unwrap_or(u64::MAX))
    }

    /// Appends what the original has written since the final pass, and removes only what those messages remove. That pass
    /// may have followed a removal whose cause it had not copied, such as the message of a completed schedule.
    pub(super) async fn extend(&mut self) -> anyhow::Result<bool> {
        let Some((_, read)) = self.append().await? else {
            return Ok(false);
        };
        let state = &self.original.state;
        if self
            .are_gone(&gaps([].into_iter(), read, state.last_seq), &mut None)
            .await?
        {
            self.writer.set_range(state).await?;
        }
        Ok(true)
    }

    /// Copies what removed messages have left behind in a closed original: their ids, ended schedules and positions in sources.
    /// Only Natterjack tells that.
    pub(super) async fn copy_saved_state(&mut self) -> anyhow::Result<()> {
        let state = &self.original.state;
        if self.old.is_nats_server || state.messages == state.last_seq {
            return Ok(());
        }
        let download = Download::start(&self.old.session, self.name(), json!({"no_consumers": true})).await?;
        match download.read(|contents| Ok(contents.state)).await? {
            Some((last_seq, saved)) if last_seq == self.writer.state.last_seq => {
                self.writer.adopt(&saved).await
            }
            // Its schedules or markers have written on. The copy then derives the state from its messages.
            _ => Ok(()),
        }
    }

    /// Fails unless the old side can read the first of the `missing` messages, which it has by its inventory.
    async fn check_readable(&self, missing: &[Span]) -> anyhow::Result<()> {
        let Some(seq) = missing.first().map(|span| span.first) else {
            return Ok(());
        };
        let found = next_message(self.old, self.name(), seq, ">").await?;
        ensure!(
            found.is_some_and(|message| message.seq == seq),
            "{} has message {seq} and cannot read it, so it has not returned {}; {REMEDY}",
            self.old.label,
            describe(missing)
        );
        Ok(())
    }

    /// Whether the original is known to lack the `unread` messages. Fails if it has one. An earlier inventory, which is
    /// `cached`, suffices if it lacks them, since a removal is final.
    async fn are_gone(&self, unread: &[Span], cached: &mut Option<Inventory>) -> anyhow::Result<bool> {
        let held = |inventory: &Inventory| overlap(unread, &inventory.held);
        if unread.is_empty() || cached.as_ref().is_some_and(|cached| held(cached).is_empty()) {
            return Ok(true);
        }
        *cached = self.inventory().await?;
        match cached.as_ref().map(held) {
            Some(missing) if !missing.is_empty() => {
                self.check_readable(&missing).await?;
                let (label, missing) = (&self.old.label, describe(&missing));
                Err(Temporary(format!("{label} has failed to read {missing}")).into())
            }
            missing => Ok(missing.is_some()),
        }
    }

    /// Copies the new messages. Returns the subjects on which they may have replaced older ones, and how far it has read.
    async fn append(&mut self) -> anyhow::Result<Option<(BTreeSet<String>, u64)>> {
        let (config, state) = (&self.original.config, &self.original.state);
        let has_earlier = self.writer.state.messages > 0;
        let replaces = replaces_messages(config) && has_earlier;
        let after = self.writer.state.last_seq.max(state.first_seq.saturating_sub(1));
        let mut reader = Reader::new(self.old, self.name(), after, state.last_seq);
        let (mut subjects, mut next) = (BTreeSet::new(), reader.next().await?);
        while let Some(batch) = next {
            if replaces && subjects.len() < SUBJECTS_MAX {
                subjects.extend(batch.messages.iter().map(|message| message.subject.clone()));
            }
            self.warn_of_replaced_bytes(&batch.messages);
            let (count, bytes) = (batch.messages.len(), batch.messages.iter().map(size_of).sum());
            let generated = batch
                .messages
                .iter()
                .filter(|_| has_earlier && writes_itself(config));
            let removed = generated.flat_map(removed_by).collect();
            let is_intact;
            (next, is_intact) = try_join(reader.next(), self.writer.append(batch.messages)).await?;
            if !is_intact {
                return Ok(None);
            }
            self.writer.remove(removed).await?;
            self.tally.add_copied(count, bytes);
        }
        Ok(Some((subjects, reader.position)))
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
        let (old, name) = (self.old, self.name());
        let steps = subjects.iter().map(async |subject| {
            Ok(next_message(old, name, 1, subject).await?.map(|first| {
                let mut span = Span::new(0, first.seq - 1);
                span.subject.clone_from(subject);
                span
            }))
        });
        let spans = concurrently(REQUESTS_MAX, steps).await?.into_iter().flatten();
        self.writer.remove(spans.collect()).await
    }

    /// Removes what the original no longer has. Returns whether the copy has the rest, or `None` without inventories.
    async fn compare_inventories(&mut self) -> anyhow::Result<Option<bool>> {
        let (state, last) = (&self.writer.state, self.original.state.last_seq);
        if state.last_seq < last {
            return Ok(None);
        }
        let Some(original) = self.inventory().await? else {
            return Ok(None);
        };
        let Some(copy) = Inventory::get(self.writer.new, self.name(), state).await? else {
            return Ok(None);
        };
        let missing = difference(&original.held, &copy.held, last);
        self.check_readable(&missing).await?;
        let removed = difference(&copy.held, &original.held, last);
        self.writer.remove(removed).await?;
        Ok(Some(missing.is_empty()))
    }

    /// Reads the whole original again: removes what it lacks, and compares the rest.
    async fn compare_all(&mut self, pass: Pass) -> anyhow::Result<bool> {
        let state = &self.original.state;
        let mut reader = Reader::new(self.old, self.name(), 0, self.writer.state.last_seq);
        let (mut after, mut read, mut cached) = (0, 0, None);
        while let Some(batch) = reader.next().await? {
            let count = batch.messages.len();
            let skipped = gaps(batch.messages.iter().map(|message| message.seq), after, batch.end);
            // Without an inventory, the later message that the old side has returned must do as evidence.
            self.are_gone(&skipped, &mut cached).await?;
            self.writer.remove(skipped).await?;
            if !self.writer.has(batch.messages).await? {
                return Ok(false);
            }
            self.tally.add_compared(count);
            (after, read) = (batch.end, read + count as u64);
        }
        let rest = gaps([].into_iter(), after, state.last_seq);
        let is_complete = self.are_gone(&rest, &mut cached).await?;
        if let unread @ 1.. = self.messages_min().await?.saturating_sub(read) {
            let (label, unread) = (&self.old.label, plural(unread, "message"));
            bail!("{label} counts {unread} more than it can read; {REMEDY}");
        }
        // The count proves the end only while the original takes no new messages.
        if is_complete || pass == Pass::Final {
            self.writer.remove(rest).await?;
            self.writer.set_range(state).await?;
        }
        Ok(true)
    }
}
