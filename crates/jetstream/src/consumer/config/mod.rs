//! Validates a consumer's configuration and fills in defaults. The order of the checks and the error texts are those
//! observed on nats-server.

mod defaults;
mod policy;

use natterjack_jsapi::consumer::{AckPolicy, ConsumerConfig};
use natterjack_jsapi::extensions::metadata::{Asset, is_changed};
use natterjack_jsapi::extensions::{ConsumerSettings, DEAD_LETTER};
use natterjack_jsapi::stream::{Retention, StreamConfig};
use natterjack_jsapi::subjects::{NAME_BYTES_MAX, NameProblem, check_name, is_reserved_destination};
use natterjack_jsapi::{ApiError, Nanos, errors, versioning};
use natterjack_ordering::loops::returns_to_consumer;
use natterjack_subject::index::any_covered;
use natterjack_subject::routable::Routable;
use natterjack_subject::{collides, is_literal};
use natterjack_text::go::quote;

use crate::limits::{DESCRIPTION_BYTES_MAX, METADATA_BYTES_MAX};
use defaults::fill_defaults;
pub use policy::check_group_name;
use policy::{check_flow_ack, check_groups, check_start};

/// Minimum `idle_heartbeat`.
const HEARTBEAT_MIN: Nanos = Nanos::from_millis(100);

/// Whether `config` is that of a client's ordered consumer, as watchers and lists of keys use it.
pub(crate) fn is_ordered_reader(config: &ConsumerConfig) -> bool {
    config.mem_storage
        && config.durable_name.is_empty()
        && config.num_replicas <= 1
        && config.ack_policy == AckPolicy::None
        && !config.direct
        && !config.sourcing
}

/// Limits of the server and the account.
#[derive(Debug, Clone, Copy, Default)]
pub struct Limits {
    /// Maximum `max_ack_pending`; 0 and negative are unlimited.
    pub max_ack_pending: i64,
    /// Maximum pull batch; 0 is unlimited.
    pub max_request_batch: i64,
    /// Maximum consumers per stream; 0 and negative are unlimited.
    pub max_consumers: i64,
}

/// Inputs for validation besides the configuration itself.
#[derive(Debug, Clone, Copy)]
pub struct CheckContext<'a> {
    /// Configuration of the consumer's stream.
    pub stream: &'a StreamConfig,
    /// Limits of the server and the account.
    pub limits: &'a Limits,
    /// Reject invalid values instead of correcting them.
    pub pedantic: bool,
    /// Whether the consumer outlives its clients. An update does not change this, whichever names it sets.
    pub durable: bool,
}

fn pedantic(on: bool, text: &str) -> Result<(), ApiError> {
    if on { Err(errors::pedantic(text)) } else { Ok(()) }
}

fn reject_if(refuse: bool, error: ApiError) -> Result<(), ApiError> {
    if refuse { Err(error) } else { Ok(()) }
}

/// Fills in defaults, then validates.
///
/// # Errors
/// The error that nats-server returns.
pub fn check(config: &mut ConsumerConfig, context: &CheckContext<'_>) -> Result<(), ApiError> {
    check_replacing(None, config, context)
}

/// Like [`check`], and accepts the `natterjack.*` metadata that `old` has stored already.
pub(crate) fn check_replacing(
    old: Option<&ConsumerConfig>,
    config: &mut ConsumerConfig,
    context: &CheckContext<'_>,
) -> Result<(), ApiError> {
    // Computed from the request, so that the corrections below do not lower it.
    let level = versioning::consumer_level(config);
    // The error of a standalone server; a clustered server replaces it.
    reject_if(
        config.num_replicas > 1 && context.stream.num_replicas <= 1,
        errors::STREAM_REPLICAS_NOT_SUPPORTED,
    )?;
    fill_defaults(config, context)?;
    check_names(config)?;
    check_waits(config)?;
    check_flow_ack(config, context)?;
    check_backoff(config)?;
    if config.deliver_subject.is_empty() {
        check_pull(config, context)?
    } else {
        check_push(config, context)?
    }
    check_limits(config, context)?;
    check_direct(config)?;
    check_filters(config)?;
    check_start(config)?;
    check_sampling(config)?;
    reject_if(
        config.flow_control && config.idle_heartbeat.0 == 0,
        errors::CONSUMER_WITH_FLOW_CONTROL_NEEDS_HEARTBEATS,
    )?;
    check_metadata(config)?;
    check_groups(config)?;
    check_retention(config, context)?;
    check_name_lengths(config)?;
    check_settings(old, config, context).map_err(errors::consumer_invalid_policy)?;
    versioning::set_stored(&mut config.metadata, level);
    Ok(())
}

