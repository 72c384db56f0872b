//! Formats the medians of samples as a table or as JSON.

use std::fmt::Write as _;

use serde_json::{Value, json};

use crate::meter::Sample;

/// One case on both servers.
#[derive(Debug, Clone)]
pub struct Row {
    /// The case.
    pub name: &'static str,
    /// Runs on ours.
    pub ours: Vec<Sample>,
    /// Runs on nats-server.
    pub peer: Vec<Sample>,
}

fn median(samples: &[Sample], of: impl Fn(&Sample) -> f64) -> f64 {
    let mut all: Vec<f64> = samples.iter().map(of).collect();
    all.sort_unstable_by(f64::total_cmp);
    all.get(all.len() / 2).copied().unwrap_or(0.0)
}

/// Formats a number with the decimal places that its size needs.
fn figure(value: f64) -> String {
    match value {
        v if v >= 10_000.0 => format!("{:.0}k", v / 1_000.0),
        v if v >= 100.0 => format!("{v:.0}"),
        v if v >= 1.0 => format!("{v:.2}"),
        v => format!("{v:.3}"),
    }
}

/// Our figure, that of nats-server, and their ratio.
fn pair(ours: f64, peer: f64) -> String {
    if peer <= 0.0 {
        return figure(ours);
    }
    format!("{} / {} = {:.2}", figure(ours), figure(peer), ours / peer)
}

impl Row {
    /// A case that has not run.
    #[must_use]
    pub const fn new(name: &'static str) -> Self {
        Self {
            name,
            ours: Vec::new(),
            peer: Vec::new(),
        }
    }

    fn cells(&self) -> [String; 7] {
        let both = |of: fn(&Sample) -> f64| pair(median(&self.ours, of), median(&self.peer, of));
        let waits = median(&self.ours, |s| s.p50_us) > 0.0;
        let wait = |of: fn(&Sample) -> f64| if waits { both(of) } else { String::new() };
        [
            both(|s| s.rate),
            both(|s| s.cpu_us),
            self.disk_cell(),
            both(|s| s.peak_mib),
            wait(|s| s.p50_us),
            wait(|s| s.p99_us),
            wait(|s| s.longest_us),
        ]
    }

    /// Empty for a case that stores nothing.
    fn disk_cell(&self) -> String {
        let [ours, peer] = [&self.ours, &self.peer].map(|samples| median(samples, |s| s.disk_bytes));
        if ours.max(peer) < 1.0 {
            String::new()
        } else if peer <= 0.0 && !self.peer.is_empty() {
            format!("{} / 0", figure(ours))
        } else {
            pair(ours, peer)
        }
    }

    /// As one line of the table.
    #[must_use]
    pub fn line(&self) -> String {
        format!("| {} | {} |", self.name, self.cells().join(" | "))
    }

    fn json(&self) -> Value {
        let side = |samples: &[Sample]| {
            json!({
                "rate": median(samples, |s| s.rate),
                "cpu_us": median(samples, |s| s.cpu_us),
                "disk_bytes": median(samples, |s| s.disk_bytes),
                "peak_mib": median(samples, |s| s.peak_mib),
                "p50_us": median(samples, |s| s.p50_us),
                "p99_us": median(samples, |s| s.p99_us),
                "longest_us": median(samples, |s| s.longest_us),
                "runs": samples.len(),
            })
        };
        json!({"case": self.name, "ours": side(&self.ours), "peer": side(&self.peer)})
    }
}

/// All rows; each cell is ours / nats-server's = ratio.
#[must_use]
pub fn table(rows: &[Row]) -> String {
    let mut out = String::from(
        "| case | messages/s | server CPU µs/message | disk bytes/message | peak MiB | p50 µs | p99 µs | longest µs |\n\
         | --- | --- | --- | --- | --- | --- | --- | --- |\n",
    );
    for row in rows {
        let _infallible = writeln!(out, "{}", row.line());
    }
    out
}

/// The figures of a scenario as a table, with those of nats-server as far as it has any.
#[must_use]
pub fn figure_lines(scenario: &str, ours: &[(String, f64)], peer: &[(String, f64)]) -> String {
    let mut out = format!("| {scenario} | ours | nats-server |\n| --- | --- | --- |\n");
    for (n, (name, value)) in ours.iter().enumerate() {
        let peer = peer.get(n).map(|(_, value)| figure(*value)).unwrap_or_default();
        let _infallible = writeln!(out, "| {name} | {} | {peer} |", figure(*value));
    }
    out
}

/// All rows as JSON.
#[must_use]
pub fn json(rows: &[Row]) -> Value {
    rows.iter().map(Row::json).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn medians_and_ratios() {
        let sample = |rate| Sample {
            rate,
            ..Sample::default()
        };
        let row = Row {
            name: "x",
            ours: [30_000.0, 10_000.0, 20_000.0].map(sample).to_vec(),
            peer: [10_000.0].map(sample).to_vec(),
        };
        assert!(
            row.line().starts_with("| x | 20k / 10k = 2.00 |"),
            "{}",
            row.line()
        );
        assert_eq!(json(&[row])[0]["ours"]["rate"], 20_000.0);
    }

    #[test]
    fn disk_bytes_are_shown_if_either_server_wrote() {
        let sample = |disk_bytes| Sample {
            disk_bytes,
            ..Sample::default()
        };
        let cell = |ours, peer| {
            let (ours, peer) = (vec![sample(ours)], vec![sample(peer)]);
            Row {
                name: "x",
                ours,
                peer,
            }
            .disk_cell()
        };
        assert_eq!(cell(600.0, 200.0), "600 / 200 = 3.00");
        assert_eq!(cell(600.0, 0.0), "600 / 0");
        assert_eq!(cell(0.0, 0.0), "");
    }
}
