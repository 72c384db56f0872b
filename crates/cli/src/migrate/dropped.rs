//! Notices messages that the old side drops while it is read.
//!
//! When a read meets a truncated block, nats-server deletes the rest of that block, and does not report it as lost. That
//! looks like any other removal, so the evidence is a run of vanished messages that the stream's settings do not explain.

use natterjack_jsapi::extensions::incoming::Span;
use natterjack_jsapi::stream::{StreamConfig, StreamState};

use super::inventory::{Inventory, count, gaps_of};

/// The most messages that `added` new ones can have removed, other than the oldest. `None` if time removes any.
pub(super) fn allowance(config: &StreamConfig, added: u64) -> Option<u64> {
    let each = match (config.allow_rollup_hdrs, config.max_msgs_per_subject) {
        (true, limit @ 1..) => limit.unsigned_abs(),
        (true, _) => u64::MAX,
        (false, limit) => u64::from(limit > 0),
    };
    (!config.allow_msg_ttl).then_some(added.saturating_mul(each))
}

/// The messages after `consumed` that have vanished together with a neighbour, other than the oldest.
pub(super) fn vanished(before: &Inventory, later: &Inventory, consumed: u64) -> Vec<Span> {
    let Some(first) = later.held.first() else {
        return Vec::new();
    };
    let gaps = gaps_of(&later.held, first.first.max(consumed), before.last_seq);
    let in_gap = |gap: Span| {
        let from = before.held.partition_point(|held| held.last < gap.first);
        let touching = before.held[from..]
            .iter()
            .take_while(|held| held.first <= gap.last);
        let spans: Vec<Span> = touching
            .map(|held| Span::new(held.first.max(gap.first), held.last.min(gap.last)))
            .collect();
        if count(&spans) > 1 { spans } else { Vec::new() }
    };
    gaps.into_iter().flat_map(in_gap).collect()
}

/// The fewest messages, other than the oldest, that were removed between the two states.
pub(super) const fn vanished_count(before: &StreamState, later: &StreamState) -> u64 {
    let added = later.last_seq.saturating_sub(before.last_seq);
    let kept = later
        .messages
        .saturating_add(later.first_seq.saturating_sub(before.first_seq));
    before.messages.saturating_add(added).saturating_sub(kept)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::migrate::inventory::describe;

    fn inventory(runs: &[(u64, u64)]) -> Inventory {
        let held = runs
            .iter()
            .map(|(first, last)| Span::new(*first, *last))
            .collect();
        Inventory { held, last_seq: 20 }
    }

    #[test]
    fn only_neighbours_that_vanish_together_count() {
        let before = inventory(&[(1, 5), (8, 8), (10, 20)]);
        let found = |later, consumed| describe(&vanished(&before, &inventory(later), consumed));
        assert_eq!(found(&[(3, 5), (10, 14), (16, 20)], 0), "0 messages ()");
        assert_eq!(found(&[(1, 5), (11, 17)], 0), "5 messages (8, 10, 18 to 20)");
        assert_eq!(found(&[(1, 5), (11, 17)], 12), "3 messages (18 to 20)");
    }
}