/// Checks the `natterjack.*` keys of the metadata, as far as `config` differs from `old`.
fn check_settings(
    old: Option<&ConsumerConfig>,
    config: &ConsumerConfig,
    context: &CheckContext<'_>,
) -> Result<(), String> {
    let stored = old.map(|old| &old.metadata);
    let checked = Asset::Consumer.check(stored, &config.metadata);
    checked.map_err(|error| error.to_string())?;
    let mut changed = config.metadata.clone();
    changed.retain(|key, _| is_changed(stored, &config.metadata, key));
    let fits = ConsumerSettings::stored(&changed).check(config);
    fits.map_err(|error| error.to_string())?;
    let is_rerouted =
        changed.contains_key(DEAD_LETTER) || old.is_some_and(|old| filters(old) != filters(config));
    match ConsumerSettings::stored(&config.metadata).dead_letter {
        Some(subject) if is_rerouted && returns_to_consumer(context.stream, config, &subject) => {
            Err(format!(
                "{DEAD_LETTER}: {subject:?} forms a loop, since the consumer would get its own dead letters"
            ))
        }
        _ => Ok(()),
    }
}

/// Returns the name and the durable name, each with its label in error texts.
fn names(config: &ConsumerConfig) -> [(&str, &'static str); 2] {
    [(&config.name, "name"), (&config.durable_name, "durable name")]
}

fn check_names(config: &ConsumerConfig) -> Result<(), ApiError> {
    for (name, label) in names(config) {
        if check_name(name) == Err(NameProblem::Character) {
            return Err(errors::stream_invalid_config(format_args!(
                "consumer {label} can not contain '.', '*', '>', '\\', '/'"
            )));
        }
    }
    Ok(())
}

/// nats-server checks name lengths last.
fn check_name_lengths(config: &ConsumerConfig) -> Result<(), ApiError> {
    let long = names(config).iter().any(|(name, _)| name.len() > NAME_BYTES_MAX);
    reject_if(long, errors::consumer_name_too_long(NAME_BYTES_MAX))
}

fn check_waits(config: &ConsumerConfig) -> Result<(), ApiError> {
    reject_if(config.num_replicas < 0, errors::REPLICAS_COUNT_CANNOT_BE_NEGATIVE)?;
    reject_if(
        config.backoff.iter().any(|b| b.0 < 0),
        errors::CONSUMER_BACK_OFF_NEGATIVE,
    )?;
    reject_if(config.ack_wait.0 < 0, errors::CONSUMER_ACK_WAIT_NEGATIVE)
}

fn check_backoff(config: &ConsumerConfig) -> Result<(), ApiError> {
    let backoffs = i64::try_from(config.backoff.len()).unwrap_or(i64::MAX);
    reject_if(
        config.max_deliver >= 0 && backoffs > config.max_deliver,
        errors::CONSUMER_MAX_DELIVER_BACKOFF,
    )?;
    reject_if(
        config.description.len() > DESCRIPTION_BYTES_MAX,
        errors::consumer_description_too_long(DESCRIPTION_BYTES_MAX),
    )
}

fn check_metadata(config: &ConsumerConfig) -> Result<(), ApiError> {
    let bytes: usize = config
        .metadata
        .iter()
        .map(|(k, v)| k.len().saturating_add(v.len()))
        .sum();
    reject_if(
        bytes > METADATA_BYTES_MAX,
        errors::consumer_metadata_length("128KB"),
    )
}

fn check_direct(config: &ConsumerConfig) -> Result<(), ApiError> {
    reject_if(
        config.direct && config.deliver_subject.is_empty(),
        errors::CONSUMER_DIRECT_REQUIRES_PUSH,
    )?;
    reject_if(
        config.direct && !config.durable_name.is_empty(),
        errors::CONSUMER_DIRECT_REQUIRES_EPHEMERAL,
    )
}

fn check_push(config: &ConsumerConfig, context: &CheckContext<'_>) -> Result<(), ApiError> {
    let deliver = config.deliver_subject.as_bytes();
    reject_if(
        Routable::filter(deliver).is_err() || is_reserved_destination(deliver),
        errors::CONSUMER_INVALID_DELIVER_SUBJECT,
    )?;
    reject_if(!is_literal(deliver), errors::CONSUMER_DELIVER_TO_WILDCARDS)?;
    let cycle = context
        .stream
        .subjects
        .iter()
        .any(|s| collides(s.as_bytes(), deliver));
    reject_if(cycle, errors::CONSUMER_DELIVER_CYCLE)?;
    reject_if(config.max_waiting != 0, errors::CONSUMER_PUSH_MAX_WAITING)?;
    reject_if(
        config.max_ack_pending > 0 && config.ack_policy == AckPolicy::None,
        errors::CONSUMER_MAX_PENDING_ACK_POLICY_REQUIRED,
    )?;
    reject_if(
        config.idle_heartbeat.0 > 0 && config.idle_heartbeat < HEARTBEAT_MIN,
        errors::CONSUMER_SMALL_HEARTBEAT,
    )
}

fn check_pull(config: &ConsumerConfig, context: &CheckContext<'_>) -> Result<(), ApiError> {
    reject_if(
        context.stream.retention == Retention::WorkQueue && config.ack_policy == AckPolicy::None,
        errors::CONSUMER_PULL_REQUIRES_ACK,
    )?;
    reject_if(config.rate_limit_bps > 0, errors::CONSUMER_PULL_WITH_RATE_LIMIT)?;
    reject_if(config.idle_heartbeat.0 > 0, errors::CONSUMER_HB_REQUIRES_PUSH)?;
    reject_if(config.flow_control, errors::CONSUMER_FC_REQUIRES_PUSH)?;
    reject_if(config.max_batch < 0, errors::CONSUMER_MAX_REQUEST_BATCH_NEGATIVE)?;
    reject_if(
        config.max_expires.0 != 0 && config.max_expires < Nanos::from_millis(1),
        errors::CONSUMER_MAX_REQUEST_EXPIRES_TOO_SMALL,
    )
}

fn check_limits(config: &ConsumerConfig, context: &CheckContext<'_>) -> Result<(), ApiError> {
    let limits = context.limits;
    if limits.max_request_batch > 0 && config.max_batch > limits.max_request_batch {
        return Err(errors::consumer_max_request_batch_exceeded(
            limits.max_request_batch,
        ));
    }
    let stream = &context.stream.consumer_limits;
    for limit in [stream.max_ack_pending, limits.max_ack_pending] {
        if limit > 0 && config.max_ack_pending > limit {
            return Err(errors::consumer_max_pending_ack_excess(limit));
        }
    }
    if stream.inactive_threshold.0 > 0 && config.inactive_threshold > stream.inactive_threshold {
        return Err(errors::consumer_inactive_threshold_excess(
            stream.inactive_threshold,
        ));
    }
    reject_if(
        config.num_replicas > context.stream.num_replicas,
        errors::CONSUMER_REPLICAS_EXCEEDS_STREAM,
    )
}

/// Returns the filters from either `filter_subject` or `filter_subjects`.
#[must_use]
pub fn filters(config: &ConsumerConfig) -> Vec<&str> {
    if config.filter_subject.is_empty() {
        config.filter_subjects.iter().map(String::as_str).collect()
    } else {
        vec![&config.filter_subject]
    }
}

fn check_filters(config: &ConsumerConfig) -> Result<(), ApiError> {
    reject_if(
        !config.filter_subject.is_empty() && !config.filter_subjects.is_empty(),
        errors::CONSUMER_DUPLICATE_FILTER_SUBJECTS,
    )?;
    reject_if(
        config.filter_subjects.iter().any(String::is_empty) && !config.filter_subjects.is_empty(),
        errors::CONSUMER_EMPTY_FILTER,
    )?;
    let list: Vec<&[u8]> = filters(config).into_iter().map(str::as_bytes).collect();
    let invalid = list.iter().position(|filter| Routable::filter(filter).is_err());
    // Like nats-server, accept filters that overlap as long as neither is a subset of the other.
    reject_if(
        any_covered(&list[..invalid.unwrap_or(list.len())]),
        errors::CONSUMER_OVERLAPPING_SUBJECT_FILTERS,
    )?;
    reject_if(
        invalid.is_some(),
        errors::stream_invalid_config("invalid subject"),
    )
}

/// Parses `sample_freq` into the percentage of acks to sample; 0 is none.
///
/// # Errors
/// The text that follows `failed to parse consumer sampling configuration: `.
pub fn sample_percent(text: &str) -> Result<u8, String> {
    if text.is_empty() {
        return Ok(0);
    }
    let digits = text.trim_end_matches('%');
    match digits.parse::<i64>() {
        // nats-server prints the conversion error here, which is nil.
        Ok(n) if n < 0 => Err("<nil>".into()),
        Ok(n) => Ok(u8::try_from(n.min(100)).unwrap_or(100)),
        Err(_) => Err(format!("strconv.Atoi: parsing {}: invalid syntax", quote(digits))),
    }
}

fn check_sampling(config: &ConsumerConfig) -> Result<(), ApiError> {
    sample_percent(&config.sample_freq)
        .map(|_| ())
        .map_err(errors::consumer_invalid_sampling)
}

fn check_retention(config: &ConsumerConfig, context: &CheckContext<'_>) -> Result<(), ApiError> {
    let replicas = config.num_replicas;
    if context.stream.retention != Retention::Limits
        && replicas > 0
        && replicas != context.stream.num_replicas
    {
        return Err(errors::CONSUMER_REPLICAS_SHOULD_MATCH_STREAM);
    }
    Ok(())
}

/// Checks an update from `old` to `new`. `has_interest` is whether the old deliver subject has interest.
///
/// # Errors
/// The error that nats-server returns, mostly [`errors::consumer_create`].
pub fn check_update(old: &ConsumerConfig, new: &ConsumerConfig, has_interest: bool) -> Result<(), ApiError> {
    let fixed: [(bool, &str); 13] = [
        (
            old.deliver_policy != new.deliver_policy,
            "deliver policy can not be updated",
        ),
        (
            old.opt_start_seq != new.opt_start_seq,
            "start sequence can not be updated",
        ),
        (
            old.opt_start_time != new.opt_start_time,
            "start time can not be updated",
        ),
        (
            old.mem_storage != new.mem_storage,
            "storage type can not be updated",
        ),
        (old.ack_policy != new.ack_policy, "ack policy can not be updated"),
        (
            old.replay_policy != new.replay_policy,
            "replay policy can not be updated",
        ),
        (
            old.idle_heartbeat != new.idle_heartbeat,
            "heart beats can not be updated",
        ),
        (
            old.flow_control != new.flow_control,
            "flow control can not be updated",
        ),
        (
            old.deliver_subject.is_empty() && !new.deliver_subject.is_empty(),
            "can not update pull consumer to push based",
        ),
        (
            !old.deliver_subject.is_empty() && new.deliver_subject.is_empty(),
            "can not update push consumer to pull based",
        ),
        (
            old.max_waiting != new.max_waiting,
            "max waiting can not be updated",
        ),
        (old.direct != new.direct, "direct can not be updated"),
        (old.sourcing != new.sourcing, "sourcing can not be updated"),
    ];
    if let Some((_, text)) = fixed.iter().find(|(differs, _)| *differs) {
        return Err(errors::consumer_create(text));
    }
    if old.deliver_subject != new.deliver_subject && has_interest {
        return Err(errors::CONSUMER_NAME_EXIST);
    }
    Ok(())
}
