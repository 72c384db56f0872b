//! Validates a stream's mirror or sources, including external prefixes and cycles.

use std::collections::{HashSet, VecDeque};

use natterjack_jsapi::stream::{StreamConfig, StreamSource, SubjectTransform};
use natterjack_jsapi::{ApiError, errors};
use natterjack_subject::index::{SubjectIndex, any_covered, first_overlap};
use natterjack_subject::routable::Routable;
use natterjack_subject::token::FULL;
use natterjack_subject::{collides, tokens};

use super::subjects::check_mapping;
use super::texts::{check_api_prefix, check_deliver_prefix};
use super::{Context, invalid, is_asset_name};

/// Local origins and external prefixes, collected for the checks that run after all sources.
#[derive(Default)]
struct Collected<'a> {
    /// Local origins, each once.
    origins: Vec<&'a StreamConfig>,
    names: HashSet<&'a str>,
    deliver_prefixes: Vec<String>,
    api_prefixes: Vec<String>,
}

impl<'a> Collected<'a> {
    fn origin(&mut self, origin: &'a StreamConfig) {
        if self.names.insert(&origin.name) {
            self.origins.push(origin);
        }
    }

    fn external(&mut self, source: &StreamSource) {
        if let Some(external) = &source.external {
            if !external.deliver.is_empty() {
                self.deliver_prefixes.push(external.deliver.clone());
            }
            if !external.api.is_empty() {
                self.api_prefixes.push(external.api.clone());
            }
        }
    }
}

/// Checks the mirror, the sources, their prefixes and cycles.
pub(super) fn check(config: &mut StreamConfig, context: &Context<'_>) -> Result<(), ApiError> {
    let mut collected = Collected::default();
    if let Some(mirror) = config.mirror.clone() {
        exclusions(config)?;
        check_mirror(config, &mirror)?;
        if mirror.external.is_none() {
            mirror_origin(config, &mirror, context, &mut collected)?;
        }
        collected.external(&mirror);
    }
    if !config.sources.is_empty() && config.allow_msg_schedules {
        return Err(errors::SOURCE_WITH_MSG_SCHEDULES);
    }
    sources(config, context, &mut collected)?;
    prefixes(&collected)?;
    cycles(config, context)
}

/// Refuses fields that a mirror may not have.
fn exclusions(config: &StreamConfig) -> Result<(), ApiError> {
    let checks = [
        (config.first_seq > 0, errors::MIRROR_WITH_FIRST_SEQ),
        (!config.subjects.is_empty(), errors::MIRROR_WITH_SUBJECTS),
        (!config.sources.is_empty(), errors::MIRROR_WITH_SOURCES),
        (config.allow_msg_counter, errors::MIRROR_WITH_COUNTERS),
        (config.allow_atomic, errors::MIRROR_WITH_ATOMIC_PUBLISH),
        (config.allow_batched, errors::MIRROR_WITH_BATCH_PUBLISH),
        (config.allow_msg_schedules, errors::MIRROR_WITH_MSG_SCHEDULES),
    ];
    checks
        .into_iter()
        .find(|(refused, _)| *refused)
        .map_or(Ok(()), |(_, error)| Err(error))
}

/// Whether a preconfigured consumer, if any, is valid and not combined with a start or filter.
fn is_consumer_valid(source: &StreamSource) -> bool {
    source.consumer.as_ref().is_none_or(|consumer| {
        is_asset_name(&consumer.name)
            && Routable::literal(&consumer.deliver_subject).is_ok()
            && source.opt_start_seq == 0
            && source.opt_start_time.is_none()
            && source.filter_subject.is_empty()
    })
}

fn bad_source(transform: &SubjectTransform) -> Option<String> {
    let invalid = !transform.src.is_empty() && Routable::filter(&transform.src).is_err();
    invalid.then(|| format!("invalid subject {}", transform.src))
}

fn filters(transforms: &[SubjectTransform]) -> Vec<&[u8]> {
    transforms.iter().map(|t| t.src.as_bytes()).collect()
}

fn check_mirror(config: &StreamConfig, mirror: &StreamSource) -> Result<(), ApiError> {
    if !is_consumer_valid(mirror) {
        return Err(errors::MIRROR_DURABLE_CONSUMER_CFG_INVALID);
    }
    if !mirror.filter_subject.is_empty() && !mirror.subject_transforms.is_empty() {
        return Err(errors::MIRROR_MULTIPLE_FILTERS_NOT_ALLOWED);
    }
    if config.subject_delete_marker_ttl.0 > 0 {
        return Err(invalid("subject delete markers forbidden on mirrors"));
    }
    let overlap = first_overlap(&filters(&mirror.subject_transforms));
    for (n, transform) in mirror.subject_transforms.iter().enumerate() {
        if let Some(text) = bad_source(transform) {
            return Err(errors::mirror_invalid_subject_filter(text));
        }
        check_mapping(transform).map_err(errors::mirror_invalid_transform_destination)?;
        if overlap.is_some_and(|(first, _)| first == n) {
            return Err(errors::MIRROR_OVERLAPPING_SUBJECT_FILTERS);
        }
    }
    Ok(())
}

