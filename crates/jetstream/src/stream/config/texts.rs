//! Checks that the texts of a stream's configuration can be routed. New configurations are refused otherwise. Earlier
//! versions have stored such texts: those streams open, with the source disabled.

use natterjack_jsapi::stream::{StreamConfig, StreamSource};
use natterjack_jsapi::{ApiError, errors};
use natterjack_subject::routable::{Routable, SUBJECT_LEN_MAX, Unroutable};

use super::invalid;
use crate::limits::SOURCES_MAX;

/// Every text of `source` that becomes a subject, or a part of one.
fn source_texts(source: &StreamSource) -> impl Iterator<Item = &String> {
    let external = source.external.iter().flat_map(|e| [&e.api, &e.deliver]);
    let consumer = source.consumer.iter().flat_map(|c| [&c.name, &c.deliver_subject]);
    let transforms = source.subject_transforms.iter().flat_map(|t| [&t.src, &t.dest]);
    [&source.name, &source.filter_subject]
        .into_iter()
        .chain(external)
        .chain(consumer)
        .chain(transforms)
}

/// The same for the stream's own subjects and transforms.
fn stream_texts(config: &StreamConfig) -> impl Iterator<Item = &String> {
    let transform = config.subject_transform.iter().flat_map(|t| [&t.src, &t.dest]);
    let republish = config.republish.iter().flat_map(|r| [&r.src, &r.dest]);
    config.subjects.iter().chain(transform).chain(republish)
}

fn check_each_length<'a>(mut texts: impl Iterator<Item = &'a String>) -> Result<(), ApiError> {
    if texts.any(|text| text.len() > SUBJECT_LEN_MAX) {
        return Err(invalid(Unroutable::TooLong));
    }
    Ok(())
}

fn origins(config: &StreamConfig) -> impl Iterator<Item = (&StreamSource, bool)> {
    let mirror = config.mirror.iter().map(|origin| (origin, true));
    mirror.chain(config.sources.iter().map(|origin| (origin, false)))
}

/// Checks only the lengths, before other checks do work that grows with them.
pub(super) fn check_lengths(config: &StreamConfig) -> Result<(), ApiError> {
    if config.sources.len() > SOURCES_MAX {
        return Err(invalid(format_args!(
            "a stream can have at most {SOURCES_MAX} sources"
        )));
    }
    check_each_length(
        stream_texts(config).chain(origins(config).flat_map(|(origin, _)| source_texts(origin))),
    )
}

/// Checks the prefix under which an external origin delivers.
pub(super) fn check_deliver_prefix(prefix: &str) -> Result<(), ApiError> {
    let parsed = Routable::literal(prefix).map(drop);
    parsed.map_err(|_| errors::stream_invalid_external_delivery_subj(prefix))
}

/// Checks the prefix of an external origin's API.
pub(super) fn check_api_prefix(prefix: &str) -> Result<(), ApiError> {
    Routable::literal(prefix).map(drop).map_err(|_| {
        invalid(format_args!(
            "stream external api prefix {prefix:?} must be a valid subject without wildcards"
        ))
    })
}

/// Checks every text from which the requests to an origin are made.
pub(crate) fn check_origin(source: &StreamSource, is_mirror: bool) -> Result<(), ApiError> {
    check_each_length(source_texts(source))?;
    let is_bad = |text: &str| !text.is_empty() && Routable::filter(text).is_err();
    // Like nats-server, accept any name for an external mirror, as long as its requests can be routed.
    if is_bad(&source.name) {
        return Err(errors::MIRROR_INVALID_STREAM_NAME);
    }
    if is_bad(&source.filter_subject) {
        let whose = if is_mirror { "mirror" } else { "source:" };
        return Err(errors::stream_create(format_args!(
            "subject filter '{}' for the {whose} invalid subject",
            source.filter_subject
        )));
    }
    if let Some(external) = &source.external {
        if !external.deliver.is_empty() {
            check_deliver_prefix(&external.deliver)?;
        }
        if !external.api.is_empty() {
            check_api_prefix(&external.api)?;
        }
    }
    Ok(())
}

/// Checks all texts of `config`.
///
/// # Errors
/// The first text that cannot be routed.
pub fn check_texts(config: &StreamConfig) -> Result<(), ApiError> {
    check_each_length(stream_texts(config))?;
    origins(config).try_for_each(|(origin, is_mirror)| check_origin(origin, is_mirror))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_of_sources_is_limited() {
        let check = |count| {
            check_lengths(&StreamConfig {
                sources: vec![StreamSource::default(); count],
                ..StreamConfig::default()
            })
        };
        assert!(check(SOURCES_MAX).is_ok() && check(SOURCES_MAX + 1).is_err());
    }
}
