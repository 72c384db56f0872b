//! Chooses the best copy of each stream and consumer from the stores of a nats-server cluster.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use natterjack_jetstream::filestore::{ConsumerMeta, ConsumerState};
use natterjack_jetstream_server::migration::messages;
use natterjack_jetstream_server::migration::nats_store::StreamDir;

use super::{Report, display_name, plural};
use crate::command_line::print_stderr;

/// The copy of a stream to import.
#[derive(Debug)]
pub(super) struct Chosen {
    pub(super) best: StreamDir,
    /// The other copies of the stream, whose consumers may be further ahead.
    pub(super) others: Vec<StreamDir>,
}

/// What the ranking needs to know about one copy.
#[derive(Debug, Clone, Copy, Default)]
struct CopySummary {
    created_ns: i64,
    last_seq: u64,
    last_ts_ns: i64,
    messages: u64,
    is_intact: bool,
}

impl CopySummary {
    /// Reads the whole copy, and verifies every message.
    fn read(copy: &StreamDir) -> Result<Self, String> {
        let meta = copy.meta.as_ref().map_err(ToString::to_string)?;
        let read = messages::read(&copy.folder, &meta.config.name, &copy.keys, &mut |_| Ok(()))
            .map_err(|error| error.to_string())?;
        Ok(Self {
            created_ns: meta.created.0,
            last_seq: read.last_seq,
            last_ts_ns: read.last_ts_ns,
            messages: read.messages,
            is_intact: read.damage.is_empty(),
        })
    }

    /// Whether the stream was deleted and recreated as `other` while this copy's server was offline. Creation times
    /// alone do not show that, since each replica may have its own.
    const fn is_replaced_by(&self, other: &Self) -> bool {
        self.last_ts_ns > 0
            && other.created_ns > self.last_ts_ns
            && other.last_ts_ns > self.last_ts_ns
            && other.last_seq <= self.last_seq
    }
}

/// Returns the indexes of the copies of the current stream, most complete first. Unreadable copies are `None` and come
/// last.
fn rank(summaries: &[Option<CopySummary>]) -> Vec<usize> {
    let is_replaced = |copy: CopySummary| summaries.iter().flatten().any(|other| copy.is_replaced_by(other));
    let mut order: Vec<usize> = (0..summaries.len())
        .filter(|index| !summaries[*index].is_some_and(is_replaced))
        .collect();
    order.sort_by_key(|index| {
        Reverse(summaries[*index].map(|copy| (copy.last_seq, copy.is_intact, copy.messages)))
    });
    order
}

fn choose_one(title: &str, copies: Vec<StreamDir>, report: &mut Report) -> Option<Chosen> {
    let mut order = vec![0];
    if copies.len() > 1 {
        print_stderr(&format!("Comparing {} copies of {title}", copies.len()));
        let read: Vec<_> = copies.iter().map(CopySummary::read).collect();
        order = rank(&read.iter().map(|copy| copy.clone().ok()).collect::<Vec<_>>());
        report.line(format_args!("Copies of {title}:"));
        for (index, (copy, summary)) in copies.iter().zip(read).enumerate() {
            let summary = summary.map(|summary| {
                let (count, damage) = (
                    plural(summary.messages, "message"),
                    if summary.is_intact { "" } else { ", damaged" },
                );
                format!("{count}, last sequence {}{damage}", summary.last_seq)
            });
            let verdict = match order.iter().position(|ranked| *ranked == index) {
                Some(0) => " (chosen)",
                Some(_) => "",
                None => " (an earlier stream of that name)",
            };
            let (Ok(text) | Err(text)) = summary;
            report.line(format_args!("  {}: {text}{verdict}", copy.folder.display()));
        }
    }
    let mut copies: Vec<_> = copies.into_iter().map(Some).collect();
    let mut ranked = order
        .into_iter()
        .filter_map(|index| copies.get_mut(index)?.take());
    Some(Chosen {
        best: ranked.next()?,
        others: ranked.collect(),
    })
}

/// Chooses one copy of each stream, and reports the choices.
pub(super) fn choose(found: Vec<StreamDir>, report: &mut Report) -> Vec<Chosen> {
    let mut streams = BTreeMap::<_, Vec<StreamDir>>::new();
    for copy in found {
        streams
            .entry((copy.account.clone(), copy.name()))
            .or_default()
            .push(copy);
    }
    let chosen = |((account, name), copies): ((String, String), _)| {
        choose_one(&display_name(&account, &name), copies, report)
    };
    streams.into_iter().filter_map(chosen).collect()
}

/// Keeps only the most advanced state of each consumer. The delivery count is compared first, since it only grows.
pub(super) fn keep_most_advanced(consumers: &mut Vec<(ConsumerMeta, ConsumerState)>) {
    consumers.sort_by_key(|(meta, state)| {
        let progress = (
            state.delivered.consumer,
            state.ack_floor.stream,
            Reverse(state.pending.len()),
        );
        (meta.name.clone(), Reverse(progress))
    });
    consumers.dedup_by(|(next, _), (first, _)| next.name == first.name);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn copy(created_ns: i64, last_seq: u64, last_ts_ns: i64, is_intact: bool) -> Option<CopySummary> {
        Some(CopySummary {
            created_ns,
            last_seq,
            last_ts_ns,
            messages: last_seq,
            is_intact,
        })
    }

    #[test]
    fn copies_rank_by_last_sequence_then_by_damage() {
        let copies = [
            None,
            copy(1, 50, 5, true),
            copy(2, 90, 9, false),
            copy(3, 90, 9, true),
        ];
        assert_eq!(rank(&copies), [3, 2, 1, 0]);
    }

    #[test]
    fn a_stream_that_was_created_again_wins_but_a_new_replica_does_not() {
        assert_eq!(rank(&[copy(1, 90, 9, true), copy(20, 3, 25, true)]), [1]);
        assert_eq!(rank(&[copy(1, 90, 9, true), copy(20, 3, 2, true)]), [0, 1]);
    }
}
