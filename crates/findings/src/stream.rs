//! The rules for a stream.

use natterjack_jsapi::stream::{Discard, Retention, SourceInfo, StreamConfig, StreamState};
use natterjack_jsapi::{ApiError, GoTime, Nanos, errors};
use natterjack_text::plural;
use serde::{Deserialize, Serialize};

use crate::capacity::Usage;
use crate::{Occurrences, Problem, collect, is_for_mqtt, rules, since};

const MINUTE: Nanos = Nanos::from_secs(60);
const DAY: Nanos = Nanos::from_secs(86_400);
/// How long a finding remains after a refused publish.
const REFUSAL_REPORTED_FOR: Nanos = Nanos::from_secs(300);
const FULL_PERCENT: u64 = 90;
/// The largest lag of a mirror or source that is not reported, in messages.
const SOURCE_LAG_MAX: u64 = 10_000;

/// A limit at which a stream refuses messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Limit {
    Server,
    Account,
    Stream,
    Subject,
    Size,
}

impl Limit {
    /// The limit that `error` names, if any. Other errors are no findings: applications expect them, as with optimistic
    /// locking, or the message was malformed.
    pub fn of(error: &ApiError) -> Option<Self> {
        if *error == errors::INSUFFICIENT_RESOURCES {
            Some(Self::Server)
        } else if *error == errors::ACCOUNT_RESOURCES_EXCEEDED {
            Some(Self::Account)
        } else if *error == errors::STREAM_MESSAGE_EXCEEDS_MAXIMUM {
            Some(Self::Size)
        } else {
            match &*error.description {
                "maximum messages exceeded" | "maximum bytes exceeded" => Some(Self::Stream),
                "maximum messages per subject exceeded" => Some(Self::Subject),
                _ => None,
            }
        }
    }
}

/// The publishes that a stream has refused at a limit. `STREAM.EXPLAIN` returns them as `refused`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusals {
    #[serde(flatten)]
    pub occurrences: Occurrences,
    /// The limit that caused the latest refusal.
    pub limit: Limit,
}

#[derive(Debug)]
pub struct Facts<'a> {
    pub config: &'a StreamConfig,
    pub state: &'a StreamState,
    pub created: GoTime,
    /// The mirror and the sources.
    pub origins: Vec<&'a SourceInfo>,
    pub refusals: Option<Refusals>,
    pub now: GoTime,
}

fn refusing(facts: &Facts<'_>) -> Option<String> {
    let refusals = facts
        .refusals
        .filter(|refusals| refusals.occurrences.is_within(REFUSAL_REPORTED_FOR))?;
    let limit = match refusals.limit {
        Limit::Server => "the server's max_file_store or max_memory_store",
        Limit::Account => "the account's storage limit",
        Limit::Stream => "its max_msgs or max_bytes",
        // Applications use a single message per subject as a lock, or to drop duplicates.
        Limit::Subject if facts.config.max_msgs_per_subject == 1 => return None,
        Limit::Subject => "its max_msgs_per_subject",
        Limit::Size => "its max_msg_size",
    };
    Some(format!(
        "it has refused {} at {limit}",
        plural(refusals.occurrences.count, "message")
    ))
}

/// Reports the damaged messages in the `state` of a replica, which need not be the leader.
pub fn examine_damage(state: &StreamState) -> Option<Problem> {
    let lost = state.lost.as_ref()?.msgs.as_ref()?.len() as u64;
    (lost > 0).then(|| rules::DAMAGED_MESSAGES.because(format!("{} cannot be read", plural(lost, "message"))))
}

fn nearly_full(Facts { config, state, .. }: &Facts<'_>) -> Option<String> {
    let share = |used, limit| Usage::new("", used, limit).percent();
    let share = share(state.bytes, config.max_bytes).max(share(state.messages, config.max_msgs))?;
    (config.discard == Discard::New && !config.sealed && share >= FULL_PERCENT)
        .then(|| format!("it is at least {FULL_PERCENT}% full, and rejects new messages when it is full"))
}

fn disconnected(facts: &Facts<'_>) -> Option<String> {
    let is_new = since(facts.created, facts.now) < MINUTE;
    facts.origins.iter().find_map(|origin| match &origin.error {
        Some(error) => Some(format!(
            "it cannot read from {}: {}",
            origin.name, error.description
        )),
        // A negative `active` means that the origin has never responded, which is normal for a new stream.
        None => (origin.active > MINUTE || (origin.active.0 < 0 && !is_new))
            .then(|| format!("it has not heard from {} for over a minute", origin.name)),
    })
}

fn lagging(facts: &Facts<'_>) -> Option<String> {
    let origin = facts.origins.iter().find(|origin| origin.lag > SOURCE_LAG_MAX)?;
    Some(format!("it is {} messages behind {}", origin.lag, origin.name))
}

fn without_interest(Facts { config, state, .. }: &Facts<'_>) -> Option<String> {
    let drops = config.retention == Retention::Interest && state.consumer_count == 0 && state.last_seq > 0;
    (drops && !is_for_mqtt(&config.name))
        .then(|| "it has interest retention and no consumers, so published messages are dropped".to_owned())
}

fn old_work(
    Facts {
        config, state, now, ..
    }: &Facts<'_>,
) -> Option<String> {
    (config.retention == Retention::WorkQueue && state.messages > 0 && since(state.first_ts, *now) > DAY)
        .then(|| "its oldest message has been waiting for more than a day".to_owned())
}

/// The problems of a stream as its leader reports it, besides damage and those of its raft group.
pub fn examine(facts: &Facts<'_>) -> Vec<Problem> {
    collect([
        (rules::REFUSED_PUBLISHES, refusing(facts)),
        (rules::STREAM_FULL, nearly_full(facts)),
        (rules::SOURCE_DISCONNECTED, disconnected(facts)),
        (rules::SOURCE_LAGGING, lagging(facts)),
        (rules::NO_INTEREST, without_interest(facts)),
        (rules::OLD_WORK, old_work(facts)),
    ])
}
