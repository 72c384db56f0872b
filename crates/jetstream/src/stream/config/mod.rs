//! Validates a stream's configuration for STREAM.CREATE and STREAM.UPDATE and fills in defaults, with nats-server's
//! order of checks and error texts (stream.go `checkStreamCfg`, `configUpdateCheck`). Has no side effects.

mod fields;
mod origins;
mod subjects;
pub(crate) mod texts;
pub mod tier;
mod update;

use natterjack_jsapi::ApiError;
use natterjack_jsapi::errors;
use natterjack_jsapi::extensions::incoming;
use natterjack_jsapi::extensions::metadata::Metadata;
use natterjack_jsapi::extensions::tier::TierSettings;
use natterjack_jsapi::stream::{Placement, StreamConfig, StreamRequest};
use natterjack_jsapi::subjects::{NameProblem, check_name};
use natterjack_jsapi::versioning;

use crate::environment::Environment;

pub use texts::check_texts;
pub use update::check_update;

/// Read access to the account's streams, for validation.
pub trait Streams: Sync {
    /// The configuration of the stream called `name`.
    fn config(&self, name: &str) -> Option<&StreamConfig>;
    /// Whether the subjects of a stream other than `except` overlap with `subjects`.
    fn overlaps(&self, subjects: &[String], except: &str) -> bool;
    /// The configurations of all streams.
    fn all(&self) -> Vec<&StreamConfig>;
    /// The tier settings of a stream with `config` in this account, including those from policies.
    fn tier_settings(&self, config: &StreamConfig) -> TierSettings {
        TierSettings::effective(config, "", &[], &TierSettings::default())
    }
    /// The part of its `max_bytes` that such a stream reserves.
    fn reserved_bytes(&self, config: &StreamConfig) -> i64 {
        match config.max_bytes {
            max_bytes @ 1.. => tier::reserved_bytes(max_bytes, &self.tier_settings(config)),
            unlimited => unlimited,
        }
    }
}

/// An account without streams.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoStreams;

impl Streams for NoStreams {
    fn config(&self, _name: &str) -> Option<&StreamConfig> {
        None
    }

    fn overlaps(&self, _subjects: &[String], _except: &str) -> bool {
        false
    }

    fn all(&self) -> Vec<&StreamConfig> {
        Vec::new()
    }
}

/// Inputs for validation besides the configuration itself.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    /// Server and account.
    pub environment: &'a Environment,
    /// The account's streams.
    pub streams: &'a dyn Streams,
    /// Reject invalid values instead of correcting them.
    pub pedantic: bool,
}

impl std::fmt::Debug for Context<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Context")
            .field("pedantic", &self.pedantic)
            .finish_non_exhaustive()
    }
}

impl Context<'_> {
    /// Allows a silent correction, or returns an error with `text` in pedantic mode.
    fn correct(&self, text: &str) -> Result<(), ApiError> {
        if self.pedantic {
            Err(errors::pedantic(text))
        } else {
            Ok(())
        }
    }
}

/// Builds error 10052, invalid stream configuration.
pub(crate) fn invalid(text: impl std::fmt::Display) -> ApiError {
    errors::stream_invalid_config(text)
}

/// Checks `config` as both create and update do and returns it with defaults filled in.
///
/// # Errors
/// The first refusal, in nats-server's order.
pub fn check(config: &StreamConfig, context: &Context<'_>) -> Result<StreamConfig, ApiError> {
    check_replacing(None, None, config, context)
}

