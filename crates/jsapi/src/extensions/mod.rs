//! Consumer settings that nats-server does not have: order per key, dead letters and delayed retries.
//!
//! They travel in the consumer's `metadata`, so every client can set them.
//!
//! ```
//! use natterjack_jsapi::consumer::ConsumerConfig;
//! use natterjack_jsapi::extensions::{ConsumerSettings, OrderBy};
//!
//! let mut settings = ConsumerSettings::default();
//! settings.order_by = Some(OrderBy::Tokens(vec![2, 3]));
//! let mut config = ConsumerConfig::default();
//! settings.write_to(&mut config.metadata);
//! assert_eq!(config.metadata["natterjack.order_by"], "tokens:2,3");
//! assert_eq!(ConsumerSettings::parse(&config.metadata), Ok(settings));
//! ```

pub mod cutover;
pub mod dead_letter;
pub mod incoming;
pub mod metadata;
pub mod mqtt;
pub mod publish_limits;
pub mod reads;
pub mod redrive;
mod status;
pub mod tier;
pub mod worker;

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use natterjack_subject::is_valid_literal;
use natterjack_text::units;

use crate::consumer::{AckPolicy, ConsumerConfig, ReplayPolicy};
use crate::subjects::is_reserved_destination;
pub use status::{BlockedKey, ConsumerStatus, DeadLetterStatus, DelayedStatus, OrderingStatus, WorkerStatus};

/// Prefix of the metadata keys that a client sets.
pub const PREFIX: &str = "natterjack.";
/// Prefix of the metadata keys in which the server records what its policies set. It ignores them in requests.
pub const POLICY_PREFIX: &str = "_nats.policy.";
/// Metadata key of [`ConsumerSettings::order_by`].
pub const ORDER_BY: &str = "natterjack.order_by";
/// Metadata key of [`ConsumerSettings::dead_letter`].
pub const DEAD_LETTER: &str = "natterjack.dead_letter";
/// Metadata key of [`ConsumerSettings::max_delayed`].
pub const MAX_DELAYED: &str = "natterjack.max_delayed";

/// Metadata key of [`ConsumerSettings::on_dead_letter`].
pub const ON_DEAD_LETTER: &str = "natterjack.on_dead_letter";
/// Metadata key of [`ConsumerSettings::on_disconnect`].
pub const ON_DISCONNECT: &str = "natterjack.on_disconnect";
/// Metadata key of [`ConsumerSettings::dead_letter_expired`].
pub const DEAD_LETTER_EXPIRED: &str = "natterjack.dead_letter_expired";
/// Metadata key in which the server records the user that owns a consumer. It is no setting.
pub const OWNER: &str = "natterjack.owner";
/// The value that turns a setting off, also if a policy sets it. An update keeps the settings that it omits.
pub const OFF: &str = "none";

/// Largest value of [`MAX_DELAYED`].
pub const MAX_DELAYED_LIMIT: u32 = 100_000;
/// Number of messages that a consumer with header keys skips before it waits for a locked key.
pub const LOOK_AHEAD: usize = 100_000;
/// Highest position in [`OrderBy::Tokens`].
pub const TOKEN_MAX: u8 = 64;
/// Longest header name and dead-letter subject, bytes.
const TEXT_BYTES_MAX: usize = 1024;
/// Subjects on which servers talk to each other.
const INTERNAL_PREFIXES: [&str; 7] = ["$JS.", "$JSC.", "$SYS.", "$NRG.", "$MQTT.", "$GR.", "$LDS."];

/// What people and programs write for a switch or a missing value. As a dead-letter subject, each is a mistake.
const SWITCH_WORDS: [&str; 17] = [
    "none",
    "null",
    "nil",
    "<nil>",
    "undefined",
    "default",
    "off",
    "on",
    "false",
    "true",
    "no",
    "yes",
    "disabled",
    "enabled",
    "0",
    "1",
    "-",
];

/// Whether `name` matches the `pattern` of a policy, in which `*` stands for any text.
#[must_use]
pub fn matches(pattern: &str, name: &str) -> bool {
    let Some((head, rest)) = pattern.split_once('*') else {
        return pattern == name;
    };
    let (middle, tail) = rest.rsplit_once('*').unwrap_or(("", rest));
    let inner = name.strip_prefix(head).and_then(|name| name.strip_suffix(tail));
    let after = |name, part| str::split_once(name, part).map(|(_, after)| after);
    inner.is_some_and(|inner| middle.split('*').try_fold(inner, after).is_some())
}

/// A setting that is unknown, has a bad value, or does not fit its consumer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{key}: {problem}")]
#[non_exhaustive]
pub struct SettingError {
    /// The metadata key.
    pub key: String,
    /// What is wrong with it.
    pub problem: String,
}

