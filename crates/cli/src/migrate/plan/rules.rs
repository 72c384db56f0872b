//! Finds the configurations that the new side would refuse. Earlier versions of nats-server accept more than 2.15.

use natterjack_jsapi::account::Limits;
use natterjack_jsapi::consumer::{ConsumerConfig, PriorityPolicy};
use natterjack_jsapi::stream::StreamConfig;
use natterjack_jsapi::{ApiError, errors, json};

use super::PROBE;
use crate::migrate::side::{Side, is_temporary, retry};
use crate::session::is_api_error;

/// Why the new side refuses a stream with `config`, if it does. A server validates the configuration of an update before
/// it compares the name, so an update under another name changes nothing.
pub(super) async fn refusal_of_stream(new: &Side, config: &StreamConfig) -> anyhow::Result<Option<String>> {
    let mut config = config.clone();
    if refusal(new, &config).await?.is_none() {
        return Ok(None);
    }
    // A copy keeps these keys even if they are invalid.
    config.metadata.retain(|key, _| !key.starts_with("natterjack."));
    refusal(new, &config).await
}

async fn refusal(new: &Side, config: &StreamConfig) -> anyhow::Result<Option<String>> {
    let (call, body) = (format!("STREAM.UPDATE.{PROBE}"), json::to_vec(config));
    // Overlapping subjects have a check of their own.
    let passed = [
        errors::STREAM_MISMATCH,
        errors::STREAM_NOT_FOUND,
        errors::STREAM_SUBJECT_OVERLAP,
    ];
    retry(async || match new.request(&call, &body).await {
        Err(error) if !passed.iter().any(|end| is_api_error(&error, end.err_code)) => {
            let refusal = error.downcast_ref::<ApiError>().filter(|_| !is_temporary(&error));
            refusal.map(|refusal| Some(refusal.to_string())).ok_or(error)
        }
        _ => Ok(None),
    })
    .await
}

/// Why a server of 2.15 with the account's `limits` refuses a consumer with `config`, if it does. No request tells that
/// without a stream, so these are the rules that were added since 2.10, and the limits that may have been lowered.
pub(super) fn refusal_of_consumer(
    config: &ConsumerConfig,
    stream: &StreamConfig,
    limits: &Limits,
) -> Option<&'static str> {
    let exceeds = |value: i64, limit: i64| limit > 0 && value > limit;
    let (has_groups, has_policy) = (
        !config.priority_groups.is_empty(),
        config.priority_policy != PriorityPolicy::None,
    );
    let own = &stream.consumer_limits;
    let rules = [
        (config.ack_wait.0 < 0, "its ack_wait is negative"),
        (
            config.backoff.iter().any(|wait| wait.0 < 0),
            "its backoff is negative",
        ),
        (
            has_groups != has_policy,
            "priority_groups and priority_policy need each other",
        ),
        (
            config.priority_timeout.0 > 0 && !has_policy,
            "priority_timeout needs a priority_policy",
        ),
        (
            has_groups && !config.deliver_subject.is_empty(),
            "a push consumer cannot have priority_groups",
        ),
        (
            exceeds(config.max_ack_pending, limits.max_ack_pending),
            "its max_ack_pending exceeds the account's limit",
        ),
        (
            exceeds(config.max_ack_pending, own.max_ack_pending)
                || exceeds(config.inactive_threshold.0, own.inactive_threshold.0),
            "it exceeds the stream's consumer_limits",
        ),
    ];
    rules
        .into_iter()
        .find_map(|(is_broken, why)| is_broken.then_some(why))
}
