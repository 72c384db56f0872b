//! Previews of editing, purging and deleting a stream. `info` is always the response to `STREAM.INFO`.

use natterjack_jsapi::json::JsonError;
use natterjack_jsapi::request::Purge;
use natterjack_jsapi::stream::{Discard, Retention, StreamConfig, StreamInfo, StreamSource};
use natterjack_jsapi::{GoTime, Nanos};
use natterjack_text::{plural, thousands};
use serde_json::Value;

use crate::impact::{Count, Impact};
use crate::queries::{self, Api, parse};
use crate::{interest, tier};

/// The API level of nats-server 2.15.
const LEVEL_OF_2_15: u32 = 5;
/// The smallest size of a stored message: no payload and a subject of one byte, in a memory stream.
const MESSAGE_BYTES_MIN: u64 = 17;
/// A lower `max_age` needs a confirmation if stored messages expire within this time.
const SOON: Nanos = Nanos::from_secs(600);

/// The impact of updating the stream to the configuration `new`. Does not check whether the server would accept it.
///
/// # Errors
/// If `info` or `new` has a value of the wrong type.
pub async fn edit(api: &impl Api, info: &Value, new: &Value) -> Result<Impact, JsonError> {
    let (stream, new): (StreamInfo, StreamConfig) = (parse(info)?, parse(new)?);
    let (old, stored) = (&stream.config, stream.state.messages);
    let mut impact = Impact::default();
    if stored > 0 {
        add_oldest(api, &stream, &new, &mut impact).await;
        // With `discard_new_per_subject`, server versions differ in when they remove the excess messages.
        let is_uncertain = old.discard_new_per_subject || new.discard_new_per_subject;
        let count = beyond_subject_limit(api, &stream, &new)
            .await
            .at_most_if(is_uncertain);
        let which = "beyond the limit per subject";
        impact.add_deletion("max_msgs_per_subject", count, stored, which);
        if old.retention == Retention::Limits && new.retention == Retention::Interest {
            add_interest(api, &stream, &mut impact).await;
        }
        if impact.effects.len() > 1 {
            impact.add("", format!("deletes {} in all", impact.deleted));
        }
        add_expiring(api, &stream, &new, &mut impact).await;
    }
    add_work_queues(api, old, &new, &mut impact).await;
    let of = format!("its {}", plural(thousands(stored), "message"));
    impact.add_replicas(old.num_replicas, new.num_replicas, &of);
    add_irreversible(old, &new, &mut impact);
    tier::add_edit(api, old, &new, &mut impact).await;
    Ok(impact)
}

/// The impact on other streams of creating one with the configuration `new`.
///
/// # Errors
/// If `new` has a value of the wrong type.
pub async fn create(api: &impl Api, new: &Value) -> Result<Impact, JsonError> {
    let mut impact = Impact::default();
    add_work_queues(api, &StreamConfig::default(), &parse(new)?, &mut impact).await;
    Ok(impact)
}

/// Adds the new origins that are work queues, since copying consumes their messages.
async fn add_work_queues(api: &impl Api, old: &StreamConfig, new: &StreamConfig, impact: &mut Impact) {
    let is_new = |origin: &&StreamSource| {
        origin.external.is_none()
            && !old
                .mirror
                .iter()
                .chain(&old.sources)
                .any(|known| known == *origin)
    };
    let added: Vec<&StreamSource> = new.mirror.iter().chain(&new.sources).filter(is_new).collect();
    for origin in added.into_iter().take(queries::ORIGINS_MAX) {
        let Some(queue) = queries::stream(api, &origin.name).await else {
            continue;
        };
        if queue.config.retention == Retention::WorkQueue {
            let count = Count::between(0, queue.state.messages);
            impact.add(
                "sources",
                format!(
                    "moves {count}, and later ones, out of the work queue {}",
                    origin.name
                ),
            );
        }
    }
}

/// The new limit, if there is one and it is lower than before. Zero and less mean no limit.
pub(crate) fn lowered(old: i64, new: i64) -> Option<u64> {
    (new > 0 && (old <= 0 || new < old)).then_some(new.unsigned_abs())
}

