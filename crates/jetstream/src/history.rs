//! What a stream remembers so that a sequence means one message: the gaps that losses have left, the origin that it mirrors,
//! and the backup that it continues.
//!
//! After a loss nothing may be left that tells how far the stream had got. So it continues at a sequence that grows with the
//! wall clock, faster than a stream can assign sequences for long. That is beyond the sequences of any earlier history,
//! also of one that had skipped a gap itself. It stays below 2^53, which JavaScript's numbers hold exactly, until 2083.
//!
//! Earlier versions skip the same sequences, and ignore the rest in the log and in checkpoints. So it is no part of a
//! replica's digest.

use std::fmt::Write as _;

use bytes::Bytes;
use natterjack_jsapi::GoTime;
use natterjack_jsapi::stream::Gap;
use natterjack_store::{Seq, State};

use crate::codec::{put, put_bytes, take, take_text};
use crate::command::{Command, NOTE, VERSION};

/// The start of 2026, from when the sequence after a gap grows.
const EPOCH_NS: i64 = 1_767_225_600_000_000_000;
/// The time in which it grows by one.
const SEQUENCE_NS: u64 = 200;
/// How far a clock may have been set back, for a stream that is ahead of it.
const CLOCK_ERROR_NS: u64 = 3600 * 1_000_000_000;
/// Number of gaps that a stream remembers.
const GAPS_MAX: usize = 8;

/// A log entry that changes a [`History`].
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Note {
    /// Entries may be lost, so the next leader must skip a gap.
    Loss,
    /// Also a [`Command::Skip`], which has the rest of the gap appended.
    Gap(Gap),
    /// A mirror copies from the origin with this identity.
    Origin(String),
    /// The stream was restored from a backup that ends with this sequence.
    Restored(u64),
    /// This many of the messages that were restored from a tier are dropped as lost.
    Dropped(u64),
}