/// Checks a mirror against its origin, if that is a stream of this account.
fn mirror_origin<'a>(
    config: &mut StreamConfig,
    mirror: &StreamSource,
    context: &Context<'a>,
    collected: &mut Collected<'a>,
) -> Result<(), ApiError> {
    if !is_asset_name(&mirror.name) {
        return Err(errors::MIRROR_INVALID_STREAM_NAME);
    }
    let Some(origin) = context.streams.config(&mirror.name) else {
        return Ok(());
    };
    collected.origin(origin);
    if has_smaller_max_msg_size(config, origin) {
        return Err(errors::MIRROR_MAX_MESSAGE_SIZE_TOO_BIG);
    }
    // nats-server also turns it on, which would make the origin's reads stale without anybody asking for that.
    if config.mirror_direct && !origin.allow_direct {
        context.correct("origin stream has direct get set, mirror has it disabled")?;
        config.mirror_direct = false;
    }
    Ok(())
}

/// Whether the origin may hold messages that are too large here.
fn has_smaller_max_msg_size(config: &StreamConfig, origin: &StreamConfig) -> bool {
    config.max_msg_size > 0 && origin.max_msg_size > 0 && config.max_msg_size < origin.max_msg_size
}

fn sources<'a>(
    config: &StreamConfig,
    context: &Context<'a>,
    collected: &mut Collected<'a>,
) -> Result<(), ApiError> {
    let mut names = HashSet::new();
    let mut consumers = HashSet::new();
    for source in &config.sources {
        if !is_asset_name(&source.name) {
            return Err(errors::SOURCE_INVALID_STREAM_NAME);
        }
        if !names.insert(crate::source::index_name(source)) {
            return Err(errors::SOURCE_DUPLICATE_DETECTED);
        }
        source_filters(source)?;
        if !is_consumer_valid(source) {
            return Err(errors::SOURCE_DURABLE_CONSUMER_CFG_INVALID);
        }
        if source.consumer.is_some() && !consumers.insert(crate::source::consumer_name(source)) {
            return Err(errors::SOURCE_DURABLE_CONSUMER_DUPLICATE_DETECTED);
        }
        if source.external.is_none()
            && let Some(origin) = context.streams.config(&source.name)
        {
            collected.origin(origin);
            if has_smaller_max_msg_size(config, origin) {
                return Err(errors::SOURCE_MAX_MESSAGE_SIZE_TOO_BIG);
            }
        }
        collected.external(source);
    }
    Ok(())
}

fn source_filters(source: &StreamSource) -> Result<(), ApiError> {
    let transforms = &source.subject_transforms;
    if !source.filter_subject.is_empty() && !transforms.is_empty() {
        return Err(errors::SOURCE_MULTIPLE_FILTERS_NOT_ALLOWED);
    }
    for transform in transforms {
        if let Some(text) = bad_source(transform) {
            return Err(errors::source_invalid_subject_filter(text));
        }
        check_mapping(transform).map_err(errors::source_invalid_transform_destination)?;
    }
    if any_covered(&filters(transforms)) {
        return Err(errors::SOURCE_OVERLAPPING_SUBJECT_FILTERS);
    }
    Ok(())
}

/// Checks that external deliver and API prefixes do not overlap with this account's streams or API.
fn prefixes(collected: &Collected<'_>) -> Result<(), ApiError> {
    // A subject with a prefix is longer than without: only one that ends in `>` can match both.
    let all = collected.origins.iter().flat_map(|origin| &origin.subjects);
    let open: Vec<&String> = all
        .filter(|s| tokens(s.as_bytes()).next_back() == Some(FULL))
        .collect();
    for prefix in &collected.deliver_prefixes {
        check_deliver_prefix(prefix)?;
        for subject in &open {
            if collides(subject.as_bytes(), format!("{prefix}.{subject}").as_bytes()) {
                return Err(errors::stream_external_del_prefix_overlaps(prefix, subject));
            }
        }
    }
    for prefix in &collected.api_prefixes {
        check_api_prefix(prefix)?;
        if collides(prefix.as_bytes(), b"$JS.API") {
            return Err(errors::stream_external_api_overlap(prefix, "$JS.API"));
        }
    }
    Ok(())
}

/// Whether an origin is in this account: it is not external, or its API prefix is this server's own domain.
fn is_local(source: &StreamSource, context: &Context<'_>) -> bool {
    let domain = &context.environment.domain;
    source
        .external
        .as_ref()
        .is_none_or(|external| crate::source::is_own_api(&external.api, domain))
}

/// Rejects cycles among local sources and mirrors, by a breadth-first search.
fn cycles(config: &StreamConfig, context: &Context<'_>) -> Result<(), ApiError> {
    let mut visited: HashSet<&str> = HashSet::new();
    let mut queued: HashSet<&str> = HashSet::new();
    let mut waiting = VecDeque::from([config]);
    while let Some(at) = waiting.pop_front() {
        visited.insert(&at.name);
        let mut own = None;
        for source in at.sources.iter().filter(|s| is_local(s, context)) {
            if visited.contains(source.name.as_str()) {
                // The cycle is real only if the filter overlaps with the stream's own subjects.
                let own =
                    own.get_or_insert_with(|| SubjectIndex::of(at.subjects.iter().map(String::as_bytes)));
                let filter = &source.filter_subject;
                if filter.is_empty() || own.overlapping(filter.as_bytes()).is_some() {
                    return Err(invalid("detected cycle"));
                }
            } else if queued.insert(&source.name) {
                // Visit each stream once, however many paths lead to it.
                waiting.extend(context.streams.config(&source.name));
            }
        }
        if let Some(mirror) = at.mirror.as_ref().filter(|m| is_local(m, context)) {
            if visited.contains(mirror.name.as_str()) {
                return Err(invalid("detected cycle"));
            }
            waiting.extend(context.streams.config(&mirror.name));
        }
    }
    Ok(())
}
