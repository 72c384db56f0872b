//! Continues a stream after a loss, beyond every sequence that it may have assigned. [`crate::history`] says how far.
//!
//! A standalone stream's driver logs the gap before the stream serves. In a cluster the loss is in the log, or known to every
//! replica of a recreated stream, and each leader proposes the gap before any message until one is committed. A stream that
//! is restored from a tier only reserves its gap, which is logged just before its first message.

use natterjack_jsapi::GoTime;
use natterjack_jsapi::stream::Gap;
use natterjack_store::{EntryBody, Seq};

use crate::clock::Now;
use crate::consumer::Names;
use crate::effect::{Effects, Level};
use crate::group::{StreamGroup, Waiters};
use crate::history::{History, Note};

/// A gap that a leader has proposed.
#[derive(Debug)]
pub(super) struct ProposedGap {
    gap: Gap,
    /// Whether the log has rejected it, and it waits for a message to need it.
    is_rejected: bool,
}

impl StreamGroup {
    pub(in crate::group) const fn history(&self) -> &History {
        &self.stream.history
    }

    pub(in crate::group) const fn history_mut(&mut self) -> &mut History {
        &mut self.stream.history
    }

    /// The entry that tells a replicated stream that entries before it may be lost.
    #[must_use]
    pub fn loss_entry() -> EntryBody {
        EntryBody::Command(Note::Loss.encode())
    }

    /// Tells a replica of a loss that precedes its log.
    pub fn expect_gap(&mut self) {
        self.history_mut().is_gap_due = self.assigns_sequences();
    }

    /// A mirror or an incoming stream gets the same messages under the same sequences again.
    fn assigns_sequences(&self) -> bool {
        let config = self.stream.config();
        config.mirror.is_none() && !config.sealed && !self.stream.is_incoming
    }

    /// Decides on the gap after a loss, and reports it. `None` if the stream needs none.
    fn decide_gap(&self, now: Now, fx: &mut dyn Effects) -> Option<Gap> {
        let (state, first_seq) = (self.stream.store.state(), self.stream.config().first_seq);
        let gap = self.history().next_gap(&state, first_seq, now.wall_ns);
        let gap = gap.filter(|_| self.assigns_sequences())?;
        let (
            Names { account, stream, .. },
            Gap {
                first_seq, last_seq, ..
            },
        ) = (&self.names, &gap);
        let text = format!(
            "Stream '{account} > {stream}' may have lost its last messages, and skips the sequences {first_seq} to {last_seq}, so that none is used twice"
        );
        fx.log(Level::Warning, &text);
        Some(gap)
    }

    /// The entry with which a standalone stream that may have lost its end continues. The driver logs and
    /// [replays](Self::replay) it after all others.
    pub fn gap_entry(&self, now: Now, fx: &mut dyn Effects) -> Option<EntryBody> {
        Some(EntryBody::Command(Note::Gap(self.decide_gap(now, fx)?).encode()))
    }

    /// On a new leader, proposes the gap for a loss that has none yet. Call it before any message is accepted.
    pub fn propose_due_gap(&mut self, now: Now, fx: &mut dyn Effects) {
        let gap = self
            .history()
            .is_gap_due
            .then(|| self.decide_gap(now, fx))
            .flatten();
        if let Some(replica) = &mut self.replica {
            replica.gap = gap.map(|gap| ProposedGap {
                gap,
                is_rejected: true,
            });
        }
        self.retry_gap();
    }

    /// Keeps the sequences of a gap unused after a rollback. A rejected gap is proposed again only once a message has been
    /// rolled back for lack of it, since a log that rejects everything would otherwise be busy with it.
    pub(in crate::group) fn retry_gap(&mut self) {
        let is_due = self.history().is_gap_due;
        let proposed = self.replica.as_mut().and_then(|replica| replica.gap.as_mut());
        let Some(proposed) = proposed.filter(|_| is_due) else {
            return;
        };
        proposed.is_rejected = !proposed.is_rejected;
        let (gap, is_rejected) = (proposed.gap.clone(), proposed.is_rejected);
        self.stream
            .mark_assigned(Seq(gap.last_seq), self.stream.overlay.last_ts_ns);
        if !is_rejected {
            self.propose_note(&Note::Gap(gap));
        }
    }

    /// The reserved gap, if the open batch has the first message after it.
    pub(in crate::group) fn gap_before_batch(&self) -> Option<Gap> {
        let (reserved, overlay) = (self.history().reserved_seq, &self.stream.overlay);
        let is_first = reserved > 0
            && !self.batch.is_empty()
            && overlay.last_seq.0.saturating_sub(self.batch.len().into()) == reserved;
        let last = is_first.then(|| self.stream.store.state().last_seq)?;
        (last.0 < reserved).then(|| Gap {
            first_seq: last.next().0,
            last_seq: reserved,
            time: GoTime(overlay.last_ts_ns),
        })
    }

    /// Proposes `note` after all messages decided so far and before all later ones.
    pub(in crate::group) fn propose_note(&mut self, note: &Note) {
        self.close_batch();
        self.closed
            .push_back((EntryBody::Command(note.encode()), Waiters::default()));
    }

    /// Applies `body` to the history, if it is a note.
    pub(super) fn apply_note(&mut self, body: &EntryBody) {
        if let EntryBody::Command(bytes) = body
            && let Some(note) = Note::decode(bytes)
            && !self.is_void(body)
            && (note != Note::Loss || self.assigns_sequences())
        {
            self.history_mut().apply(note);
        }
    }

    /// The latest gaps, oldest first.
    #[must_use]
    pub fn gaps(&self) -> &[Gap] {
        &self.history().gaps
    }
}
