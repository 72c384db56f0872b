//! Chooses the current copy of each stream and consumer from the stores of a nats-server cluster.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use natterjack_formats::filestore::raft::LogPosition;
use natterjack_formats::filestore::{ConsumerMeta, ConsumerState};
use natterjack_jetstream_server::migration::messages;
use natterjack_jetstream_server::migration::nats_store::{self, StreamDir};
use natterjack_jsapi::stream::{Retention, StreamConfig};
use natterjack_text::{plural, thousands};

use super::cluster::{Cluster, Standing};
use super::{Report, display_name};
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
    /// The end of its raft log, which has the deletes and purges.
    log: Option<LogPosition>,
    /// The total length of its consumers' logs, if their acks remove messages.
    acks: u64,
}

impl CopySummary {
    /// Reads the whole copy, and verifies every message.
    fn read(copy: &StreamDir, cluster: &Cluster) -> Result<Self, String> {
        let meta = copy.meta.as_ref().map_err(ToString::to_string)?;
        let read = messages::read(&copy.folder, &meta.config.name, &copy.keys, &mut |_| Ok(()))
            .map_err(|error| error.to_string())?;
        let mut summary = Self {
            created_ns: meta.created.0,
            last_seq: read.last_seq,
            last_ts_ns: read.last_ts_ns,
            messages: read.messages,
            is_intact: read.damage.is_empty(),
            ..Self::default()
        };
        if let Standing::Current(assigned) = cluster.standing(copy) {
            summary.created_ns = assigned.stream.created.0;
            summary.log = cluster.position(copy, &assigned.stream.group);
            let consumers = assigned
                .consumers
                .values()
                .filter(|_| meta.config.retention != Retention::Limits);
            let logs = consumers.filter_map(|consumer| cluster.position(copy, &consumer.group));
            summary.acks = logs.fold(0, |sum, log| sum.saturating_add(log.index));
        }
        Ok(summary)
    }

    /// Whether the stream was deleted and recreated as `other` while this copy's server was offline. Creation times
    /// alone do not show that, since each replica may have its own.
    const fn is_replaced_by(&self, other: &Self) -> bool {
        self.log.is_none()
            && self.last_ts_ns > 0
            && other.created_ns > self.last_ts_ns
            && other.last_ts_ns > self.last_ts_ns
            && other.last_seq <= self.last_seq
    }

    /// How up to date it is. The last sequence comes first, since a log may end in entries that were never applied.
    const fn progress(&self) -> (u64, Option<LogPosition>, u64) {
        (self.last_seq, self.log, self.acks)
    }

    fn describe(&self) -> String {
        let log = self
            .log
            .map(|log| format!(", raft term {} index {}", log.term, log.index));
        let damage = if self.is_intact { "" } else { ", damaged" };
        let count = plural(thousands(self.messages), "message");
        format!(
            "{count}{}, last sequence {}{damage}",
            log.unwrap_or_default(),
            self.last_seq
        )
    }
}

/// Returns the indexes of the copies of the current stream, the best first. Unreadable copies are `None` and come last.
fn rank(summaries: &[Option<CopySummary>]) -> Vec<usize> {
    let is_replaced = |copy: CopySummary| summaries.iter().flatten().any(|other| copy.is_replaced_by(other));
    let mut order: Vec<usize> = (0..summaries.len())
        .filter(|index| !summaries[*index].is_some_and(is_replaced))
        .collect();
    order.sort_by_key(|index| {
        Reverse(summaries[*index].map(|copy| (copy.progress(), copy.is_intact, copy.messages)))
    });
    order
}

/// Whether another intact copy has fewer or more messages than `best`, and no raft log explains that.
fn is_disputed(best: &CopySummary, summaries: &[Option<CopySummary>], config: &StreamConfig) -> bool {
    // Each server expires messages until it is stopped.
    let expires = config.max_age.0 > 0 || config.allow_msg_ttl;
    let disputes = |other: &CopySummary| {
        let is_behind =
            other.last_seq < best.last_seq || (other.log.is_some() && other.progress() < best.progress());
        other.is_intact && other.messages != best.messages && !is_behind && !other.is_replaced_by(best)
    };
    !expires && summaries.iter().flatten().any(disputes)
}

fn choose_one(title: &str, copies: Vec<StreamDir>, cluster: &Cluster, report: &mut Report) -> Option<Chosen> {
    let mut order = vec![0];
    if copies.len() > 1 {
        print_stderr(&format!("Comparing {} copies of {title}", copies.len()));
        let read: Vec<_> = copies
            .iter()
            .map(|copy| CopySummary::read(copy, cluster))
            .collect();
        let summaries: Vec<_> = read.iter().map(|copy| copy.clone().ok()).collect();
        order = rank(&summaries);
        report.line(format_args!("Copies of {title}:"));
        for (index, (copy, summary)) in copies.iter().zip(read).enumerate() {
            let verdict = match order.iter().position(|ranked| *ranked == index) {
                Some(0) => " (chosen)",
                Some(_) => "",
                None => " (an earlier stream of that name)",
            };
            let (Ok(text) | Err(text)) = summary.map(|summary| summary.describe());
            report.line(format_args!("  {}: {text}{verdict}", copy.folder.display()));
        }
        let best = *order.first()?;
        let created = |index: &usize| summaries[*index].map(|summary| summary.created_ns);
        let is_unrelated = |index: &usize| {
            created(index).is_some_and(|time| Some(time) != created(&best))
                && !cluster.has_same_meta_group(&copies[*index], &copies[best])
        };
        if (0..copies.len()).any(|index| is_unrelated(&index)) {
            report.damage("these are not replicas of one cluster: only the chosen stream is imported, with its consumers");
            order.retain(|index| !is_unrelated(index));
        } else if let (Some(summary), Ok(meta)) = (&summaries[best], &copies[best].meta)
            && is_disputed(summary, &summaries, &meta.config)
        {
            report.damage(
                "the copies differ, and their raft logs do not tell why: deleted messages may be back",
            );
        }
    }
    let mut copies: Vec<_> = copies.into_iter().map(Some).collect();
    let mut ranked = order
        .into_iter()
        .filter_map(|index| copies.get_mut(index)?.take());
    let mut best = ranked.next()?;
    if let (Standing::Current(assigned), Ok(meta)) = (cluster.standing(&best), &mut best.meta) {
        (meta.created, meta.config) = (assigned.stream.created, assigned.stream.config.clone());
    }
    Some(Chosen {
        best,
        others: ranked.collect(),
    })
}

