//! Which sequences a stream has, by its state.
//!
//! A read cannot tell: nats-server answers "no message found" for every error of its store, and passes over corrupt
//! messages. Its state comes from memory, so that is the evidence for a removal.

use natterjack_jsapi::errors;
use natterjack_jsapi::extensions::incoming::Span;
use natterjack_jsapi::stream::StreamState;

use super::original::stream_info;
use super::side::Side;
use crate::view::human::{self, first_few, plural};

/// Number of deleted sequences up to which a side is asked to list them.
const LIST_MAX: u64 = 1_000_000;

/// The sequences after `after` and up to `last` that are not among the ascending `present` ones.
pub(super) fn gaps(present: impl Iterator<Item = u64>, after: u64, last: u64) -> Vec<Span> {
    outside(present.map(|seq| (seq, seq)), after, last)
}

/// The sequences after `after` and up to `last` that are in none of the ascending `spans`.
pub(super) fn gaps_of(spans: &[Span], after: u64, last: u64) -> Vec<Span> {
    outside(spans.iter().map(|span| (span.first, span.last)), after, last)
}

fn outside(runs: impl Iterator<Item = (u64, u64)>, mut after: u64, last: u64) -> Vec<Span> {
    let mut gaps = Vec::new();
    for (first, end) in runs.take_while(|(first, _)| *first <= last) {
        if first.saturating_sub(1) > after {
            gaps.push(Span::new(after + 1, first - 1));
        }
        after = after.max(end);
    }
    gaps.extend((after < last).then(|| Span::new(after + 1, last)));
    gaps
}

/// The sequences that are in both ascending lists.
pub(super) fn overlap(spans: &[Span], others: &[Span]) -> Vec<Span> {
    let mut shared = Vec::new();
    for span in spans {
        let from = others.partition_point(|other| other.last < span.first);
        let touching = others[from..].iter().take_while(|other| other.first <= span.last);
        shared
            .extend(touching.map(|other| Span::new(span.first.max(other.first), span.last.min(other.last))));
    }
    shared
}

/// The sequences up to `last` that are in `spans`, and not in `others`.
pub(super) fn difference(spans: &[Span], others: &[Span], last: u64) -> Vec<Span> {
    overlap(spans, &gaps_of(others, 0, last))
}

pub(super) fn count(spans: &[Span]) -> u64 {
    spans.iter().map(|span| span.last - span.first + 1).sum()
}

/// Describes `spans`, e.g. `4 messages (2, 7 to 9)`.
pub(super) fn describe(spans: &[Span]) -> String {
    let name = |span: &Span| match span.last - span.first {
        0 => span.first.to_string(),
        _ => format!("{} to {}", span.first, span.last),
    };
    let names: Vec<String> = spans.iter().map(name).collect();
    let messages = plural(human::count(count(spans).into()), "message");
    format!("{messages} ({})", first_few(names.iter().map(String::as_str)))
}

/// The fewest messages up to the sequence `last` that a stream in `state` can have.
pub(super) const fn messages_min(state: &StreamState, last: u64) -> u64 {
    state.messages.saturating_sub(state.last_seq.saturating_sub(last))
}

/// The runs of messages of a stream in `state`, unless its list of deleted sequences is incomplete.
fn held(state: &StreamState) -> Option<Vec<Span>> {
    if state.messages == 0 {
        return Some(Vec::new());
    }
    let deleted = state.deleted.iter().copied();
    let held = gaps(deleted, state.first_seq.saturating_sub(1), state.last_seq);
    (count(&held) == state.messages).then_some(held)
}

pub(super) async fn state(side: &Side, stream: &str, request: &str) -> anyhow::Result<StreamState> {
    let info = stream_info(side, stream, request).await?;
    Ok(info.ok_or(errors::STREAM_NOT_FOUND)?.0.state)
}

/// A stream's runs of messages up to its `last_seq`.
#[derive(Debug)]
pub(super) struct Inventory {
    pub(super) held: Vec<Span>,
    pub(super) last_seq: u64,
}

impl Inventory {
    /// Returns `None` if the stream, which was in the state `known`, has too many deleted sequences to list.
    pub(super) async fn get(side: &Side, stream: &str, known: &StreamState) -> anyhow::Result<Option<Self>> {
        if known.num_deleted > LIST_MAX {
            return Ok(None);
        }
        Ok(Self::of(
            &state(side, stream, r#"{"deleted_details":true}"#).await?,
        ))
    }

    /// Returns `None` unless `state` lists all deleted sequences.
    pub(super) fn of(state: &StreamState) -> Option<Self> {
        let last_seq = state.last_seq;
        held(state).map(|held| Self { held, last_seq })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(spans: &[Span]) -> Vec<(u64, u64)> {
        spans.iter().map(|span| (span.first, span.last)).collect()
    }

    #[test]
    fn gaps_become_spans() {
        assert_eq!(
            pairs(&gaps([3, 4, 7].into_iter(), 0, 9)),
            [(1, 2), (5, 6), (8, 9)]
        );
        assert_eq!(pairs(&gaps([5].into_iter(), 4, 5)), []);
        assert_eq!(pairs(&gaps([1, 6, 6, 12].into_iter(), 4, 7)), [(5, 5), (7, 7)]);
    }

    #[test]
    fn equal_counts_do_not_hide_a_difference() {
        let (copy, original) = (
            [Span::new(1, 4), Span::new(8, 9)],
            [Span::new(3, 6), Span::new(8, 12)],
        );
        assert_eq!(describe(&difference(&copy, &original, 9)), "2 messages (1 to 2)");
        assert_eq!(
            describe(&difference(&original, &copy, 10)),
            "3 messages (5 to 6, 10)"
        );
    }

    #[test]
    fn a_list_that_does_not_explain_the_count_is_no_evidence() {
        let mut state = StreamState {
            messages: 3,
            first_seq: 5,
            last_seq: 9,
            deleted: vec![6, 9],
            ..StreamState::default()
        };
        assert_eq!(pairs(&held(&state).unwrap()), [(5, 5), (7, 8)]);
        state.deleted.pop();
        assert!(held(&state).is_none());
    }
}
