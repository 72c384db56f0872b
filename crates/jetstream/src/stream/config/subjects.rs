//! Validates a stream's subjects, subject transform and republish settings.

use natterjack_jsapi::stream::{StreamConfig, SubjectTransform};
use natterjack_jsapi::{ApiError, errors};
use natterjack_subject::index::first_overlap;
use natterjack_subject::routable::Routable;
use natterjack_subject::transform::{Transform, TransformError};
use natterjack_subject::{collides, is_subset};
use natterjack_text::go::quote;

use super::{Context, invalid};

/// API subjects that only a `no_ack` stream may capture; otherwise it would capture its own acks.
const API_SPACES: [&[u8]; 3] = [b"$JS.>", b"$JSC.>", b"$NRG.>"];

/// Fills in the default subject and checks the list.
pub(super) fn check(config: &mut StreamConfig) -> Result<(), ApiError> {
    if config.subjects.is_empty() {
        if config.mirror.is_none() && config.sources.is_empty() {
            config.subjects.push(config.name.clone());
        }
        return Ok(());
    }
    let list: Vec<&[u8]> = config.subjects.iter().map(String::as_bytes).collect();
    let overlap = first_overlap(&list);
    for (n, subject) in config.subjects.iter().enumerate() {
        if Routable::filter(subject).is_err() {
            return Err(invalid("invalid subject"));
        }
        reserved(config, subject)?;
        if let Some((_, other)) = overlap.filter(|(first, _)| *first == n) {
            return Err(invalid(format_args!(
                "subject {} overlaps with {}",
                quote(subject),
                quote(&config.subjects[other])
            )));
        }
    }
    Ok(())
}

/// Checks the rules for capturing `>` and the server's own API subjects.
fn reserved(config: &StreamConfig, subject: &str) -> Result<(), ApiError> {
    let subject = subject.as_bytes();
    if subject == b">" {
        if !config.no_ack {
            return Err(invalid("capturing all subjects requires no-ack to be true"));
        }
        if config.num_replicas != 1 {
            return Err(invalid("capturing all subjects requires replicas of 1"));
        }
    }
    if config.no_ack {
        return Ok(());
    }
    if API_SPACES.iter().any(|space| collides(subject, space)) && !is_subset(subject, b"$JS.EVENT.>") {
        return Err(invalid(
            "subjects that overlap with jetstream api require no-ack to be true",
        ));
    }
    if collides(subject, b"$SYS.>") && !is_subset(subject, b"$SYS.ACCOUNT.>") {
        return Err(invalid(
            "subjects that overlap with system api require no-ack to be true",
        ));
    }
    Ok(())
}

/// Whether the destination of a transform fits its source. An empty destination only filters.
pub(super) fn check_mapping(transform: &SubjectTransform) -> Result<(), TransformError> {
    if transform.dest.is_empty() {
        return Ok(());
    }
    Transform::new(&transform.src, &transform.dest).map(drop)
}

/// Checks the stream's subject transform and republish settings.
pub(super) fn transforms(config: &mut StreamConfig, context: &Context<'_>) -> Result<(), ApiError> {
    if let Some(transform) = &config.subject_transform {
        if !transform.src.is_empty() && Routable::filter(&transform.src).is_err() {
            return Err(errors::stream_transform_invalid_source(format_args!(
                "invalid subject {}",
                transform.src
            )));
        }
        check_mapping(transform).map_err(errors::stream_transform_invalid_destination)?;
    }
    republish(config, context)
}

fn republish(config: &mut StreamConfig, context: &Context<'_>) -> Result<(), ApiError> {
    let Some(republish) = &mut config.republish else {
        return Ok(());
    };
    if republish.src.is_empty() {
        context.correct("republish source can not be empty")?;
        republish.src = ">".to_owned();
    }
    // Republishing `>` to `>` would be a cycle, unless the stream's transform renames all its subjects. Then the
    // transformed subjects are republished.
    if republish.src == ">"
        && republish.dest == ">"
        && let Some(transform) = &config.subject_transform
        && config.subjects.len() == 1
        && config.subjects[0] == transform.src
    {
        context.correct("implicit republish based on subject transform")?;
        republish.src.clone_from(&transform.dest);
        republish.dest.clone_from(&transform.dest);
    }
    if config
        .subjects
        .iter()
        .any(|s| collides(republish.dest.as_bytes(), s.as_bytes()))
    {
        return Err(invalid(
            "stream configuration for republish destination forms a cycle",
        ));
    }
    // As in nats-server, an empty destination is accepted and disables republishing.
    if !republish.dest.is_empty() && Transform::new(&republish.src, &republish.dest).is_err() {
        return Err(invalid(format_args!(
            "stream configuration for republish with transform from '{}' to '{}' not valid",
            republish.src, republish.dest
        )));
    }
    Ok(())
}
