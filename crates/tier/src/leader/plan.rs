//! Chooses the pieces that a round drops, rewrites or merges.

use std::ops::Range;

use natterjack_store::{Seq, seeded};

use crate::piece::{PIECE_MESSAGES_MAX, Piece};

/// Number of small neighbours that are merged.
const MERGED_PIECES: usize = 16;
/// Most bytes of records in a merged piece.
const MERGED_BYTES_MAX: u64 = 16 << 20;
/// Maximum number of optional rewrites in a round, so that they do not delay the next head. They only save space or
/// requests.
const OPTIONAL_MAX: usize = 16;

/// The number of messages of the ascending `runs` that are within `seqs`.
pub(super) fn count_within(runs: &[Range<Seq>], seqs: &Range<Seq>) -> u64 {
    let runs = runs[runs.partition_point(|run| run.end <= seqs.start)..].iter();
    let overlap = |run: &Range<Seq>| run.end.min(seqs.end).0 - run.start.max(seqs.start).0;
    runs.take_while(|run| run.start < seqs.end).map(overlap).sum()
}

/// Whether the merged piece would be within the size limits, and at least twice the largest of `pieces`. The doubling
/// bounds how often a message is copied.
fn is_worth_merging(pieces: &[Piece]) -> bool {
    let sizes = pieces.iter().map(|piece| u64::from(piece.record_bytes));
    let (total, largest) = (sizes.clone().sum::<u64>(), sizes.max().unwrap_or(0));
    let messages: u64 = pieces.iter().map(|piece| u64::from(piece.messages)).sum();
    total <= MERGED_BYTES_MAX && messages <= PIECE_MESSAGES_MAX && largest * 2 <= total
}

/// Returns the index ranges of `pieces` to replace, and whether more are left for another round. Each range becomes one
/// piece with its `live` messages, or is dropped if it has none. Pieces that are `is_broken` are uploaded again.
pub(super) fn plan(
    pieces: &[Piece],
    live: &[Range<Seq>],
    encrypts: bool,
    is_broken: impl Fn(&Piece) -> bool,
) -> (Vec<Range<usize>>, bool) {
    let counts: Vec<u64> = pieces
        .iter()
        .map(|piece| count_within(live, &piece.seqs()))
        .collect();
    // Limits remove messages from the front, so the first piece is soon dropped anyway.
    let first = counts.iter().position(|count| *count > 0);
    let (mut ranges, mut optional, mut at) = (Vec::new(), 0, 0);
    while let Some(piece) = pieces.get(at) {
        let dead = counts[at..].iter().take_while(|count| **count == 0).count();
        let is_sparse = counts[at] * 2 < u64::from(piece.messages) && Some(at) != first;
        let (len, is_optional) = match pieces.get(at..at + MERGED_PIECES) {
            _ if dead > 0 => (dead, false),
            _ if piece.erased_at > 0 && !seeded::has("tier-erase-kept") || is_broken(piece) => (1, false),
            Some(group)
                if is_worth_merging(group)
                    && group
                        .iter()
                        .all(|piece| piece.erased_at == 0 && !is_broken(piece)) =>
            {
                (MERGED_PIECES, true)
            }
            _ => (usize::from(is_sparse || encrypts && !piece.is_encrypted), true),
        };
        optional += usize::from(is_optional && len > 0);
        if len > 0 && (!is_optional || optional <= OPTIONAL_MAX) {
            ranges.push(at..at + len);
        }
        at += len.max(1);
    }
    (ranges, optional > OPTIONAL_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pieces(count: u64, record_bytes: u32) -> Vec<Piece> {
        let piece = |n| Piece {
            first: n * 10,
            last: n * 10 + 9,
            messages: 10,
            record_bytes,
            ..Piece::default()
        };
        (0..count).map(piece).collect()
    }

    #[test]
    fn dead_sparse_and_erased_pieces_are_replaced() {
        let mut pieces = pieces(7, 8 << 20);
        pieces[6].erased_at = 1;
        let live = [Seq(29)..Seq(34), Seq(40)..Seq(45), Seq(50)..Seq(69)];
        assert_eq!(
            plan(&pieces, &live, false, |_| false),
            (vec![0..2, 3..4, 6..7], false)
        );
    }

    #[test]
    fn only_small_pieces_of_similar_size_are_merged() {
        let all = [Seq(0)..Seq(10_000), Seq(20_000)..Seq(20_001)];
        assert_eq!(
            plan(&pieces(40, 2 << 20), &all, false, |_| false),
            (vec![], false)
        );
        let mut small = pieces(33, 100);
        small[0].record_bytes = 10_000;
        assert_eq!(plan(&small, &all, false, |_| false), (vec![1..17, 17..33], false));
        let (ranges, has_more) = plan(&pieces(40, 2 << 20), &all, true, |_| false);
        assert_eq!((ranges.len(), has_more), (OPTIONAL_MAX, true));
    }
}
