//! The result of a check, and its output formats: Nagios, Prometheus, JSON and text.

use std::fmt::Write;

use serde_json::{Map, Value, json};

use crate::view::table::Style;
use crate::view::{Cell, Table, human};

/// A measured value with its thresholds. A threshold of 0 is unset.
#[derive(Debug, Clone, Default)]
pub(crate) struct Metric {
    pub(crate) name: &'static str,
    pub(crate) value: f64,
    pub(crate) warning: f64,
    pub(crate) critical: f64,
    /// `s`, `B`, `%`, or empty.
    pub(crate) unit: &'static str,
    pub(crate) help: &'static str,
}

impl Metric {
    fn nagios(&self) -> String {
        let show = |value: f64| {
            if self.unit == "s" {
                format!("{value:.4}")
            } else {
                format!("{value:.0}")
            }
        };
        let mut text = format!("{}={}{}", self.name, show(self.value), self.unit);
        let some = |value: f64| if value == 0.0 { String::new() } else { show(value) };
        if self.critical != 0.0 {
            text += &format!(";{};{}", some(self.warning), show(self.critical));
        } else if self.warning != 0.0 {
            text += &format!(";{}", show(self.warning));
        }
        text
    }
}

/// The findings and metrics of one check.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    /// Name of the checked object, e.g. a stream name.
    pub(crate) name: String,
    /// The kind of check.
    pub(crate) suite: &'static str,
    pub(crate) criticals: Vec<String>,
    pub(crate) warnings: Vec<String>,
    pub(crate) oks: Vec<String>,
    pub(crate) metrics: Vec<Metric>,
}

impl Outcome {
    pub(crate) fn new(name: impl Into<String>, suite: &'static str) -> Self {
        Self {
            name: name.into(),
            suite,
            ..Self::default()
        }
    }

    /// Adds a measured value with its thresholds.
    pub(crate) fn add_metric(
        &mut self,
        name: &'static str,
        value: f64,
        warning: f64,
        critical: f64,
        unit: &'static str,
        help: &'static str,
    ) {
        self.metrics.push(Metric {
            name,
            value,
            warning,
            critical,
            unit,
            help,
        });
    }

    pub(crate) fn critical(&mut self, text: impl Into<String>) {
        self.criticals.push(text.into());
    }

    pub(crate) fn warn(&mut self, text: impl Into<String>) {
        self.warnings.push(text.into());
    }

    pub(crate) fn ok(&mut self, text: impl Into<String>) {
        self.oks.push(text.into());
    }

    /// Records `shown` as critical, warning or OK, by comparing `value` with the thresholds. A threshold of 0 is unset.
    pub(crate) fn check_thresholds(&mut self, value: f64, warning: f64, critical: f64, shown: String) {
        if critical > 0.0 && value >= critical {
            self.critical(shown);
        } else if warning > 0.0 && value >= warning {
            self.warn(shown);
        } else {
            self.ok(shown);
        }
    }

    /// Nagios code and label of the most severe finding.
    pub(crate) fn status(&self) -> (u8, &'static str) {
        match (self.criticals.is_empty(), self.warnings.is_empty()) {
            (false, _) => (2, "CRITICAL"),
            (true, false) => (1, "WARNING"),
            (true, true) => (0, "OK"),
        }
    }

    /// Renders the result in `format`, and returns it with the exit code.
    pub(crate) fn render(&self, format: &str, namespace: &str) -> anyhow::Result<(String, u8)> {
        let (code, _) = self.status();
        Ok(match format {
            "json" => (serde_json::to_string_pretty(&self.json())?, code),
            // Exit with 0: the scraper needs the metrics regardless of the status.
            "prometheus" => (self.prometheus(namespace), 0),
            "text" => (self.text(), code),
            _ => (self.nagios(), code),
        })
    }

    fn nagios(&self) -> String {
        let mut parts = vec![self.status().1.to_owned(), self.name.clone()];
        for (kind, texts) in [
            ("Crit", &self.criticals),
            ("Warn", &self.warnings),
            ("OK", &self.oks),
        ] {
            parts.extend(texts.iter().map(|text| format!("{kind}:{text}")));
        }
        if !self.metrics.is_empty() {
            parts.push("|".to_owned());
            parts.extend(self.metrics.iter().map(Metric::nagios));
        }
        parts.join(" ")
    }

    fn json(&self) -> Value {
        let mut object =
            json!({"status": self.status().1, "check_suite": self.suite, "check_name": self.name});
        for (key, texts) in [
            ("warning", &self.warnings),
            ("critical", &self.criticals),
            ("ok", &self.oks),
        ] {
            if !texts.is_empty() {
                object[key] = texts.clone().into();
            }
        }
        let metric = |metric: &Metric| {
            let mut fields = Map::new();
            fields.insert("name".into(), metric.name.into());
            for (key, value) in [
                ("value", metric.value),
                ("warning", metric.warning),
                ("critical", metric.critical),
            ] {
                fields.insert(key.into(), number(value));
            }
            if !metric.unit.is_empty() {
                fields.insert("unit".into(), metric.unit.into());
            }
            Value::Object(fields)
        };
        object["perf_data"] = self.metrics.iter().map(metric).collect();
        object
    }

