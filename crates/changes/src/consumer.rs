//! Previews of editing, resetting and deleting a consumer. `info` is always the response to `CONSUMER.INFO`.

use natterjack_jsapi::consumer::{ConsumerConfig, ConsumerInfo};
use natterjack_jsapi::json::JsonError;
use natterjack_jsapi::stream::{Retention, StreamInfo};
use natterjack_subject::{is_subset, matches};
use natterjack_text::{plural, thousands};
use serde_json::Value;

use crate::impact::{Count, Impact};
use crate::interest::{self, filters};
use crate::queries::{self, Api, parse};
use crate::stream::lowered;

/// The effect if the stream's info is not available.
const UNKNOWN_RETENTION: &str =
    "deletes the messages that only this consumer needs, if the stream has interest retention";

/// The impact of updating the consumer to the configuration `new`. Does not check whether the server would accept it.
///
/// # Errors
/// If `info` or `new` has a value of the wrong type.
pub async fn edit(api: &impl Api, info: &Value, new: &Value) -> Result<Impact, JsonError> {
    let (consumer, new): (ConsumerInfo, ConsumerConfig) = (parse(info)?, parse(new)?);
    let old = &consumer.config;
    let mut impact = Impact::default();
    let (old_filters, new_filters) = (filters(old), filters(&new));
    let is_covered = |old: &&[u8]| new_filters.iter().any(|new| is_subset(old, new));
    let is_narrower = !old_filters.iter().all(is_covered);
    if is_narrower || new.num_replicas != old.num_replicas {
        let stream = queries::stream(api, &consumer.stream_name).await;
        if is_narrower {
            add_narrowing(api, stream.as_ref(), &consumer, &new, &mut impact).await;
        }
        // Zero means as many as the stream has.
        let inherited = stream.map_or(1, |stream| stream.config.num_replicas);
        let [before, after] =
            [old.num_replicas, new.num_replicas].map(|n| if n == 0 { inherited } else { n });
        impact.add_replicas(before, after, "its position");
    }

    if lowered(old.max_deliver, new.max_deliver).is_some() && consumer.num_ack_pending > 0 {
        let count = Count::AtMost(consumer.num_ack_pending.unsigned_abs());
        let text = format!("gives up on {count} awaiting an ack, if delivered that often already");
        impact.add("max_deliver", text);
    }
    if lowered(old.inactive_threshold.0, new.inactive_threshold.0).is_some() {
        let text = format!(
            "deletes the consumer once it is unused for {}",
            new.inactive_threshold
        );
        impact.add("inactive_threshold", text);
    }
    Ok(impact)
}

async fn add_narrowing(
    api: &impl Api,
    stream: Option<&StreamInfo>,
    consumer: &ConsumerInfo,
    new: &ConsumerConfig,
    impact: &mut Impact,
) {
    let Some(stream) = stream else {
        return impact.add("filter_subject", UNKNOWN_RETENTION);
    };
    if stream.config.retention != Retention::Interest {
        return;
    }
    let stored = stream.state.messages;
    let mut most = unneeded_by_others(api, stream, consumer).await;
    if let Some(subjects) = queries::subjects(api, stream, ">").await {
        // Nothing changes for a subject that matches both before and after.
        let both = [filters(&consumer.config), filters(new)];
        let stays = |subject: &str| {
            both.iter()
                .all(|any| any.iter().any(|f| matches(subject.as_bytes(), f)))
        };
        let affected = subjects.iter().filter(|(subject, _)| !stays(subject));
        most = most.min(affected.map(|(_, count)| *count).fold(0, u64::saturating_add));
    }
    let which = "from the interest stream, which only the old filter kept there";
    impact.add_deletion("filter_subject", Count::AtMost(most), stored, which);
}

/// The impact of deleting the consumer. It is never harmless, since the consumer's position is lost.
///
/// # Errors
/// If `info` has a value of the wrong type.
pub async fn delete(api: &impl Api, info: &Value) -> Result<Impact, JsonError> {
    let consumer: ConsumerInfo = parse(info)?;
    let backlog = interest::backlog(&consumer);
    let mut impact = Impact::default();
    impact.add(
        "",
        format!(
            "discards its position, with {} left to process",
            plural(thousands(backlog), "message")
        ),
    );
    match queries::stream(api, &consumer.stream_name).await {
        None => impact.add("", UNKNOWN_RETENTION),
        Some(stream) if stream.config.retention == Retention::Interest => {
            let is_certain = stream.state.consumer_count == 1 && !stream.config.allow_msg_schedules;
            let least = if is_certain { backlog } else { 0 };
            let count = Count::between(least, unneeded_by_others(api, &stream, &consumer).await);
            let which = "from the interest stream, which no other consumer needs";
            impact.add_deletion("", count, stream.state.messages, which);
        }
        Some(_) => {}
    }
    Ok(impact)
}

/// The impact of resetting the consumer, so that it goes on at the stream sequence `seq`; 0 is the one after its ack floor.
///
/// # Errors
/// If `info` has a value of the wrong type.
pub async fn reset(api: &impl Api, info: &Value, seq: u64) -> Result<Impact, JsonError> {
    let consumer: ConsumerInfo = parse(info)?;
    let floor = consumer.ack_floor.stream_seq;
    let passed = if seq == 0 { floor } else { seq - 1 };
    let mut impact = Impact::default();
    let repeated = consumer.delivered.stream_seq.saturating_sub(passed);
    if repeated > 0 {
        impact.add("", format!("delivers {} again", Count::AtMost(repeated)));
    }
    let skipped = passed.saturating_sub(floor).min(interest::backlog(&consumer));
    if skipped > 0 {
        let count = Count::AtMost(skipped);
        impact.add("", format!("skips {count} without an ack"));
        let stream = queries::stream(api, &consumer.stream_name).await;
        if stream.is_none_or(|stream| stream.config.retention != Retention::Limits) {
            impact.add_deletion("", count, skipped, "that only this consumer kept in the stream");
        }
    }
    Ok(impact)
}

async fn unneeded_by_others(api: &impl Api, stream: &StreamInfo, consumer: &ConsumerInfo) -> u64 {
    let mut others = queries::consumers(api, stream).await;
    others.retain(|other| other.name != consumer.name);
    interest::unneeded(stream, others)
}