/// The limits of count and size that delete messages once `new` applies, with their settings and descriptions.
fn beyond_capacity(stream: &StreamInfo, new: &StreamConfig) -> Vec<(&'static str, Count, String)> {
    let (old, state) = (&stream.config, &stream.state);
    // A stream that discards new messages keeps what it has, even beyond its limits. That is certain from 2.15 on.
    let keeps = new.discard == Discard::New || new.sealed;
    let level = old
        .metadata
        .get("_nats.level")
        .and_then(|level| level.parse().ok());
    if keeps && level.is_some_and(|level: u32| level >= LEVEL_OF_2_15) {
        return Vec::new();
    }
    let begins_to_evict = old.discard == Discard::New && !keeps;
    let applied = |old: i64, new: i64| lowered(if begins_to_evict { 0 } else { old }, new);
    let mut limits = Vec::new();
    if let Some(limit) = applied(old.max_bytes, new.max_bytes).filter(|limit| *limit < state.bytes) {
        // The API does not tell the sizes of single messages, and the oldest may be the smallest.
        let excess = state.bytes - limit;
        let count = Count::between(1, excess.div_ceil(MESSAGE_BYTES_MIN).min(state.messages));
        let estimate = (u128::from(excess) * u128::from(state.messages)).div_ceil(state.bytes.into());
        let (excess, stored, estimate) = (thousands(excess), thousands(state.bytes), thousands(estimate));
        let which = format!(
            "beyond the size limit: the oldest {excess} of {stored} bytes, which is {estimate} if all messages have the same size"
        );
        limits.push(("max_bytes", count, which));
    }
    if let Some(limit) = applied(old.max_msgs, new.max_msgs) {
        let count = Count::Exactly(state.messages.saturating_sub(limit));
        limits.push((
            "max_msgs",
            count.at_most_if(keeps),
            "beyond the message limit".to_owned(),
        ));
    }
    limits
}

/// Adds the limits that delete the oldest messages. Only the strictest of them matters.
async fn add_oldest(api: &impl Api, stream: &StreamInfo, new: &StreamConfig, impact: &mut Impact) {
    let (old, state) = (&stream.config, &stream.state);
    let mut limits = beyond_capacity(stream, new);
    // Sealing removes the age limit.
    if lowered(old.max_age.0, new.max_age.0).is_some() && !new.sealed {
        let count = if stream.ts.is_zero() {
            Count::AtMost(state.messages)
        } else {
            queries::before_time(api, stream, GoTime(stream.ts.0.saturating_sub(new.max_age.0))).await
        };
        // A message with the TTL `never` outlives the age limit.
        let count = count.at_most_if(old.allow_msg_ttl);
        limits.push(("max_age", count, "older than the maximum age".to_owned()));
    }
    if let Some((setting, count, which)) = limits.into_iter().max_by_key(|(_, count, _)| count.number()) {
        impact.add_deletion(setting, count, state.messages, &which);
    }
}

/// Adds the messages that a lower `max_age` deletes within [`SOON`], if they are more than those deleted at once.
async fn add_expiring(api: &impl Api, stream: &StreamInfo, new: &StreamConfig, impact: &mut Impact) {
    if lowered(stream.config.max_age.0, new.max_age.0).is_none() || new.sealed || stream.ts.is_zero() {
        return;
    }
    let oldest_kept = GoTime(stream.ts.0.saturating_sub(new.max_age.0).saturating_add(SOON.0));
    let count = queries::before_time(api, stream, oldest_kept)
        .await
        .at_most_if(stream.config.allow_msg_ttl);
    if count.number() > impact.deleted.number() {
        impact.add("max_age", format!("lets {count} expire within ten minutes"));
    }
}

async fn beyond_subject_limit(api: &impl Api, stream: &StreamInfo, new: &StreamConfig) -> Count {
    let begins_to_evict = stream.config.discard_new_per_subject && !new.discard_new_per_subject;
    let old = if begins_to_evict {
        0
    } else {
        stream.config.max_msgs_per_subject
    };
    let Some(limit) = lowered(old, new.max_msgs_per_subject) else {
        return Count::Exactly(0);
    };
    // The fewest are deleted if the messages are spread evenly, and the most if all subjects but one have one each.
    let (messages, subjects) = (stream.state.messages, stream.state.num_subjects.max(1));
    let bounds = Count::between(
        messages.saturating_sub(subjects.saturating_mul(limit)),
        messages.saturating_sub(subjects - 1).saturating_sub(limit),
    );
    if matches!(bounds, Count::Exactly(_)) {
        return bounds;
    }
    queries::subjects(api, stream, ">")
        .await
        .map_or(bounds, |subjects| {
            let excess = subjects.values().map(|count| count.saturating_sub(limit));
            Count::Exactly(excess.fold(0, u64::saturating_add))
        })
}

