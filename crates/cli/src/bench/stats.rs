//! Benchmark statistics (message counts, times, latencies) and their output formats.

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use serde_json::{Value, json};

use crate::ids;
use crate::input::values::{to_f64, truncate};
use crate::view::{csv, human, plot};

/// Maximum recorded latency: one hour, in nanoseconds.
const LATENCY_MAX: u64 = 3_600_000_000_000;

/// Statistics of one client.
#[derive(Debug)]
pub(super) struct Stats {
    pub(super) messages: u64,
    started: Option<Instant>,
    ended: Option<Instant>,
    /// Latency per operation, in nanoseconds.
    latencies: Histogram<u64>,
}

impl Stats {
    pub(super) fn new() -> anyhow::Result<Self> {
        Ok(Self {
            messages: 0,
            started: None,
            ended: None,
            latencies: Histogram::new_with_max(LATENCY_MAX, 3)?,
        })
    }

    pub(super) fn begin(&mut self) -> Instant {
        *self.started.get_or_insert_with(Instant::now)
    }

    pub(super) fn end(&mut self) {
        self.ended = Some(Instant::now());
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.started.map_or(Duration::ZERO, |started| started.elapsed())
    }

    /// Records the latency of one operation.
    pub(super) fn record(&mut self, time: Duration) {
        self.latencies
            .saturating_record(u64::try_from(time.as_nanos()).unwrap_or(LATENCY_MAX));
    }

    fn seconds(&self) -> f64 {
        let took = self
            .started
            .zip(self.ended)
            .map_or(Duration::ZERO, |(started, ended)| ended - started);
        took.as_secs_f64().max(1e-9)
    }

    fn rate(&self) -> f64 {
        to_f64(self.messages) / self.seconds()
    }
}

fn rates(rate: f64, size: u64) -> String {
    let bytes = human::bytes(truncate(rate * to_f64(size)).unsigned_abs());
    format!("{} msgs/sec ~ {bytes}/sec", human::count(truncate(rate).into()))
}

/// Formats nanoseconds as microseconds with two decimals.
fn micros(nanos: f64) -> String {
    let micros = nanos / 1000.0;
    let fraction = format!("{:.2}", micros.fract());
    let (whole_part, fraction) = if fraction.starts_with('1') {
        (micros.trunc() + 1.0, "00")
    } else {
        (micros.trunc(), &fraction[2..])
    };
    format!("{}.{fraction}us", human::count(truncate(whole_part).into()))
}

