//! Settings that routes, gateways and leaf nodes have in common.

use natterjack_conf::{Kind, Value};

use crate::loader::walk::Diagnostics;
use crate::topology::cluster::Compression;

/// `write_deadline` and `write_timeout` of a `cluster`, `gateway` or `leafnodes` block.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct WritePolicy {
    /// `write_deadline`, nanoseconds.
    pub deadline_ns: Option<u64>,
    /// `write_timeout`: `true` for `retry`, `false` for `close`.
    pub retry: Option<bool>,
}

/// `ping_interval` and `ping_max` of a `gateway` or `leafnodes` block, which override the top-level keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Pings {
    /// `ping_interval`, nanoseconds.
    pub interval_ns: Option<u64>,
    /// `ping_max`.
    pub max: Option<u32>,
}

/// Parses a `ping_max`; 0 leaves the top-level one in force.
pub(crate) fn ping_max(value: &Value, f: &mut Diagnostics) -> Option<u32> {
    f.count(value)
        .and_then(|n| u32::try_from(n).ok())
        .filter(|n| *n > 0)
}

/// Parses a `write_timeout` into [`WritePolicy::retry`].
pub(crate) fn write_timeout(value: &Value, f: &mut Diagnostics) -> Option<bool> {
    match f.text(value)?.as_str() {
        "retry" => Some(true),
        "close" => Some(false),
        "default" => None,
        _ => {
            f.error(value, "write_timeout must be 'default', 'close' or 'retry'");
            None
        }
    }
}

/// The round-trip times at which `s2_auto` changes its level.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RttThresholds {
    /// Longest round trip without compression, with `s2_fast` and with `s2_better`. 0 skips a level.
    limits_ns: [u64; 3],
}

impl Default for RttThresholds {
    fn default() -> Self {
        Self {
            limits_ns: [10_000_000, 50_000_000, 100_000_000],
        }
    }
}

impl RttThresholds {
    /// The mode that `s2_auto` uses at a round-trip time.
    #[must_use]
    pub fn mode(&self, round_trip_ns: u64) -> Compression {
        match self.limits_ns.iter().position(|limit| round_trip_ns <= *limit) {
            Some(0) => Compression::Uncompressed,
            Some(1) => Compression::Fast,
            Some(_) => Compression::Better,
            None => Compression::Best,
        }
    }

    /// Reads the list `rtt_thresholds`.
    pub(crate) fn read(value: &Value, f: &mut Diagnostics) -> Self {
        let Kind::List(items) = &value.kind else {
            f.mismatch(value, "[]interface {}");
            return Self::default();
        };
        let times: Option<Vec<u64>> = items.iter().map(|item| f.bare_duration(item)).collect();
        Self::new(&times.unwrap_or_default()).unwrap_or_else(|text| {
            f.error(value, text);
            Self::default()
        })
    }

    fn new(times_ns: &[u64]) -> Result<Self, &'static str> {
        if times_ns.is_empty() {
            return Ok(Self::default());
        }
        if !times_ns.iter().filter(|ns| **ns > 0).is_sorted() {
            return Err("RTT threshold values should be in ascending order");
        }
        match times_ns.iter().rposition(|ns| *ns > 0) {
            None => Err("compression mode \"s2_auto\" requires at least one RTT threshold"),
            Some(4..) => Err("compression mode \"s2_auto\" should have no more than 4 RTT thresholds"),
            Some(last) => {
                // With one or two thresholds, the level of the last one has no upper limit.
                let limited = if last < 2 { last } else { 3 };
                let mut limits_ns = [u64::MAX; 3];
                limits_ns[..limited].copy_from_slice(&times_ns[..limited]);
                Ok(Self { limits_ns })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Compression::{Best, Better, Fast, Uncompressed};
    use super::*;

    #[test]
    fn thresholds_choose_the_level() {
        for (times, expected) in [
            (&[10, 20, 30][..], [Uncompressed, Fast, Better, Best]),
            (&[10, 20, 30, 35], [Uncompressed, Fast, Better, Best]),
            (&[10], [Uncompressed; 4]),
            (&[10, 20, 0], [Uncompressed, Fast, Fast, Fast]),
            (&[0, 20, 30], [Fast, Fast, Better, Best]),
            (&[0, 0, 0, 5], [Best; 4]),
        ] {
            let thresholds = RttThresholds::new(times).unwrap();
            assert_eq!(
                [10, 20, 30, 40].map(|ns| thresholds.mode(ns)),
                expected,
                "{times:?}"
            );
        }
    }

    #[test]
    fn unusable_thresholds_are_refused() {
        for (times, cause) in [
            (&[20, 0, 10][..], "ascending"),
            (&[0, 0], "at least one"),
            (&[1, 2, 3, 4, 5], "no more than 4"),
        ] {
            assert!(RttThresholds::new(times).unwrap_err().contains(cause));
        }
    }
}