/// Like [`check`], for a configuration that replaces `old` if there is one. Accepts the metadata that is `stored` already.
fn check_replacing(
    old: Option<&StreamConfig>,
    stored: Option<&Metadata>,
    config: &StreamConfig,
    context: &Context<'_>,
) -> Result<StreamConfig, ApiError> {
    let mut config = tier::with_kept(old, config);
    fields::names(&config)?;
    texts::check_lengths(&config)?;
    fields::limits(&mut config, context)?;
    fields::windows(&mut config, context)?;
    fields::features(&mut config, context)?;
    origins::check(&mut config, context)?;
    subjects::check(&mut config)?;
    tier::check(old, stored, &config, context)?;
    check_max_bytes(&config, context)?;
    subjects::transforms(&mut config, context)?;
    if config
        .placement
        .as_ref()
        .is_some_and(|p| *p == Placement::default())
    {
        config.placement = None;
    }
    if config.placement.as_ref().is_some_and(|p| !p.preferred.is_empty()) {
        return Err(invalid("preferred server not permitted in placement"));
    }
    if incoming::is_incoming(&config) && incoming::created(&config).is_none() {
        return Err(invalid(format_args!("{} must be a time", incoming::INCOMING)));
    }
    check_texts(&config)?;
    Ok(config)
}

/// Checks `max_bytes` against the account's limits for the stream's tier, if there are any.
fn check_max_bytes(config: &StreamConfig, context: &Context<'_>) -> Result<(), ApiError> {
    let Ok(limits) = context.environment.allowances.limits(config.num_replicas) else {
        return Ok(());
    };
    let limit = match config.storage {
        natterjack_jsapi::stream::Storage::File => limits.storage_max_stream_bytes,
        natterjack_jsapi::stream::Storage::Memory => limits.memory_max_stream_bytes,
    };
    if limits.max_bytes_required && config.max_bytes <= 0 {
        return Err(errors::STREAM_MAX_BYTES_REQUIRED);
    }
    let fits_locally = || {
        let local_bytes = context.streams.tier_settings(config).local_bytes;
        local_bytes.is_some_and(|bytes| bytes <= limit.unsigned_abs())
    };
    if limit > 0 && config.max_bytes > limit && !fits_locally() {
        return Err(errors::STREAM_MAX_STREAM_BYTES_EXCEEDED);
    }
    Ok(())
}

/// Result of a create request.
#[derive(Debug, Clone, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "created once per request")]
pub enum Create {
    /// A stream of this name exists and is configured the same.
    Existing,
    /// The stream is new; this is its configuration in stored form.
    New(StreamConfig),
}

/// Checks a create request for the stream called `name` in its subject (jetstream_api.go `jsStreamCreateRequest`).
/// Checks the account's stream count, but not its storage.
///
/// # Errors
/// The first error, in nats-server's order.
pub fn check_create(name: &str, request: &StreamRequest, context: &Context<'_>) -> Result<Create, ApiError> {
    check_create_with(name, request, context, |_| Ok(()))
}

/// Like [`check_create`], but calls `has_room` before validating the configuration. A standalone nats-server reports
/// insufficient storage for `max_bytes` first.
///
/// # Errors
/// The first refusal, in nats-server's order.
pub fn check_create_with(
    name: &str,
    request: &StreamRequest,
    context: &Context<'_>,
    has_room: impl FnOnce(&StreamConfig) -> Result<(), ApiError>,
) -> Result<Create, ApiError> {
    let wanted = &request.config;
    // An incoming stream has the metadata that another server has stored.
    let original = Some(wanted).filter(|wanted| incoming::is_incoming(wanted));
    let stored = original.or_else(|| context.streams.config(name));
    check_creation(
        name,
        wanted,
        stored.map(|stored| &stored.metadata),
        context,
        has_room,
    )
}

