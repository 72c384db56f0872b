//! Rates from the counters of two snapshots, and their recent history. A rate is unknown until there are two samples.

use std::collections::{HashMap, VecDeque};

use serde::Serialize;

use super::Snapshot;
use super::consumers::ConsumerRow;
use super::streams::StreamRow;

/// Most samples in one history.
const SAMPLES_MAX: usize = 100;
/// Most samples in the histories of all streams together.
const STREAM_SAMPLES_MAX: usize = 500_000;

/// Samples of three values with their time in milliseconds, the oldest first. NaN is unknown, and `null` in JSON.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct History(pub(super) VecDeque<(i64, [f32; 3])>);

impl History {
    #[expect(clippy::cast_possible_truncation, reason = "a chart needs few digits")]
    fn with(&self, now_ms: i64, values: [Option<f64>; 3], limit: usize) -> Self {
        let kept = self.0.iter().skip((self.0.len() + 1).saturating_sub(limit));
        let sample = (
            now_ms,
            values.map(|value| value.map_or(f32::NAN, |value| value as f32)),
        );
        Self(kept.copied().chain([sample]).collect())
    }
}

/// The sum of the known values, if there are any.
fn sum(values: impl Iterator<Item = Option<f64>>) -> Option<f64> {
    values.flatten().reduce(|a, b| a + b)
}

/// The growth of a counter per second; unknown if it was reset.
fn rate(now: u64, before: u64, elapsed_ms: i64) -> Option<f64> {
    let grown = now.checked_sub(before).filter(|_| elapsed_ms > 0)?;
    Some(grown as f64 * 1000.0 / elapsed_ms as f64)
}

fn stream_key(row: &StreamRow) -> [&str; 3] {
    [&row.site, &row.account, &row.name]
}

pub(super) fn continue_from(snapshot: &mut Snapshot, previous: &Snapshot) {
    let (now_ms, elapsed_ms) = (snapshot.now_ms, snapshot.now_ms.saturating_sub(previous.now_ms));
    for row in &mut snapshot.servers {
        let before = previous.servers.iter().find(|before| before.name == row.name);
        if let (Some(now), Some(before)) = (&row.info, before.and_then(|before| before.info.as_ref())) {
            row.in_rate = rate(now.in_client_msgs, before.in_client_msgs, elapsed_ms);
            row.out_rate = rate(now.out_client_msgs, before.out_client_msgs, elapsed_ms);
        }
    }

    let live = previous.consumers.iter().filter(|row| row.is_live);
    let delivered: HashMap<_, _> = live
        .map(|row| (row.key(), row.consumer.delivered.consumer_seq))
        .collect();
    for row in snapshot.consumers.iter_mut().filter(|row| row.is_live) {
        let before = delivered.get(&row.key()).copied();
        row.rate = before.and_then(|before| rate(row.consumer.delivered.consumer_seq, before, elapsed_ms));
    }

    let mut consumers = HashMap::<[&str; 3], Vec<&ConsumerRow>>::new();
    for row in snapshot.consumers.iter().filter(|row| row.is_live) {
        consumers
            .entry([&row.site, &row.account, &row.stream])
            .or_default()
            .push(row);
    }
    let streams: HashMap<_, _> = previous
        .streams
        .iter()
        .map(|row| (stream_key(row), row))
        .collect();
    let limit = (STREAM_SAMPLES_MAX / snapshot.streams.len().max(1)).clamp(2, SAMPLES_MAX);
    let empty = History::default();
    for row in &mut snapshot.streams {
        let before = streams.get(&stream_key(row)).copied();
        let states = row
            .stored
            .as_ref()
            .zip(before.and_then(|before| before.stored.as_ref()));
        let stored = states.and_then(|(now, before)| rate(now.last_seq, before.last_seq, elapsed_ms));
        let own = consumers.get(&stream_key(row)).map_or(&[][..], Vec::as_slice);
        let values = [
            stored,
            sum(own.iter().map(|row| row.rate)),
            sum(own.iter().map(|row| Some(row.consumer.num_pending as f64))),
        ];
        row.history = before
            .map_or(&empty, |before| &before.history)
            .with(now_ms, values, limit);
        row.rate = stored;
    }

    let totals = [
        sum(snapshot.servers.iter().map(|row| row.in_rate)),
        sum(snapshot.servers.iter().map(|row| row.out_rate)),
        sum(snapshot.streams.iter().map(|row| row.rate)),
    ];
    snapshot.history = previous.history.with(now_ms, totals, SAMPLES_MAX);
}