impl SettingError {
    fn new(key: &str, problem: impl Into<String>) -> Self {
        Self {
            key: key.to_owned(),
            problem: problem.into(),
        }
    }
}

/// The part of a message that is its ordering key.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum OrderBy {
    /// The whole subject.
    Subject,
    /// The subject's tokens at these positions, counted from 1. A subject that lacks one of them is its own key.
    Tokens(Vec<u8>),
    /// The first value of the header with this name, in any case. A message without it is not ordered.
    Header(String),
}

impl FromStr for OrderBy {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Self, SettingError> {
        let invalid = |expected: &str| SettingError::new(ORDER_BY, format!("{text:?} is not {expected}"));
        match text.split_once(':') {
            None if text == "subject" => Ok(Self::Subject),
            Some(("tokens", list)) => {
                let position = |n: &str| n.trim().parse().ok().filter(|n| (1..=TOKEN_MAX).contains(n));
                let positions: Option<Vec<u8>> = list.split(',').map(position).collect();
                let mut positions = positions.unwrap_or_default();
                positions.sort_unstable();
                if positions.is_empty() || positions.windows(2).any(|pair| pair[0] == pair[1]) {
                    return Err(invalid(&format!(
                        "a list of different positions from 1 to {TOKEN_MAX}"
                    )));
                }
                Ok(Self::Tokens(positions))
            }
            Some(("header", name)) => {
                let is_valid = name.bytes().all(|b| b.is_ascii_graphic() && b != b':');
                if !is_valid || !(1..=TEXT_BYTES_MAX).contains(&name.len()) {
                    return Err(invalid("\"header:\" followed by a header name"));
                }
                Ok(Self::Header(name.to_owned()))
            }
            _ => Err(invalid("\"subject\", \"tokens:2,3\" or \"header:Name\"")),
        }
    }
}

impl fmt::Display for OrderBy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Subject => f.write_str("subject"),
            Self::Tokens(positions) => {
                let positions: Vec<String> = positions.iter().map(u8::to_string).collect();
                write!(f, "tokens:{}", positions.join(","))
            }
            Self::Header(name) => write!(f, "header:{name}"),
        }
    }
}

/// What happens to a key when one of its messages becomes a dead letter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum OnDeadLetter {
    /// The key's next message is delivered.
    Continue,
    /// The key waits until the dead letter is redriven and acknowledged, or skipped.
    Block,
}

impl fmt::Display for OnDeadLetter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Continue => "continue",
            Self::Block => "block",
        })
    }
}

/// What happens to the deliveries of a worker whose connection closes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum OnDisconnect {
    /// They are repeated after their ack wait.
    Wait,
    /// They are repeated at once.
    Redeliver,
}

impl fmt::Display for OnDisconnect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Wait => "wait",
            Self::Redeliver => "redeliver",
        })
    }
}

/// The one of two `choices` that is written as `value`.
fn choose<T: fmt::Display>(key: &str, value: &str, [one, other]: [T; 2]) -> Result<T, SettingError> {
    let error = SettingError::new(key, format!("{value:?} is not \"{one}\" or \"{other}\""));
    let is_chosen = |choice: &T| choice.to_string().eq_ignore_ascii_case(value);
    [one, other].into_iter().find(is_chosen).ok_or(error)
}

/// The `natterjack.*` settings of a consumer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConsumerSettings {
    /// Delivers the messages of a key one at a time, in stream order.
    pub order_by: Option<OrderBy>,
    /// The subject to which terminated messages, and those that exhaust `max_deliver`, are published.
    pub dead_letter: Option<String>,
    /// How many messages may wait for a NAK's delay or a backoff without counting against `max_ack_pending`.
    pub max_delayed: Option<u32>,
    /// Whether a dead letter blocks its key. Needs `order_by` and `dead_letter`.
    pub on_dead_letter: Option<OnDeadLetter>,
    /// Whether the deliveries of a closed connection wait for their ack wait.
    pub on_disconnect: Option<OnDisconnect>,
    /// Whether messages that expire unprocessed become dead letters, which is the default. Needs `dead_letter`.
    pub dead_letter_expired: Option<bool>,
}

impl ConsumerSettings {
    /// Reads the settings that a client has put into `metadata`.
    ///
    /// # Errors
    /// The first key that looks like a `natterjack.*` one but is unknown, or has a bad value.
    pub fn parse(metadata: &BTreeMap<String, String>) -> Result<Self, SettingError> {
        metadata::Asset::Consumer.check(None, metadata)?;
        Ok(Self::stored(metadata))
    }

    /// A consumer's own settings, without the invalid ones that another server may have stored.
    #[must_use]
    pub fn stored(metadata: &BTreeMap<String, String>) -> Self {
        let mut settings = Self::default();
        for (key, value) in metadata.iter().filter(|(key, _)| key.starts_with(PREFIX)) {
            let _invalid = settings.set_stored(key, value);
        }
        settings
    }

