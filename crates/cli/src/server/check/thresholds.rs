//! Check thresholds from flags and from `io.nats.monitor.<flag>` metadata. Metadata takes precedence, because it is
//! specific to the stream or consumer.

use std::collections::BTreeMap;

use anyhow::anyhow;

use crate::input::args::Args;
use crate::input::values::{self, to_f64};

const PREFIX: &str = "io.nats.monitor.";

/// Thresholds for one stream or consumer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Thresholds<'a> {
    /// Command-line flags; `None` in an audit.
    args: Option<&'a Args>,
    metadata: &'a BTreeMap<String, String>,
}

impl<'a> Thresholds<'a> {
    pub(crate) const fn new(args: Option<&'a Args>, metadata: &'a BTreeMap<String, String>) -> Self {
        Self { args, metadata }
    }

    /// Whether the metadata enables automatic checks (`io.nats.monitor.enabled`).
    pub(crate) fn is_enabled(&self) -> bool {
        self.is_on("enabled")
    }

    fn parsed<T>(&self, flag: &str, parse: impl Fn(&str) -> Result<T, String>) -> anyhow::Result<Option<T>> {
        let key = format!("{PREFIX}{flag}");
        let text = self.metadata.get(&key);
        text.map(|text| parse(text).map_err(|error| anyhow!("metadata {key}: {error}")))
            .transpose()
    }

    /// A numeric threshold; 0 if unset.
    pub(super) fn count(&self, flag: &str) -> anyhow::Result<f64> {
        let count = match (self.parsed(flag, values::number)?, self.args) {
            (Some(count), _) => u64::try_from(count).unwrap_or(0),
            (None, Some(args)) => args.count(flag)?.unwrap_or(0),
            (None, None) => 0,
        };
        Ok(to_f64(count))
    }

    /// A duration threshold in seconds; 0 if unset.
    pub(super) fn seconds(&self, flag: &str) -> anyhow::Result<f64> {
        let time = match (self.parsed(flag, values::duration)?, self.args) {
            (Some(time), _) => Some(time),
            (None, Some(args)) => args.duration(flag)?,
            (None, None) => None,
        };
        Ok(to_f64(time.map_or(0, natterjack_jsapi::Nanos::as_u64)) / 1e9)
    }

    /// Whether a boolean option is on.
    pub(super) fn is_on(&self, flag: &str) -> bool {
        match self.metadata.get(&format!("{PREFIX}{flag}")) {
            // The values that Go's `strconv.ParseBool` accepts as true.
            Some(text) => matches!(text.as_str(), "1" | "t" | "T" | "true" | "TRUE" | "True"),
            None => self.args.is_some_and(|args| args.is_on(flag)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_sets_thresholds() {
        let metadata = [
            ("enabled", "true"),
            ("msgs-critical", "10"),
            ("seen-critical", "5m"),
            ("lag-critical", "many"),
        ];
        let metadata: BTreeMap<String, String> = metadata
            .iter()
            .map(|(key, value)| (format!("{PREFIX}{key}"), (*value).to_owned()))
            .collect();
        let limits = Thresholds::new(None, &metadata);
        assert!(limits.is_enabled() && !limits.is_on("pinned"));
        assert_eq!(limits.count("msgs-critical").unwrap(), 10.0);
        assert_eq!(limits.count("msgs-warn").unwrap(), 0.0);
        assert_eq!(limits.seconds("seen-critical").unwrap(), 300.0);
        let message = limits.count("lag-critical").unwrap_err().to_string();
        assert!(message.contains("io.nats.monitor.lag-critical"), "{message}");
    }
}