fn quantiles(latencies: &Histogram<u64>) -> [(&'static str, f64); 7] {
    let at = |share: f64| to_f64(latencies.value_at_quantile(share));
    [
        ("min", to_f64(latencies.min())),
        ("avg", latencies.mean()),
        ("max", to_f64(latencies.max())),
        ("P50", at(0.5)),
        ("P90", at(0.9)),
        ("P99", at(0.99)),
        ("P99.9", at(0.999)),
    ]
}

fn latency_text(latencies: &Histogram<u64>) -> String {
    if latencies.is_empty() {
        return String::new();
    }
    quantiles(latencies)
        .iter()
        .map(|(name, value)| format!(" ~ {name}: {}", micros(*value)))
        .collect()
}

/// Aggregates all clients: the message rate from the earliest start to the latest end, and the merged latencies.
fn aggregate(all: &[Stats]) -> (f64, Option<Histogram<u64>>) {
    let started = all.iter().filter_map(|stats| stats.started).min();
    let ended = all.iter().filter_map(|stats| stats.ended).max();
    let seconds = started
        .zip(ended)
        .map_or(1e-9, |(started, ended)| (ended - started).as_secs_f64().max(1e-9));
    let messages: u64 = all.iter().map(|stats| stats.messages).sum();
    let mut latencies = all.first().map(|stats| stats.latencies.clone());
    if let Some(sum) = &mut latencies {
        for stats in &all[1..] {
            // All histograms have the same range, so merging should not fail.
            if sum.add(&stats.latencies).is_err() {
                break;
            }
        }
    }
    (to_f64(messages) / seconds, latencies)
}

/// Formats the results like the official `nats` CLI.
pub(super) fn report(title: &str, all: &[Stats], size: u64) -> String {
    let (rate, latencies) = aggregate(all);
    let latencies = latencies.filter(|latencies| !latencies.is_empty());
    let mut text = String::new();
    if let [stats] = all {
        text += &format!(
            "NATS {title} stats: {}{}\n",
            rates(stats.rate(), size),
            latency_text(&stats.latencies)
        );
    } else {
        for (number, stats) in (1..).zip(all) {
            let messages = human::count(stats.messages.into());
            text += &format!(
                "  [{number}] {}{} ({messages} msgs)\n",
                rates(stats.rate(), size),
                latency_text(&stats.latencies)
            );
        }
        let each: Vec<f64> = all.iter().map(Stats::rate).collect();
        let average = each.iter().sum::<f64>() / to_f64(each.len() as u64);
        let deviation = (each.iter().map(|rate| (rate - average).powi(2)).sum::<f64>()
            / to_f64(each.len() as u64))
        .sqrt();
        let min = each.iter().copied().fold(f64::INFINITY, f64::min);
        let max = each.iter().copied().fold(0.0, f64::max);
        let [min, average, max, deviation] =
            [min, average, max, deviation].map(|n| human::count(truncate(n).into()));
        text += &format!("\n NATS {title} aggregated stats: {}\n", rates(rate, size));
        text += &format!(" message rates min {min} | avg {average} | max {max} | stddev {deviation} msgs\n");
        if let Some(latencies) = &latencies {
            let parts = quantiles(latencies).map(|(name, value)| format!("{name} {}", micros(value)));
            text += &format!(" latencies per operation {}\n", parts.join(" | "));
        }
    }
    if let Some(latencies) = latencies.filter(|_| std::io::stdout().is_terminal()) {
        text += &format!("\n{}", histogram(&latencies));
    }
    text
}

/// Latency histogram up to P99. The slowest 1% would dominate the scale.
fn histogram(latencies: &Histogram<u64>) -> String {
    let max = latencies.value_at_quantile(0.99).max(10);
    let bars: Vec<(String, f64)> = latencies
        .iter_linear(max.div_ceil(10))
        .take(10)
        .map(|step| {
            (
                format!("≤ {}", micros(to_f64(step.value_iterated_to()))),
                to_f64(step.count_since_last_iteration()),
            )
        })
        .collect();
    // `plot::bars` sorts by length, but these must stay in latency order.
    let widest = bars
        .iter()
        .map(|(name, _)| name.chars().count())
        .max()
        .unwrap_or(0);
    let highest = bars.iter().map(|(_, count)| *count).fold(1.0, f64::max);
    let bar = |count: f64| plot::bar(count / highest, 40);
    bars.iter()
        .map(|(name, count)| format!("  {name:>widest$}: {} ({})\n", bar(*count), human::float(*count)))
        .collect()
}

/// Formats the results as CSV, one row per client.
pub(super) fn csv(all: &[Stats], size: u64) -> String {
    let run = ids::unique();
    let headers = "#RunID,ClientID,MsgCount,MsgBytes,MsgsPerSec,BytesPerSec,DurationSecs,MinLatencyMicroSecs,\
                   AvgLatencyMicroSecs,MaxLatencyMicroSecs,P50LatencyMicroSecs,P90LatencyMicroSecs,P99LatencyMicroSecs,\
                   P99.9LatencyMicroSecs,StdDevLatencyMicroSecs";
    let mut text = csv::line(headers.split(','), ',');
    for (index, stats) in all.iter().enumerate() {
        let (messages, rate) = (stats.messages, stats.rate());
        let mut cells = vec![
            run.clone(),
            format!("P{index}"),
            messages.to_string(),
            (messages * size).to_string(),
            truncate(rate).to_string(),
        ];
        let mut fractions = vec![rate * to_f64(size), stats.seconds()];
        fractions.extend(
            quantiles(&stats.latencies)
                .iter()
                .map(|(_, value)| value / 1000.0),
        );
        fractions.push(stats.latencies.stdev() / 1000.0);
        cells.extend(fractions.iter().map(|value| format!("{value:.6}")));
        text += &csv::line(cells, ',');
    }
    text
}

pub(super) fn to_json(all: &[Stats], size: u64) -> Value {
    let (rate, latencies) = aggregate(all);
    let named = |latencies: &Histogram<u64>| -> Value {
        quantiles(latencies)
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).into()))
            .collect::<serde_json::Map<_, _>>()
            .into()
    };
    let client = |stats: &Stats| json!({"messages": stats.messages, "seconds": stats.seconds(), "messages_per_second": stats.rate(), "latency_ns": named(&stats.latencies)});
    json!({
        "messages": all.iter().map(|stats| stats.messages).sum::<u64>(), "message_size": size, "messages_per_second": rate,
        "latency_ns": latencies.as_ref().map(named), "clients": all.iter().map(client).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_for_one_and_several_clients() {
        let make_stats = |messages: u64| {
            let mut make_stats = Stats::new().unwrap();
            make_stats.begin();
            make_stats.messages = messages;
            make_stats.record(Duration::from_micros(1500));
            make_stats.end();
            make_stats
        };
        let stats = report("Core NATS publisher", &[make_stats(10)], 128);
        assert!(
            stats.starts_with("NATS Core NATS publisher stats: ") && stats.contains("min: 1,49")
                || stats.contains("min: 1,50"),
            "{stats}"
        );
        let two = report("x", &[make_stats(10), make_stats(20)], 128);
        assert!(
            two.contains("[2] ") && two.contains("(20 msgs)") && two.contains("aggregated stats"),
            "{two}"
        );
        assert_eq!(csv(&[make_stats(1), make_stats(2)], 1).lines().count(), 3);
        assert_eq!(to_json(&[make_stats(1), make_stats(2)], 1)["messages"], 3);
        assert_eq!(
            (micros(80.0), micros(2_173_580.0), micros(999.0)),
            ("0.08us".into(), "2,173.58us".into(), "1.00us".into())
        );
    }
}