    /// The settings in force for a stored consumer: its own, and otherwise those of the server's policies. Ignores
    /// invalid ones, which another server may have stored.
    #[must_use]
    pub fn effective(config: &ConsumerConfig) -> Self {
        let mut settings = Self::default();
        for prefix in [POLICY_PREFIX, PREFIX] {
            for (key, value) in &config.metadata {
                if let Some(name) = key.strip_prefix(prefix) {
                    let _invalid = settings.set_stored(&format!("{PREFIX}{name}"), value);
                }
            }
        }
        let expired = config.metadata.get(DEAD_LETTER_EXPIRED);
        if settings.dead_letter.is_some() && expired.is_some_and(|value| metadata::is_off(value)) {
            settings.dead_letter_expired = Some(false);
        }
        if settings.check(config).is_err() {
            settings.order_by = None;
        }
        if settings.check(config).is_err() {
            return Self::default();
        }
        settings
    }

    /// Sets the setting with the metadata key `key`.
    ///
    /// # Errors
    /// The key is unknown, or the value is bad.
    pub fn set(&mut self, key: &str, value: &str) -> Result<(), SettingError> {
        let is_switch = SWITCH_WORDS.iter().any(|word| word.eq_ignore_ascii_case(value));
        if key == DEAD_LETTER && is_switch && value != OFF {
            let problem = format!("{value:?} is not taken for a subject; \"{OFF}\" removes the setting");
            return Err(SettingError::new(key, problem));
        }
        self.set_stored(key, value)
    }

    fn set_stored(&mut self, key: &str, value: &str) -> Result<(), SettingError> {
        let invalid = |problem: &str| SettingError::new(key, format!("{value:?} {problem}"));
        let value_if_on = Some(value).filter(|value| !value.is_empty() && *value != OFF);
        match key {
            ORDER_BY => self.order_by = value_if_on.map(str::parse).transpose()?,
            DEAD_LETTER if value_if_on.is_none() => self.dead_letter = None,
            MAX_DELAYED if value_if_on.is_none() => self.max_delayed = None,
            ON_DEAD_LETTER => {
                let choices = [OnDeadLetter::Continue, OnDeadLetter::Block];
                self.on_dead_letter = value_if_on.map(|value| choose(key, value, choices)).transpose()?;
            }
            ON_DISCONNECT => {
                let choices = [OnDisconnect::Wait, OnDisconnect::Redeliver];
                self.on_disconnect = value_if_on.map(|value| choose(key, value, choices)).transpose()?;
            }
            DEAD_LETTER_EXPIRED => {
                self.dead_letter_expired = value_if_on
                    .map(|value| choose(key, value, [true, false]))
                    .transpose()?;
            }
            DEAD_LETTER => {
                let has_blank = value.contains(|c: char| c.is_whitespace() || c.is_control());
                if has_blank || value.len() > TEXT_BYTES_MAX || !is_valid_literal(value.as_bytes()) {
                    return Err(invalid("is not a subject without wildcards"));
                }
                let is_internal = INTERNAL_PREFIXES.iter().any(|prefix| value.starts_with(prefix));
                if is_internal || is_reserved_destination(value.as_bytes()) {
                    return Err(invalid("is a reserved subject"));
                }
                self.dead_letter = Some(value.to_owned());
            }
            MAX_DELAYED => {
                let count = units::integer(value).ok().and_then(|n| u32::try_from(n).ok());
                let count = count.filter(|n| (1..=MAX_DELAYED_LIMIT).contains(n));
                let problem = || invalid(&format!("is not a number from 1 to {MAX_DELAYED_LIMIT}"));
                self.max_delayed = Some(count.ok_or_else(problem)?);
            }
            _ => {
                let problem = format!(
                    "unknown setting, expected {ORDER_BY}, {DEAD_LETTER}, {MAX_DELAYED}, {ON_DEAD_LETTER}, \
                     {ON_DISCONNECT} or {DEAD_LETTER_EXPIRED}"
                );
                return Err(SettingError::new(key, problem));
            }
        }
        Ok(())
    }

    /// Checks that a consumer with `config` can have these settings.
    ///
    /// # Errors
    /// The first setting that it cannot have.
    pub fn check(&self, config: &ConsumerConfig) -> Result<(), SettingError> {
        let Some((key, _)) = self.entries().next() else {
            return Ok(());
        };
        let problem = if config.ack_policy != AckPolicy::Explicit {
            "requires ack_policy explicit"
        } else if config.direct || config.sourcing {
            "does not apply to the consumers of mirrors and sources"
        } else if self.order_by.is_some() && config.replay_policy == ReplayPolicy::Original {
            "requires replay_policy instant"
        } else {
            return Ok(());
        };
        Err(SettingError::new(key, problem))
    }

