//! Writes the Prometheus text format.

use std::fmt::{Display, Write as _};
use std::time::Duration;

/// Prefix of the server's own metrics.
const PREFIX: &str = "natterjack_";

/// The labels of a series as text, without braces. They are rendered once for all metrics of a stream or consumer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Labels(String);

impl Labels {
    pub(super) fn new(pairs: &[(&str, impl AsRef<str>)]) -> Self {
        pairs.iter().fold(Self::default(), |labels, (name, value)| {
            labels.with(name, value.as_ref())
        })
    }

    /// Adds a label, and escapes backslashes, quotes and newlines in its value.
    pub(super) fn with(mut self, name: &str, value: &str) -> Self {
        if !self.0.is_empty() {
            self.0.push(',');
        }
        self.0.extend([name, "=\""]);
        for c in value.chars() {
            match c {
                '\\' | '"' => self.0.extend(['\\', c]),
                '\n' => self.0.push_str("\\n"),
                _ => self.0.push(c),
            }
        }
        self.0.push('"');
        self
    }
}

/// A metric with one series for each `T`: its name without the prefix, its help text, and its getter.
pub(super) type Column<T> = (&'static str, &'static str, fn(&T) -> u64);

/// The response text under construction.
#[derive(Default)]
pub(super) struct Metrics {
    text: String,
    /// Replaces `gnatsd` and `jetstream` at the start of the exporter's names.
    pub(super) exporter_prefix: Option<String>,
}

impl Metrics {
    pub(super) fn into_text(self) -> String {
        self.text
    }

    /// The name of the exporter's metric `rest` in `group`, such as `gnatsd_varz`.
    pub(super) fn exporter_name(&self, group: &str, rest: &str) -> String {
        match (&self.exporter_prefix, group.split_once('_')) {
            (Some(prefix), Some((_, subsystem))) => format!("{prefix}_{subsystem}_{rest}"),
            _ => format!("{group}_{rest}"),
        }
    }

    fn header(&mut self, name: &str, help: &str, kind: &str) {
        // Writing to a `String` cannot fail.
        let _infallible = write!(self.text, "# HELP {name} {help}\n# TYPE {name} {kind}\n");
    }

    /// Writes the HELP and TYPE lines of a metric. A name that ends in `_total` is a counter, any other a gauge.
    pub(super) fn begin(&mut self, name: &str, help: &str) {
        let kind = if name.ends_with("_total") {
            "counter"
        } else {
            "gauge"
        };
        self.header(&format!("{PREFIX}{name}"), help, kind);
    }

    /// Writes the HELP and TYPE lines of an exporter metric, without adding a prefix. The exporter's names are fixed, so one
    /// whose suffix contradicts its `kind` is declared untyped.
    pub(super) fn begin_unprefixed(&mut self, name: &str, kind: &str) {
        let help = name.split_once('_').map_or(name, |(_, rest)| rest);
        let is_conventional = name.ends_with("_total") == (kind == "counter") && !name.ends_with("_count");
        self.header(name, help, if is_conventional { kind } else { "untyped" });
    }

    pub(super) fn begin_histogram(&mut self, name: &str, help: &str) {
        self.header(&format!("{PREFIX}{name}"), help, "histogram");
    }

    /// Writes a sample under `name`, without adding a prefix.
    pub(super) fn row(&mut self, name: &str, labels: &Labels, value: impl Display) {
        let _infallible = match labels.0.as_str() {
            "" => writeln!(self.text, "{name} {value}"),
            labels => writeln!(self.text, "{name}{{{labels}}} {value}"),
        };
    }

    /// Writes one sample. Use [`Self::row`] if several metrics share the labels.
    pub(super) fn sample(&mut self, name: &str, labels: &[(&str, &str)], value: impl Display) {
        self.row(name, &Labels::new(labels), value);
    }

    pub(super) fn value(&mut self, name: &str, labels: &[(&str, &str)], value: impl Display) {
        self.sample(&format!("{PREFIX}{name}"), labels, value);
    }

    pub(super) fn single(&mut self, name: &str, help: &str, value: impl Display) {
        self.begin(name, help);
        self.value(name, &[], value);
    }

    /// Writes each of `columns` for all `rows`.
    pub(super) fn table<T>(&mut self, columns: &[Column<T>], rows: &[(Labels, &T)]) {
        for (name, help, get) in columns {
            self.begin(name, help);
            let name = format!("{PREFIX}{name}");
            for (labels, row) in rows {
                self.row(&name, labels, get(row));
            }
        }
    }

    /// Writes a histogram. `counts` has one bucket for each of `bounds`, and a last one for `+Inf`.
    pub(super) fn histogram(
        &mut self,
        name: &str,
        labels: &[(&str, &str)],
        bounds: &[Duration],
        counts: &[u64],
        sum: Duration,
    ) {
        let bucket = format!("{name}_bucket");
        let mut total = 0;
        for (nth, count) in counts.iter().enumerate() {
            total += count;
            let bound = bounds.get(nth).map(|bound| bound.as_secs_f64().to_string());
            let bound = ("le", bound.as_deref().unwrap_or("+Inf"));
            self.value(&bucket, &[labels, &[bound]].concat(), total);
        }
        self.value(&format!("{name}_sum"), labels, sum.as_secs_f64());
        self.value(&format!("{name}_count"), labels, total);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_use_the_prometheus_text_format() {
        let mut page = Metrics::default();
        page.single("syncs_total", "Syncs.", 3);
        page.begin("stream_messages", "Messages.");
        page.value("stream_messages", &[("account", "A\"\\"), ("stream", "S\n")], 7);
        let expected = "# HELP natterjack_syncs_total Syncs.\n# TYPE natterjack_syncs_total counter\nnatterjack_syncs_total 3\n\
            # HELP natterjack_stream_messages Messages.\n# TYPE natterjack_stream_messages gauge\n\
            natterjack_stream_messages{account=\"A\\\"\\\\\",stream=\"S\\n\"} 7\n";
        assert_eq!(page.text, expected);
    }
}