/// Like [`check_create_with`], and accepts the metadata that is `stored` already.
pub(super) fn check_creation(
    name: &str,
    wanted: &StreamConfig,
    stored: Option<&Metadata>,
    context: &Context<'_>,
    has_room: impl FnOnce(&StreamConfig) -> Result<(), ApiError>,
) -> Result<Create, ApiError> {
    check_subject_name(name, wanted)?;
    if wanted.sealed {
        return Err(invalid("stream configuration for create can not be sealed"));
    }
    if wanted.mirror_direct && wanted.mirror.is_none() {
        return Err(invalid("stream has no mirror but does have mirror direct"));
    }
    context
        .environment
        .allowances
        .check_count(wanted, context.streams)?;
    if wanted.max_bytes > 0 {
        has_room(wanted)?;
    }
    let mut config = check_replacing(None, stored, wanted, context)?;
    if config.num_replicas > 1 && !context.environment.clustered {
        return Err(errors::STREAM_REPLICAS_NOT_SUPPORTED);
    }
    store_level(&mut config);
    if let Some(existing) = context.streams.config(name) {
        // A mirror from nats-server or an earlier version may have inherited this from its origin.
        config.mirror_direct |= existing.mirror_direct;
        // An application does not know the tier that an operator has given its stream.
        return if same(existing, &tier::with_kept(Some(existing), &config)) {
            Ok(Create::Existing)
        } else {
            Err(errors::STREAM_NAME_EXIST)
        };
    }
    if context.streams.overlaps(&config.subjects, name) {
        return Err(errors::STREAM_SUBJECT_OVERLAP);
    }
    Ok(Create::New(config))
}

fn check_subject_name(name: &str, wanted: &StreamConfig) -> Result<(), ApiError> {
    if wanted.name != name {
        return Err(errors::STREAM_MISMATCH);
    }
    if name.contains(['\\', '/']) {
        return Err(errors::STREAM_NAME_CONTAINS_PATH_SEPARATORS);
    }
    Ok(())
}

/// Checks the configuration of a stream that is to be restored as `name`: first by itself, then against the account's limits by
/// `has_room`, then against existing streams. It may be sealed.
///
/// # Errors
/// The first refusal, in nats-server's order.
pub fn check_restore(
    name: &str,
    wanted: &StreamConfig,
    context: &Context<'_>,
    has_room: impl FnOnce(&StreamConfig) -> Result<(), ApiError>,
) -> Result<StreamConfig, ApiError> {
    check_subject_name(name, wanted)?;
    let mut wanted = wanted.clone();
    let sealed = std::mem::take(&mut wanted.sealed);
    let mut config = check_replacing(None, Some(&wanted.metadata), &wanted, context)?;
    let allowances = &context.environment.allowances;
    allowances.check_count(&config, context.streams)?;
    has_room(&config)?;
    if context.streams.config(name).is_some() {
        return Err(errors::STREAM_NAME_EXIST_RESTORE_FAILED);
    }
    if config.num_replicas > 1 && !context.environment.clustered {
        return Err(errors::STREAM_REPLICAS_NOT_SUPPORTED);
    }
    if context.streams.overlaps(&config.subjects, name) {
        return Err(errors::STREAM_SUBJECT_OVERLAP);
    }
    store_level(&mut config);
    config.sealed = sealed;
    Ok(config)
}

/// Converts a configuration to its stored form, by recording the required API level in its metadata.
pub fn store_level(config: &mut StreamConfig) {
    let level = versioning::stream_level(config);
    versioning::set_stored(&mut config.metadata, level);
}

/// Returns the configuration as the API shows it, with this server's version next to the required API level.
#[must_use]
pub fn shown(config: &StreamConfig) -> StreamConfig {
    let mut shown = config.clone();
    versioning::add_server_keys(&mut shown.metadata);
    shown
}

/// Whether two configurations are equal, ignoring versioning metadata.
#[must_use]
pub fn same(a: &StreamConfig, b: &StreamConfig) -> bool {
    let bare = |config: &StreamConfig| {
        let mut bare = config.clone();
        versioning::strip(&mut bare.metadata);
        bare
    };
    a == b || bare(a) == bare(b)
}

/// Whether `name` may name a stream or consumer.
fn is_asset_name(name: &str) -> bool {
    !matches!(check_name(name), Err(NameProblem::Empty | NameProblem::Character))
}

#[cfg(test)]
mod tests;