    /// Whether nothing is set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Metadata keys and values of the settings that are set.
    pub fn entries(&self) -> impl Iterator<Item = (&'static str, String)> + use<> {
        let all = [
            (ORDER_BY, self.order_by.as_ref().map(OrderBy::to_string)),
            (DEAD_LETTER, self.dead_letter.clone()),
            (MAX_DELAYED, self.max_delayed.map(|n| n.to_string())),
            (
                ON_DEAD_LETTER,
                self.on_dead_letter.map(|choice| choice.to_string()),
            ),
            (ON_DISCONNECT, self.on_disconnect.map(|choice| choice.to_string())),
            (
                DEAD_LETTER_EXPIRED,
                self.dead_letter_expired.map(|is_on| is_on.to_string()),
            ),
        ];
        all.into_iter().filter_map(|(key, value)| Some((key, value?)))
    }

    /// The settings as `key=value`, for a log line.
    #[must_use]
    pub fn describe(&self) -> String {
        let entries = self
            .entries()
            .map(|(key, value)| format!("{}={value}", &key[PREFIX.len()..]));
        let text = entries.collect::<Vec<_>>().join(" ");
        if text.is_empty() { OFF.to_owned() } else { text }
    }

    /// Replaces the settings in `metadata` with these. One that it has and these lack becomes [`OFF`], so that an update
    /// removes it.
    pub fn write_to(&self, metadata: &mut BTreeMap<String, String>) {
        let keys = metadata::Asset::Consumer.keys();
        metadata.retain(|key, _| !key.starts_with(PREFIX) || keys.contains(&key.as_str()));
        for (_, value) in metadata
            .iter_mut()
            .filter(|(key, _)| key.starts_with(PREFIX) && *key != OWNER)
        {
            OFF.clone_into(value);
        }
        metadata.extend(self.entries().map(|(key, value)| (key.to_owned(), value)));
    }
}

/// An entry of `consumer_policies` in the server's configuration. In the patterns, `*` stands for any text.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConsumerPolicy {
    /// Pattern of account names.
    pub account: String,
    /// Pattern of stream names.
    pub stream: String,
    /// Pattern of consumer names.
    pub consumer: String,
    /// The settings. `{stream}` and `{consumer}` in `dead_letter` stand for those names.
    pub settings: ConsumerSettings,
}

impl Default for ConsumerPolicy {
    fn default() -> Self {
        Self {
            account: "*".to_owned(),
            stream: "*".to_owned(),
            consumer: "*".to_owned(),
            settings: ConsumerSettings::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(entries: &[(&str, &str)]) -> ConsumerConfig {
        ConsumerConfig {
            ack_policy: AckPolicy::Explicit,
            metadata: entries.iter().map(|(k, v)| ((*k).into(), (*v).into())).collect(),
            ..ConsumerConfig::default()
        }
    }

    #[test]
    fn errors_name_the_key() {
        let order = [
            "Subject",
            "tokens:",
            "tokens:0",
            "tokens:2,2",
            "tokens:65",
            "header:",
            "header:a b",
        ];
        let subjects = [
            "a.*",
            "a.>",
            "a..b",
            "a b",
            "a\r\nb",
            "$JS.API.INFO",
            "$SYS.X",
            "_R_.x",
        ];
        let cases = (order.iter().map(|value| (ORDER_BY, *value)))
            .chain(subjects.map(|value| (DEAD_LETTER, value)))
            .chain(["0", "-1", "100001", "true", "1.000"].map(|value| (MAX_DELAYED, value)))
            .chain([
                ("natterjack.orderby", "subject"),
                (ON_DEAD_LETTER, "stop"),
                (ON_DISCONNECT, "true"),
                (DEAD_LETTER_EXPIRED, "maybe"),
                ("Natterjack.order_by", "subject"),
            ]);
        for (key, value) in cases {
            let error = ConsumerSettings::parse(&config(&[(key, value)]).metadata).unwrap_err();
            assert!(error.to_string().starts_with(key), "{value:?}: {error}");
        }
    }

    #[test]
    fn own_settings_win_over_policies_and_need_explicit_acks() {
        let mut config = config(&[
            ("_nats.policy.order_by", "subject"),
            ("_nats.policy.dead_letter", "dead"),
            (ORDER_BY, "tokens:3,1"),
            ("natterjack.other", "x"),
        ]);
        let settings = ConsumerSettings::effective(&config);
        assert_eq!(settings.order_by, Some(OrderBy::Tokens(vec![1, 3])));
        assert_eq!(settings.dead_letter.as_deref(), Some("dead"));
        config.ack_policy = AckPolicy::All;
        assert_eq!(settings.check(&config).unwrap_err().key, ORDER_BY);
        assert!(ConsumerSettings::effective(&config).is_empty());
    }
}
