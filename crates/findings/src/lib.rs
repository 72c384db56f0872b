//! The rules that find what is wrong with a deployment, for `doctor`, the console and the metrics. Nothing here does I/O.
#![allow(missing_docs, reason = "internal to the server and the command line tool")]

pub mod capacity;
pub mod consumer;
pub mod replicas;
pub mod rules;
pub mod server;
pub mod stream;
#[cfg(test)]
mod tests;
pub mod tier;

use natterjack_jsapi::{GoTime, Nanos};
use serde::{Deserialize, Serialize};

pub use self::rules::{Level, Rule, Scope};

/// A rule whose condition is met, with a description of the cause.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    pub rule: &'static Rule,
    pub cause: String,
}

impl Problem {
    pub fn of(self, subject: &Subject) -> Finding {
        Finding {
            rule: self.rule.id.to_owned(),
            subject: subject.clone(),
            cause: self.cause,
        }
    }
}

/// The server, account, stream or consumer that a finding is about; not a NATS subject. Fields that do not apply are empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Subject {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub server: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub account: String,
    /// The account's display name. In operator mode, `account` is a public key.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub account_label: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub stream: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub consumer: String,
    /// Whether the consumer is ephemeral, so that its name is usually random.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_ephemeral: bool,
}

/// A problem and the server, account, stream or consumer that has it, as `/findingz` returns it. `rule` is text, since
/// a newer server may report a rule that this version does not know.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Finding {
    pub rule: String,
    #[serde(flatten)]
    pub subject: Subject,
    pub cause: String,
}

/// How often something has happened since a server began to count it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Occurrences {
    pub count: u64,
    /// Time since the latest occurrence, in nanoseconds.
    pub ago: i64,
}

impl Occurrences {
    pub fn new(count: u64, last: GoTime, now: GoTime) -> Self {
        let ago = if count == 0 { 0 } else { since(last, now).0 };
        Self { count, ago }
    }

    const fn is_within(self, window: Nanos) -> bool {
        self.count > 0 && self.ago < window.0
    }
}

/// The time from `time` to `now`. The zero time is infinitely long ago.
fn since(time: GoTime, now: GoTime) -> Nanos {
    if time.is_zero() {
        Nanos(i64::MAX)
    } else {
        Nanos(now.0.saturating_sub(time.0).max(0))
    }
}

/// Whether `stream` is one of the server's streams for MQTT sessions, whose clients are often offline.
fn is_for_mqtt(stream: &str) -> bool {
    stream.starts_with("$MQTT_")
}

/// Returns a problem for each rule that has a cause.
fn collect<const N: usize>(causes: [(&'static Rule, Option<String>); N]) -> Vec<Problem> {
    let problem = |(rule, cause): (&'static Rule, Option<String>)| Some(rule.because(cause?));
    causes.into_iter().filter_map(problem).collect()
}