    fn prometheus(&self, namespace: &str) -> String {
        let item = self.name.replace('"', ".");
        let (code, label) = self.status();
        let mut families: Vec<(String, String)> = Vec::new();
        for metric in &self.metrics {
            let name = format!("{namespace}_{}_{}", self.suite, metric.name);
            let help = if metric.help.is_empty() {
                "Measured by a check"
            } else {
                metric.help
            };
            let sample = format!("{name}{{item=\"{item}\"}} {}", metric.value);
            families.push((
                name.clone(),
                format!("# HELP {name} {help}\n# TYPE {name} gauge\n{sample}\n"),
            ));
        }
        let name = format!("{namespace}_{}_status_code", self.suite);
        let help = format!(
            "# HELP {name} Nagios compatible status code for {}\n# TYPE {name} gauge\n",
            self.suite
        );
        families.push((
            name.clone(),
            format!("{help}{name}{{item=\"{item}\",status=\"{label}\"}} {code}\n"),
        ));
        families.sort_unstable();
        families.into_iter().map(|(_, text)| text).collect()
    }

    fn text(&self) -> String {
        let mut text = format!("{}: {}\n", self.name, self.status().1);
        let mut findings = Table::new("", &["Status", "Message"]);
        for (kind, texts) in [
            ("OK", &self.oks),
            ("Warning", &self.warnings),
            ("Critical", &self.criticals),
        ] {
            for message in texts {
                findings.row([kind.into(), message.into()]);
            }
        }
        // Writing to a string cannot fail.
        let _ = write!(text, "\nStatus Detail\n\n{}", findings.render(Style::Boxes));
        if !self.metrics.is_empty() {
            let headers = [
                "Metric",
                "Value",
                "Unit",
                "Critical Threshold",
                "Warning Threshold",
                "Description",
            ];
            let mut metrics = Table::new("", &headers);
            for metric in &self.metrics {
                let figures = [metric.value, metric.critical, metric.warning]
                    .map(|value| Cell::from(human::float(value)));
                let [value, critical, warning] = figures;
                metrics.row([
                    metric.name.into(),
                    value,
                    metric.unit.into(),
                    critical,
                    warning,
                    metric.help.into(),
                ]);
            }
            let _ = write!(text, "\nCheck Metrics\n\n{}", metrics.render(Style::Boxes));
        }
        text
    }
}

/// Converts to a JSON number, using an integer if there is no fraction.
fn number(value: f64) -> Value {
    if value.fract() == 0.0 && value.abs() < 9e15 {
        crate::input::values::truncate(value).into()
    } else {
        value.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome() -> Outcome {
        let mut outcome = Outcome::new("ORDERS", "stream");
        outcome.metrics.push(Metric {
            name: "messages",
            value: 6.0,
            critical: 100.0,
            ..Metric::default()
        });
        outcome.metrics.push(Metric {
            name: "rtt",
            value: 0.5,
            warning: 0.25,
            unit: "s",
            ..Metric::default()
        });
        outcome.critical("6 messages");
        outcome.ok("0 sources");
        outcome
    }

    #[test]
    fn output_formats() {
        let (text, code) = outcome().render("nagios", "").unwrap();
        assert_eq!(
            text,
            "CRITICAL ORDERS Crit:6 messages OK:0 sources | messages=6;;100 rtt=0.5000s;0.2500"
        );
        assert_eq!(code, 2);
        let (text, code) = outcome().render("prometheus", "ns").unwrap();
        assert!(text.contains("ns_stream_messages{item=\"ORDERS\"} 6\n") && code == 0);
        assert!(text.contains("ns_stream_status_code{item=\"ORDERS\",status=\"CRITICAL\"} 2\n"));
        let json: Value = serde_json::from_str(&outcome().render("json", "").unwrap().0).unwrap();
        assert_eq!(
            (&json["status"], &json["perf_data"][0]["value"]),
            (&json!("CRITICAL"), &json!(6))
        );
        assert!(
            outcome()
                .render("text", "")
                .unwrap()
                .0
                .contains("│ Critical │ 6 messages")
        );
    }

    #[test]
    fn most_severe_finding_sets_the_status() {
        let mut outcome = Outcome::new("a", "b");
        assert_eq!(outcome.status().0, 0);
        outcome.check_thresholds(5.0, 4.0, 6.0, "5".into());
        assert_eq!(outcome.status().0, 1);
        outcome.check_thresholds(7.0, 4.0, 6.0, "7".into());
        assert_eq!(outcome.status().0, 2);
    }
}