async fn add_interest(api: &impl Api, stream: &StreamInfo, impact: &mut Impact) {
    let stored = stream.state.messages;
    let most = interest::unneeded(stream, queries::consumers(api, stream).await);
    // Schedules stay until they are due.
    if stream.state.consumer_count == 0 && !stream.config.allow_msg_schedules {
        let which = "at once, because an interest stream without consumers keeps none";
        impact.add_deletion("retention", Count::Exactly(stored), stored, which);
    } else {
        impact.add_deletion(
            "retention",
            Count::AtMost(most),
            stored,
            "that no consumer still needs",
        );
    }
}

/// Adds the settings that a server refuses to change back.
fn add_irreversible(old: &StreamConfig, new: &StreamConfig, impact: &mut Impact) {
    let switches = [
        (
            "sealed",
            !old.sealed && new.sealed,
            "seals the stream for good: no message can be added or deleted",
        ),
        (
            "deny_delete",
            !old.deny_delete && new.deny_delete,
            "forbids deleting single messages, which cannot be allowed again",
        ),
        (
            "deny_purge",
            !old.deny_purge && new.deny_purge,
            "forbids purges, which cannot be allowed again",
        ),
        (
            "allow_msg_ttl",
            // Delete markers turn TTLs on.
            !old.allow_msg_ttl && (new.allow_msg_ttl || new.subject_delete_marker_ttl.0 > 0),
            "allows message TTLs, which cannot be turned off again",
        ),
        (
            "allow_msg_schedules",
            !old.allow_msg_schedules && new.allow_msg_schedules,
            "allows message schedules, which cannot be turned off again",
        ),
        (
            "mirror",
            old.mirror.is_some() && new.mirror.is_none(),
            "ends the mirroring, which cannot be started again",
        ),
    ];
    for (setting, is_changed, text) in switches {
        if is_changed {
            impact.add(setting, text);
        }
    }
}

/// The impact of `STREAM.PURGE` with the body `request`. It is harmless if no message matches.
///
/// # Errors
/// If `info` or `request` has a value of the wrong type.
pub async fn purge(api: &impl Api, info: &Value, request: &Value) -> Result<Impact, JsonError> {
    let (stream, request): (StreamInfo, Purge) = (parse(info)?, parse(request)?);
    let stored = stream.state.messages;
    let mut count = Count::Exactly(stored);
    if !matches!(request.filter.as_str(), "" | ">") {
        let subjects = queries::subjects(api, &stream, &request.filter).await;
        let sum = subjects.map(|subjects| subjects.into_values().fold(0, u64::saturating_add));
        count = sum.map_or(Count::AtMost(stored), Count::Exactly);
    }
    if request.seq > 0 {
        let before = queries::before_sequence(api, &stream, request.seq).await;
        count = match (count, before) {
            // `a` messages match the filter and `b` precede the sequence, so at least `a + b - stored` do both.
            (Count::Exactly(a), Count::Exactly(b)) => {
                Count::between(a.saturating_add(b).saturating_sub(stored), a.min(b))
            }
            (a, b) => Count::AtMost(a.number().min(b.number())),
        };
    }
    count = match count {
        Count::Exactly(number) => Count::Exactly(number.saturating_sub(request.keep)),
        Count::AtMost(number) => Count::AtMost(number.saturating_sub(request.keep)),
    };
    let mut impact = Impact::default();
    impact.add_deletion("", count, stored, &format!("of {}", thousands(stored)));
    Ok(impact)
}

/// The impact of deleting the stream. It is never harmless, since the configuration is lost.
///
/// # Errors
/// If `info` has a value of the wrong type.
pub async fn delete(api: &impl Api, info: &Value) -> Result<Impact, JsonError> {
    let StreamInfo { config, state, .. } = parse(info)?;
    let mut impact = Impact {
        deleted: Count::Exactly(state.messages),
        effects: Vec::new(),
    };
    let consumers = plural(thousands(state.consumer_count), "consumer");
    impact.add("", format!("deletes {} and {consumers}", impact.deleted));
    tier::add_deletion(api, &config, &mut impact).await;
    Ok(impact)
}
