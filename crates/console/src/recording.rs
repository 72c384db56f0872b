//! The last hour of a server's rates, so that charts are filled when a console opens. Each server records its own part
//! all the time, in slots of the wall clock; the collecting server adds the parts up.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

/// Time between two samples, milliseconds.
pub const SLOT_MS: i64 = 10_000;
/// Samples in an hour.
pub(crate) const SLOTS: usize = 360;
/// Most streams with a series. With 12 bytes a sample, they take 4.3 MB.
const STREAMS_MAX: usize = 1000;

/// Three values in consecutive slots, the oldest first.
pub type Series = VecDeque<[f32; 3]>;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Recording {
    /// The slot with which all series end.
    pub(crate) last_slot: i64,
    /// Messages per second from clients, to clients, and into streams.
    pub(crate) totals: Series,
    /// By account and name, for the streams that were not idle: messages stored and delivered per second, and pending.
    pub(crate) streams: BTreeMap<String, BTreeMap<String, Series>>,
    /// Whether an active stream was left out, so that a missing series does not mean an idle stream.
    pub(crate) is_partial: bool,
}

/// What a stream's replica has done since the last sample.
#[derive(Debug, Clone, Default)]
pub struct StreamSample {
    pub account: String,
    pub name: String,
    /// Counted only by the leader.
    pub stored: u64,
    pub delivered: u64,
    pub pending: u64,
}

fn push(series: &mut Series, values: [f32; 3], slots: usize) {
    for _ in 0..slots {
        if series.len() == SLOTS {
            series.pop_front();
        }
        // Doubling would overshoot the hour.
        series.reserve_exact(usize::from(series.len() == series.capacity()) * 30);
        series.push_back(values);
    }
}

impl Recording {
    /// Whether a sample is due at `now_ms`.
    pub const fn is_due(&self, now_ms: i64) -> bool {
        now_ms / SLOT_MS != self.last_slot
    }

    /// Records what has happened in the last `elapsed_ms`: the messages from and to `clients`, and the streams that were
    /// not idle.
    pub fn add(&mut self, now_ms: i64, elapsed_ms: u64, clients: [u64; 2], streams: &[StreamSample]) {
        let slot = now_ms / SLOT_MS;
        // A stall spreads the sample over the slots that it missed. After a step of the clock, the old slots mean nothing.
        let passed = usize::try_from(slot.saturating_sub(self.last_slot)).ok();
        let slots = passed
            .filter(|slots| (1..=SLOTS).contains(slots))
            .unwrap_or_else(|| {
                *self = Self::default();
                1
            });
        self.last_slot = slot;
        let rate = |count: u64| count as f32 * 1000.0 / elapsed_ms.max(1) as f32;
        let stored = streams
            .iter()
            .map(|stream| stream.stored)
            .fold(0, u64::saturating_add);
        push(
            &mut self.totals,
            [clients[0], clients[1], stored].map(rate),
            slots,
        );
        let mut count = 0;
        for series in self.streams.values_mut().flat_map(BTreeMap::values_mut) {
            push(series, [0.0; 3], slots);
            count += 1;
        }
        self.is_partial = false;
        for stream in streams {
            let of_account = self.streams.entry(stream.account.clone()).or_default();
            if !of_account.contains_key(&stream.name) {
                if count == STREAMS_MAX {
                    self.is_partial = true;
                    continue;
                }
                count += 1;
                push(
                    of_account.entry(stream.name.clone()).or_default(),
                    [0.0; 3],
                    slots,
                );
            }
            let latest = of_account
                .get_mut(&stream.name)
                .into_iter()
                .flat_map(|series| series.iter_mut().rev().take(slots));
            latest.for_each(|values| {
                *values = [rate(stream.stored), rate(stream.delivered), stream.pending as f32]
            });
        }
        self.streams.retain(|_, of_account| {
            of_account.retain(|_, series| series.iter().rev().flatten().any(|value| *value > 0.0));
            !of_account.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stream(name: usize) -> StreamSample {
        StreamSample {
            name: name.to_string(),
            stored: 50,
            ..StreamSample::default()
        }
    }

    #[test]
    fn an_hour_is_kept_of_a_bounded_number_of_streams() {
        let mut recording = Recording::default();
        let streams: Vec<_> = (0..=STREAMS_MAX).map(stream).collect();
        recording.add(SLOT_MS, 10_000, [20, 30], &streams);
        assert_eq!(
            (recording.streams[""].len(), recording.is_partial),
            (STREAMS_MAX, true)
        );
        for slot in 2..400 {
            recording.add(slot * SLOT_MS, 10_000, [20, 30], &streams[..1]);
        }
        let series: Vec<_> = recording.streams[""].values().collect();
        assert_eq!(
            (series.len(), series[0].len(), series[0].capacity()),
            (1, SLOTS, SLOTS)
        );
        assert_eq!(recording.totals, [[2.0, 3.0, 5.0]; SLOTS]);
    }

    #[test]
    fn a_stall_fills_its_slots_and_a_step_of_the_clock_starts_again() {
        let mut recording = Recording::default();
        recording.add(5000 * SLOT_MS, 10_000, [0, 0], &[]);
        recording.add(5003 * SLOT_MS, 30_000, [30, 0], &[]);
        assert_eq!(
            recording.totals,
            [[0.0; 3], [1.0, 0.0, 0.0], [1.0, 0.0, 0.0], [1.0, 0.0, 0.0]]
        );
        for slot in [4000, 9000] {
            recording.add(slot * SLOT_MS, 10_000, [0, 0], &[]);
            assert_eq!(recording.totals.len(), 1);
        }
    }
}
