//! Rules for updates of a stream's configuration, and the effects of sealing.

use natterjack_jsapi::extensions::incoming::is_incoming;
use natterjack_jsapi::go_time::Nanos;
use natterjack_jsapi::stream::{Discard, Retention, StreamConfig, StreamRequest};
use natterjack_jsapi::{ApiError, errors};

use super::{Context, check_replacing, invalid, store_level};

/// Checks an update request for the stream called `name` in its subject, configured as `old`, and returns the new configuration
/// in its stored form. Does not check the effects on existing consumers.
///
/// # Errors
/// The first refusal, in nats-server's order: the configuration itself is checked before the name in the subject is.
pub fn check_update(
    name: &str,
    old: Option<&StreamConfig>,
    request: &StreamRequest,
    context: &Context<'_>,
) -> Result<StreamConfig, ApiError> {
    let stored = old.map(|old| &old.metadata);
    let config = check_replacing(old, stored, &request.config, context)?;
    if config.name != name {
        return Err(errors::STREAM_MISMATCH);
    }
    let old = old.ok_or(errors::STREAM_NOT_FOUND)?;
    // Like nats-server, validate the corrected request again: a correction may violate another rule.
    let mut config = check_replacing(Some(old), stored, &config, context)?;
    if config.num_replicas > 1 && !context.environment.clustered {
        return Err(errors::STREAM_REPLICAS_NOT_SUPPORTED);
    }
    check_immutable(old, &config)?;
    check_irreversible(old, &config)?;
    if config.sealed {
        config.max_age = Nanos(0);
        config.discard = Discard::New;
        config.deny_delete = true;
        config.deny_purge = true;
        config.allow_rollup_hdrs = false;
    }
    if context.streams.overlaps(&config.subjects, name) {
        return Err(errors::STREAM_SUBJECT_OVERLAP);
    }
    store_level(&mut config);
    Ok(config)
}

/// Rejects changes of immutable fields.
fn check_immutable(old: &StreamConfig, new: &StreamConfig) -> Result<(), ApiError> {
    if new.storage != old.storage {
        return Err(invalid("stream configuration update can not change storage type"));
    }
    let work_queue = old.retention == Retention::WorkQueue || new.retention == Retention::WorkQueue;
    if new.retention != old.retention && work_queue {
        return Err(invalid(
            "stream configuration update can not change retention policy to/from workqueue",
        ));
    }
    Ok(())
}

/// Rejects changes that would undo an irreversible setting.
fn check_irreversible(old: &StreamConfig, new: &StreamConfig) -> Result<(), ApiError> {
    if old.sealed && !new.sealed {
        return Err(invalid(
            "stream configuration update can not unseal a sealed stream",
        ));
    }
    if is_incoming(new) && !is_incoming(old) {
        return Err(invalid(
            "stream configuration update can not make a stream incoming",
        ));
    }
    if old.deny_delete && !new.deny_delete {
        return Err(invalid(
            "stream configuration update can not cancel deny message deletes",
        ));
    }
    if old.deny_purge && !new.deny_purge {
        return Err(invalid("stream configuration update can not cancel deny purge"));
    }
    if new.mirror.is_some() && new.mirror != old.mirror {
        return Err(errors::STREAM_MIRROR_NOT_UPDATABLE);
    }
    if old.allow_msg_ttl && !new.allow_msg_ttl {
        return Err(invalid("message TTL status can not be disabled"));
    }
    if old.allow_msg_counter != new.allow_msg_counter {
        return Err(invalid(
            "stream configuration update can not change message counter setting",
        ));
    }
    if old.allow_msg_schedules && !new.allow_msg_schedules {
        return Err(invalid("message schedules can not be disabled"));
    }
    if old.persist_mode != new.persist_mode {
        return Err(invalid("stream configuration update can not change persist mode"));
    }
    Ok(())
}