/// Chooses one copy of each stream, and reports the choices and the streams that have none.
pub(super) fn choose(found: Vec<StreamDir>, cluster: &Cluster, report: &mut Report) -> Vec<Chosen> {
    let mut streams = BTreeMap::<_, Vec<StreamDir>>::new();
    for copy in found {
        if matches!(cluster.standing(&copy), Standing::Deleted) {
            report.line(format_args!(
                "{} is skipped: the cluster has deleted that stream",
                copy.folder.display()
            ));
        } else {
            streams
                .entry((copy.account.clone(), copy.name()))
                .or_default()
                .push(copy);
        }
    }
    cluster.report_missing(&streams.keys().cloned().collect(), report);
    let chosen = |((account, name), copies): ((String, String), _)| {
        choose_one(&display_name(&account, &name), copies, cluster, report)
    };
    streams.into_iter().filter_map(chosen).collect()
}

impl Chosen {
    /// The most advanced state of each consumer among all copies, and why the others are left out, by name.
    pub(super) fn consumers(
        &self,
        cluster: &Cluster,
    ) -> (Vec<(ConsumerMeta, ConsumerState)>, BTreeMap<String, String>) {
        let assigned = match cluster.standing(&self.best) {
            Standing::Current(assigned) => Some(&assigned.consumers),
            Standing::Unknown | Standing::Deleted => None,
        };
        let (mut all, mut left_out) = (Vec::new(), BTreeMap::new());
        for (name, consumer) in assigned.into_iter().flatten() {
            let why = if consumer.config.mem_storage {
                "it is a memory consumer"
            } else {
                super::STORED_ELSEWHERE
            };
            if !consumer.config.durable_name.is_empty() {
                left_out.insert(name.clone(), why.to_owned());
            }
        }
        for copy in [&self.best].into_iter().chain(&self.others) {
            let (consumers, damage) = nats_store::consumers(&copy.folder, &copy.name(), &copy.keys);
            let exists = |name: &str| !cluster.is_consumer_deleted(copy, name);
            left_out.extend(
                damage
                    .into_iter()
                    .filter(|(name, _)| exists(name))
                    .map(|(name, why)| (name, why.to_string())),
            );
            for (mut meta, state) in consumers.into_iter().filter(|(meta, _)| exists(&meta.name)) {
                let current = assigned.and_then(|assigned| assigned.get(&meta.name));
                let log = current.and_then(|current| cluster.position(copy, &current.group));
                if let Some(current) = current {
                    meta.config = current.config.clone();
                }
                all.push((log, meta, state));
            }
        }
        // Without logs the delivery count decides, since only a reset lowers it.
        all.sort_by_key(|(log, meta, state)| {
            let progress = (
                *log,
                state.delivered.consumer,
                state.ack_floor.stream,
                Reverse(state.pending.len()),
            );
            (meta.name.clone(), Reverse(progress))
        });
        all.dedup_by(|(_, next, _), (_, first, _)| next.name == first.name);
        for (_, meta, _) in &all {
            left_out.remove(&meta.name);
        }
        (
            all.into_iter().map(|(_, meta, state)| (meta, state)).collect(),
            left_out,
        )
    }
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
            ..CopySummary::default()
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

    #[test]
    fn the_raft_log_tells_which_copy_has_missed_deletes() {
        let with = |index: Option<u64>, acks, messages| {
            let log = index.map(|index| LogPosition { term: 0, index });
            copy(1, 100, 5, true).map(|copy| CopySummary {
                messages,
                log,
                acks,
                ..copy
            })
        };
        for (copies, expected) in [
            ([with(Some(100), 0, 100), with(Some(102), 0, 49)], (1, false)),
            ([with(Some(100), 5, 95), with(Some(100), 60, 40)], (1, false)),
            ([with(Some(100), 0, 49), with(Some(100), 0, 100)], (1, true)),
            ([with(None, 0, 49), with(Some(100), 0, 100)], (1, true)),
            ([with(None, 0, 100), with(None, 0, 100)], (0, false)),
        ] {
            let best = rank(&copies)[0];
            let is_disputed = is_disputed(&copies[best].unwrap(), &copies, &StreamConfig::default());
            assert_eq!((best, is_disputed), expected, "{copies:?}");
        }
    }
}
