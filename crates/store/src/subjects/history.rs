//! Histories: all sequences of a subject. Streams with `max_msgs_per_subject` above 1 need the oldest message of a
//! subject with every new one. Histories are stored in the layers, in memory and on disk. An existing history is
//! complete; subjects with too many messages, or with messages from before histories were kept, have none, and their
//! messages are scanned.

use std::hash::BuildHasher;

use prost::encoding::encode_varint;

use super::block::take_varint;
use super::{Damaged, SubjectState, Subjects};
use crate::ids::Seq;

/// Subjects with more messages than this have no history.
const MESSAGES_MAX: u64 = 64;
/// Approximate memory of a subject with one message in a table, bytes, to estimate whether all histories fit.
const SUBJECT_BYTES: usize = 200;
const MESSAGE_BYTES: usize = 16;

/// Decodes a history: ascending sequences, the first in full, the others as differences, as varints.
pub(super) fn seqs(mut history: &[u8]) -> impl Iterator<Item = u64> {
    let mut last = 0u64;
    std::iter::from_fn(move || {
        let delta = take_varint(&mut history)?;
        last = last.wrapping_add(delta);
        Some(last)
    })
}

fn encode(list: impl Iterator<Item = u64>, out: &mut Vec<u8>) {
    out.clear();
    let mut last = 0;
    for seq in list {
        encode_varint(seq.wrapping_sub(last), out);
        last = seq;
    }
}

/// Appends a sequence to the history of a subject that had `count` messages. Leaves it empty if it cannot be complete.
fn push(history: &mut Vec<u8>, count: u64, seq: u64) {
    let (mut known, mut last) = (0, 0);
    for before in seqs(history) {
        (known, last) = (known + 1, before);
    }
    if known == count && count < MESSAGES_MAX && last < seq {
        encode_varint(seq - last, history);
    } else {
        history.clear();
    }
}

/// Removes a sequence. If it is missing, the history is wrong and emptied.
fn remove(history: &mut Vec<u8>, seq: u64) {
    if history.is_empty() {
        return;
    }
    let before = std::mem::take(history);
    if seqs(&before).any(|known| known == seq) {
        encode(seqs(&before).filter(|known| *known != seq), history);
    }
}

impl Subjects {
    /// Updates the history of a subject with `count` messages for the new message `seq`.
    pub(super) fn history_add(&self, history: &mut Vec<u8>, count: u64, seq: Seq) {
        if self.keeps_histories {
            push(history, count, seq.0);
        } else {
            history.clear();
        }
    }

    /// Updates the history for the removal of `seq`, and `state` for the first message left.
    pub(super) fn history_remove(&self, history: &mut Vec<u8>, seq: Seq, state: &mut SubjectState) {
        if self.keeps_histories {
            remove(history, seq.0);
        } else {
            history.clear();
        }
        if let Some(first) = seqs(history).next() {
            state.first_bound = Seq(first);
        }
    }

    /// Oldest live message of `subject`, if its history is known.
    pub(crate) fn oldest(&self, subject: &[u8]) -> Option<Seq> {
        if !self.keeps_histories {
            return None;
        }
        let mut history = Vec::new();
        let hash = self.hasher.hash_one(subject);
        match self.table.find(subject, hash) {
            Some(n) => seqs(self.table.history(n)).next(),
            None => {
                self.lookup_below(subject, hash, &mut history).ok()?;
                seqs(&history).next()
            }
        }
        .map(Seq)
    }

    /// Starts or stops keeping histories. Returns whether those of existing messages must be read.
    pub(crate) const fn set_histories(&mut self, keep: bool) -> bool {
        let starts = keep && !self.keeps_histories;
        self.keeps_histories = keep;
        // The checkpoint had histories if they were kept when it was made.
        let known = std::mem::replace(&mut self.has_histories, keep);
        starts && !known && self.live > 0
    }

    /// Whether the histories of `msgs` messages surely need at most `bytes_max` of memory.
    pub(crate) const fn histories_fit(&self, msgs: usize, bytes_max: usize) -> bool {
        let subjects = self.live.saturating_mul(SUBJECT_BYTES);
        subjects.saturating_add(msgs.saturating_mul(MESSAGE_BYTES)) <= bytes_max
    }

    /// Adds a live sequence that is already counted. Either all of a stream are added in order, or none.
    pub(crate) fn add_history(&mut self, subject: &[u8], seq: Seq) -> Result<(), Damaged> {
        self.change(subject, |state, history| {
            // An existing history is correct already.
            let is_present = seqs(history).any(|known| known == seq.0);
            if state.count <= MESSAGES_MAX && !is_present {
                push(history, seqs(history).count() as u64, seq.0);
            }
        })
    }

    /// Records messages of `subject` that a search found: the oldest, or with `is_all` all of them, ascending.
    pub(crate) fn set_history(&mut self, subject: &[u8], found: &[Seq], is_all: bool) -> Result<(), Damaged> {
        let keep = self.keeps_histories && is_all;
        self.change(subject, |state, history| {
            history.clear();
            if keep && state.count <= MESSAGES_MAX {
                encode(found.iter().map(|seq| seq.0), history);
            }
            if let Some(first) = found.first() {
                state.first_bound = *first;
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// After any changes, a history is either exact or empty.
        #[test]
        fn histories_match_the_messages(steps in proptest::collection::vec((any::<bool>(), 0usize..100, 1u64..1 << 40), 0..200)) {
            let (mut history, mut model, mut last) = (Vec::new(), Vec::new(), 0);
            for (add, nth, delta) in steps {
                if add || model.is_empty() {
                    last += delta;
                    push(&mut history, model.len() as u64, last);
                    model.push(last);
                } else {
                    let seq = model.remove(nth % model.len());
                    remove(&mut history, seq);
                }
                prop_assert!(history.is_empty() || seqs(&history).eq(model.iter().copied()));
                prop_assert!(!history.is_empty() || model.is_empty() || model.len() as u64 >= MESSAGES_MAX / 2, "given up");
                if history.is_empty() {
                    // Restore the history, as a search would.
                    encode(model.iter().copied(), &mut history);
                }
            }
        }
    }

    #[test]
    fn long_histories_are_dropped() {
        let mut history = Vec::new();
        encode([5, 9].into_iter(), &mut history);
        let complete = history.clone();
        remove(&mut history, 7);
        assert!(history.is_empty(), "7 was never there");
        history.clone_from(&complete);
        push(&mut history, 3, 12);
        assert!(history.is_empty(), "one is not known");
        history.clone_from(&complete);
        push(&mut history, 2, 9);
        assert!(history.is_empty(), "given twice");
        history.clone_from(&complete);
        push(&mut history, 2, 12);
        assert_eq!(seqs(&history).collect::<Vec<_>>(), [5, 9, 12]);
    }
}