impl Note {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = vec![VERSION, NOTE];
        match self {
            Self::Gap(gap) => {
                out = Command::Skip {
                    last: gap.last_seq,
                    ts_ns: 0,
                }
                .encode()
                .into();
                put(&mut out, gap.first_seq);
                put(&mut out, gap.time.0.cast_unsigned());
            }
            Self::Loss => out.push(1),
            Self::Origin(identity) => {
                out.push(2);
                put_bytes(&mut out, identity.as_bytes());
            }
            Self::Restored(last) => {
                out.push(3);
                put(&mut out, *last);
            }
            Self::Dropped(count) => {
                out.push(4);
                put(&mut out, *count);
            }
        }
        out.into()
    }

    /// Returns `None` for any other command.
    pub(crate) fn decode(command: &[u8]) -> Option<Self> {
        let mut rest = Command::without_condition(command)?;
        let rest = &mut rest;
        if let Some((last_seq, _)) = Command::take_skip(rest) {
            let (first_seq, time) = (take(rest)?, GoTime(take(rest)?.cast_signed()));
            return Some(Self::Gap(Gap {
                first_seq,
                last_seq,
                time,
            }));
        }
        match rest.split_first_chunk()? {
            ([VERSION, NOTE, 1], _) => Some(Self::Loss),
            ([VERSION, NOTE, 2], mut rest) => take_text(&mut rest).map(Self::Origin),
            ([VERSION, NOTE, 3], mut rest) => take(&mut rest).map(Self::Restored),
            ([VERSION, NOTE, 4], mut rest) => take(&mut rest).map(Self::Dropped),
            _ => None,
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct History {
    /// The latest gaps, oldest first.
    pub(crate) gaps: Vec<Gap>,
    /// Whether a loss has no gap yet.
    pub(crate) is_gap_due: bool,
    /// Identity of a mirror's origin; empty if it is not known.
    pub(crate) origin: String,
    /// The last sequence of the backup that the stream was restored from, or 0.
    pub(crate) restored_seq: u64,
    /// The time stamp of that sequence; 0 if the backup does not record it.
    pub(crate) restored_ts_ns: i64,
    /// The identity of the stream that this backup was taken from; empty if the backup does not record it.
    pub(crate) restored_from: String,
    /// The end of the gap that precedes the next message, after a restore from a tier; otherwise 0. Until that message the
    /// stream is exactly as it was saved.
    pub(crate) reserved_seq: u64,
    /// Number of saved messages that the operator has dropped as lost, during or after a restore from a tier.
    pub(crate) unrestored: u64,
}

impl History {
    pub(crate) fn apply(&mut self, note: Note) {
        match note {
            Note::Loss => self.is_gap_due = true,
            Note::Gap(gap) => {
                self.is_gap_due = false;
                if gap.last_seq >= self.reserved_seq {
                    self.reserved_seq = 0;
                }
                self.gaps.push(gap);
                self.gaps.drain(..self.gaps.len().saturating_sub(GAPS_MAX));
            }
            Note::Origin(identity) => self.origin = identity,
            Note::Restored(last) => self.restored_seq = last,
            Note::Dropped(count) => self.unrestored = self.unrestored.saturating_add(count),
        }
    }

    /// The gap to skip at `now_ns`, in a stream with this `state` whose sequences have started at `first_seq`. `None` if no
    /// sequence is left.
    pub(crate) fn next_gap(&self, state: &State, first_seq: u64, now_ns: i64) -> Option<Gap> {
        let since = |ns: i64| u64::try_from(now_ns.saturating_sub(ns.max(EPOCH_NS))).unwrap_or(0);
        let (last, mut end) = (
            state.last_seq.0,
            first_seq.saturating_add(since(EPOCH_NS) / SEQUENCE_NS),
        );
        if end <= last {
            // A purge has taken the stream ahead of the clock, or the clock is wrong.
            let known_ns = self.gaps.last().map_or(0, |gap| gap.time.0).max(state.last_ts_ns);
            end = last.saturating_add(since(known_ns).saturating_add(CLOCK_ERROR_NS) / SEQUENCE_NS);
        }
        (state.last_seq < Seq::LIMIT).then(|| Gap {
            first_seq: state.last_seq.next().0,
            last_seq: end.min(Seq::LIMIT.0),
            time: GoTime(now_ns),
        })
    }

    /// The form in a checkpoint: numbers with spaces between them, then the origin, `restored_from` and `unrestored`, each
    /// after a line break. Empty for the default.
    pub(crate) fn encode(&self) -> String {
        if *self == Self::default() {
            return String::new();
        }
        let mut text = format!("{} {}", u8::from(self.is_gap_due), self.restored_seq);
        for gap in &self.gaps {
            let _infallible = write!(
                text,
                " {} {} {}",
                gap.first_seq,
                gap.last_seq,
                gap.time.0.cast_unsigned()
            );
        }
        if (self.restored_ts_ns, self.reserved_seq) != (0, 0) {
            let _infallible = write!(
                text,
                " {} {}",
                self.restored_ts_ns.cast_unsigned(),
                self.reserved_seq
            );
        }
        let _infallible = write!(text, "\n{}", self.origin);
        if !self.restored_from.is_empty() || self.unrestored > 0 {
            let _infallible = write!(text, "\n{}", self.restored_from);
        }
        if self.unrestored > 0 {
            let _infallible = write!(text, "\n{}", self.unrestored);
        }
        text
    }

    pub(crate) fn decode(text: &str) -> Option<Self> {
        let (numbers, origin) = text.split_once('\n')?;
        let (origin, rest) = origin.split_once('\n').unwrap_or((origin, ""));
        let (restored_from, unrestored) = rest.split_once('\n').unwrap_or((rest, ""));
        let numbers: Vec<u64> = numbers
            .split(' ')
            .map(|n| n.parse().ok())
            .collect::<Option<_>>()?;
        let ([is_gap_due, restored_seq], gaps) = numbers.split_first_chunk()?;
        let gap = |&[first_seq, last_seq, time]: &[u64; 3]| Gap {
            first_seq,
            last_seq,
            time: GoTime(time.cast_signed()),
        };
        let (gaps, rest) = gaps.as_chunks();
        let [restored_ts_ns, reserved_seq] = rest.first_chunk().copied().unwrap_or_default();
        Some(Self {
            gaps: gaps.iter().take(GAPS_MAX).map(gap).collect(),
            restored_ts_ns: restored_ts_ns.cast_signed(),
            reserved_seq: reserved_seq.min(Seq::LIMIT.0),
            is_gap_due: *is_gap_due != 0,
            origin: origin.to_owned(),
            restored_from: restored_from.to_owned(),
            restored_seq: *restored_seq,
            unrestored: unrestored.parse().unwrap_or(0),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND_NS: i64 = 1_000_000_000;
    const NOW_NS: i64 = EPOCH_NS + 86_400 * SECOND_NS;

    fn end(last: u64, last_ts_ns: i64, first_seq: u64, now_ns: i64) -> Option<u64> {
        let state = State {
            last_seq: Seq(last),
            last_ts_ns,
            ..State::default()
        };
        let gap = History::default().next_gap(&state, first_seq, now_ns)?;
        assert_eq!(gap.first_seq, last + 1);
        Some(gap.last_seq)
    }

    #[test]
    fn a_gap_covers_a_lost_gap_and_the_messages_after_it() {
        for first_seq in [0, 1 << 60] {
            let first = end(first_seq + 7, NOW_NS, first_seq, NOW_NS).unwrap();
            let assigned = first + 4_000_000;
            for known in [first_seq, first_seq + 7, first, assigned] {
                assert!(end(known, NOW_NS, first_seq, NOW_NS + SECOND_NS).unwrap() > assigned);
            }
        }
    }

    #[test]
    fn a_stream_that_is_ahead_of_the_clock_skips_what_it_may_have_assigned_since_its_last_message() {
        assert_eq!(
            end(1 << 50, NOW_NS - SECOND_NS, 0, NOW_NS),
            Some((1 << 50) + 3601 * 5_000_000)
        );
        assert_eq!(end(7, NOW_NS, 0, 0), Some(7 + 3600 * 5_000_000));
        assert_eq!(end(Seq::LIMIT.0 - 1, NOW_NS, 0, NOW_NS), Some(Seq::LIMIT.0));
        assert_eq!(end(Seq::LIMIT.0, NOW_NS, 0, NOW_NS), None);
    }

    #[test]
    fn notes_and_histories_read_back_and_a_gap_is_a_skip_for_earlier_versions() {
        let gap = |n| Gap {
            first_seq: n,
            last_seq: 99,
            time: GoTime(NOW_NS),
        };
        let mut history = History {
            restored_ts_ns: NOW_NS,
            reserved_seq: 100,
            restored_from: "old".into(),
            unrestored: 3,
            ..History::default()
        };
        let gaps = (0..20).map(|n| Note::Gap(gap(n)));
        for note in gaps.chain([
            Note::Loss,
            Note::Origin("a b".into()),
            Note::Restored(5),
            Note::Dropped(2),
        ]) {
            let conditional = Command::with_expected_last_seq(Seq(3), &note.encode());
            let skip = matches!(note, Note::Gap(_)).then_some(Command::Skip { last: 99, ts_ns: 0 });
            assert_eq!(
                (Note::decode(&conditional), Command::decode(&conditional)),
                (Some(note.clone()), skip)
            );
            history.apply(note);
            assert_eq!(History::decode(&history.encode()).as_ref(), Some(&history));
        }
        assert_eq!(history.gaps, Vec::from_iter((12..20).map(gap)));
        assert_eq!(Note::decode(&Command::Skip { last: 99, ts_ns: 1 }.encode()), None);
    }
}
