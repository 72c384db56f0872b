//! Rates from the counters of two snapshots, and their recent history. A rate is unknown until there are two samples.

use std::collections::{BTreeMap, HashMap, VecDeque};

use serde::Serialize;

use super::consumers::ConsumerRow;
use super::streams::StreamRow;
use super::{Snapshot, site};
use crate::recording::{Recording, SLOT_MS, SLOTS, Series};
use crate::report::Report;

const HOUR_MS: i64 = 3_600_000;
/// The latest samples, which are not averaged over a slot yet.
const RECENT_SAMPLES: usize = 30;
/// Most samples in one history. Averaged samples are at least half a slot apart.
const SAMPLES_MAX: usize = 2 * SLOTS + RECENT_SAMPLES;
/// Most samples in the histories of all streams together.
const STREAM_SAMPLES_MAX: usize = 500_000;
/// The history of a stream that has been idle is no longer than this.
const IDLE_SAMPLES_MAX: usize = 4;

/// Samples of three values with their time in milliseconds, the oldest first. NaN is unknown, and `null` in JSON.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct History(pub(super) VecDeque<(i64, [f32; 3])>);

impl History {
    /// Adds up the series of several servers, each with its last slot.
    fn recorded<'a>(parts: impl IntoIterator<Item = (i64, &'a Series)>) -> Self {
        let mut slots = BTreeMap::<i64, [f32; 3]>::new();
        for (last_slot, series) in parts {
            for (age, values) in (0..).zip(series.iter().rev().take(SLOTS)) {
                let sums = slots.entry(last_slot.saturating_sub(age)).or_default();
                *sums = [0, 1, 2].map(|at| sums[at] + values[at]);
            }
        }
        Self(
            slots
                .into_iter()
                .map(|(slot, sums)| (slot.saturating_mul(SLOT_MS), sums))
                .collect(),
        )
    }

    /// Adds zeros before the first sample, back to `start_ms`.
    fn begin_at(&mut self, start_ms: i64, now_ms: i64) {
        let first_ms = self
            .0
            .front()
            .map_or(now_ms, |(at, _)| at.saturating_sub(SLOT_MS));
        for at in [first_ms, start_ms].into_iter().filter(|_| start_ms <= first_ms) {
            self.0.push_front((at, [0.0; 3]));
        }
    }

    /// Averages the sample that has just ceased to be recent with the one before it, if both lie within one slot.
    fn thin(&mut self) {
        let Some(at) = self.0.len().checked_sub(RECENT_SAMPLES + 3) else {
            return;
        };
        let [(start, _), (middle, earlier), (end, later)] = [0, 1, 2].map(|offset| self.0[at + offset]);
        if (1..=SLOT_MS).contains(&end.saturating_sub(start)) {
            let share = end.saturating_sub(middle) as f32 / end.saturating_sub(start) as f32;
            self.0[at + 2].1 = [0, 1, 2].map(|n| earlier[n] + (later[n] - earlier[n]) * share);
            self.0.remove(at + 1);
        }
    }

    #[expect(clippy::cast_possible_truncation, reason = "a chart needs few digits")]
    fn with(&self, now_ms: i64, values: [Option<f64>; 3], limit: usize) -> Self {
        let values = values.map(|value| value.map_or(f32::NAN, |value| value as f32));
        let mut next = self.clone();

        // A level line needs only its ends.
        let is_same = |(_, other): &&(i64, [f32; 3])| other.map(f32::to_bits) == values.map(f32::to_bits);
        if self.0.iter().rev().take(2).filter(is_same).count() == 2 {
            next.0.pop_back();
        }
        next.0.push_back((now_ms, values));
        next.thin();
        let start_ms = now_ms.saturating_sub(HOUR_MS);
        while next.0.len() > limit || next.0.get(1).is_some_and(|(at, _)| *at <= start_ms) {
            next.0.pop_front();
        }
        if let Some((at, _)) = next.0.front_mut() {
            *at = start_ms.max(*at);
        }
        next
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

/// Fills the histories of a first snapshot from what the servers have recorded.
pub(super) fn begin(snapshot: &mut Snapshot, reports: &[Report]) {
    let recordings = || {
        reports
            .iter()
            .filter_map(|report| Some((report, report.recording.as_ref()?)))
    };
    let totals =
        |(_, recording): (_, &'_ Recording)| History::recorded([(recording.last_slot, &recording.totals)]);
    for row in &mut snapshot.servers {
        let own = recordings().find(|(report, _)| report.server.server_name == row.name);
        row.history = own.map(totals).unwrap_or_default();
    }
    snapshot.history =
        History::recorded(recordings().map(|(_, recording)| (recording.last_slot, &recording.totals)));
    let is_complete = recordings().all(|(_, recording)| !recording.is_partial);
    let start_ms = snapshot
        .history
        .0
        .front()
        .map(|(at, _)| *at)
        .filter(|_| is_complete);
    if snapshot.is_restricted {
        // Later samples count the writes to visible streams only.
        for (_, values) in &mut snapshot.history.0 {
            values[2] = f32::NAN;
        }
    }
    // Only a stream's leader records its writes.
    for row in snapshot.streams.iter_mut().filter(|row| !row.is_leader_hidden) {
        let of_site = recordings().filter(|(report, _)| site(report) == row.site);
        row.history = History::recorded(of_site.filter_map(|(_, recording)| {
            Some((
                recording.last_slot,
                recording.streams.get(&row.account)?.get(&row.name)?,
            ))
        }));
        if let Some(start_ms) = start_ms {
            row.history.begin_at(start_ms, snapshot.now_ms);
        }
    }
}

/// Computes the rates since `previous`, and adds them to its histories.
pub(super) fn continue_from(snapshot: &mut Snapshot, previous: &Snapshot) {
    let (now_ms, elapsed_ms) = (snapshot.now_ms, snapshot.now_ms.saturating_sub(previous.now_ms));
    let empty = History::default();
    for row in &mut snapshot.servers {
        let before = previous.servers.iter().find(|before| before.name == row.name);
        if let (Some(now), Some(before)) = (&row.info, before.and_then(|before| before.info.as_ref())) {
            row.in_rate = rate(now.in_client_msgs, before.in_client_msgs, elapsed_ms);
            row.out_rate = rate(now.out_client_msgs, before.out_client_msgs, elapsed_ms);
        }
        let values = [row.in_rate, row.out_rate, None];
        row.history = before
            .map_or(&empty, |before| &before.history)
            .with(now_ms, values, SAMPLES_MAX);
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
    let active = previous
        .streams
        .iter()
        .filter(|row| row.history.0.len() > IDLE_SAMPLES_MAX);
    let limit = (STREAM_SAMPLES_MAX / active.count().max(1)).clamp(2 * IDLE_SAMPLES_MAX, SAMPLES_MAX);
    for row in &mut snapshot.streams {
        let before = streams.get(&stream_key(row)).copied();
        let states = row
            .stored
            .as_ref()
            .zip(before.and_then(|before| before.stored.as_ref()));
        let stored = states.and_then(|(now, before)| rate(now.last_seq, before.last_seq, elapsed_ms));
        let own = consumers.get(&stream_key(row)).map_or(&[][..], Vec::as_slice);
        let unconsumed = (row.stored.is_some() && row.consumers == 0).then_some(0.0);
        let values = [
            stored,
            sum(own.iter().map(|row| row.rate)).or(unconsumed),
            sum(own.iter().map(|row| Some(row.consumer.num_pending as f64))).or(unconsumed),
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
