//! Decides on requests to create or update a consumer, in the order of nats-server's checks (jetstream_api.go
//! `jsConsumerCreateRequest`, consumer.go `addConsumerWithAssignment`).

use natterjack_jsapi::consumer::{AckPolicy, ConsumerAction, ConsumerConfig, CreateRequest, DeliverPolicy};
use natterjack_jsapi::extensions::incoming::is_closed;
use natterjack_jsapi::extensions::metadata::Asset;
use natterjack_jsapi::extensions::{ConsumerSettings, OFF, OWNER, cutover, mqtt};
use natterjack_jsapi::stream::{Retention, StreamConfig};
use natterjack_jsapi::{ApiError, GoTime, errors, versioning};
use natterjack_subject::SubjectIndex;

use super::StreamGroup;
use crate::clock::Now;
use crate::command::Command;
use crate::consumer::config::{check_replacing, check_update, filters};
use crate::consumer::{CheckContext, Limits, replicas, starts_without_scan};
use crate::effect::Effects;
use crate::environment::Environment;
use crate::limits::LONG_MESSAGES_MIN;

/// Form of a create request, by its subject.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form<'a> {
    /// `CONSUMER.CREATE.<stream>`: an ephemeral consumer that the server names.
    Unnamed,
    /// `CONSUMER.CREATE.<stream>.<consumer>[.<filter>]`.
    Named {
        /// Consumer name.
        consumer: &'a str,
        /// The consumer's only filter.
        filter: Option<&'a str>,
    },
    /// `CONSUMER.DURABLE.CREATE.<stream>.<consumer>`.
    Durable {
        /// Consumer name.
        consumer: &'a str,
    },
}

/// Result of a create request.
#[derive(Debug, Clone, PartialEq)]
pub enum Admitted {
    /// The consumer exists with this configuration.
    Existing(u32),
    /// The command that creates or updates the consumer.
    Proposed(Command),
}

/// Checks the request against its subject. Call before [`StreamGroup::admit_consumer`].
///
/// # Errors
/// The error that nats-server returns.
pub fn check_form(stream: &str, form: Form<'_>, request: &mut CreateRequest) -> Result<(), ApiError> {
    let config = &mut request.config;
    if request.stream_name != stream {
        return Err(errors::STREAM_MISMATCH);
    }
    let named = match form {
        Form::Unnamed => "",
        Form::Named { consumer, .. } | Form::Durable { consumer } => consumer,
    };
    let named = if named.is_empty() {
        config.name.as_str()
    } else {
        named
    };
    if named.contains(['\\', '/']) {
        return Err(errors::CONSUMER_NAME_CONTAINS_PATH_SEPARATORS);
    }
    match form {
        Form::Durable { consumer } => {
            if config.durable_name.is_empty() {
                return Err(errors::CONSUMER_DURABLE_NAME_NOT_SET);
            }
            if config.durable_name != consumer {
                return Err(errors::CONSUMER_DURABLE_NAME_NOT_MATCH_SUBJECT);
            }
            consumer.clone_into(&mut config.name);
        }
        Form::Named { consumer, .. } => {
            if !config.durable_name.is_empty() && config.durable_name != consumer {
                return Err(errors::CONSUMER_DURABLE_NAME_NOT_MATCH_SUBJECT);
            }
            consumer.clone_into(&mut config.name);
        }
        Form::Unnamed if !config.durable_name.is_empty() => {
            return Err(errors::CONSUMER_EPHEMERAL_WITH_DURABLE_NAME);
        }
        Form::Unnamed => {}
    }
    if let Form::Named {
        filter: Some(filter), ..
    } = form
    {
        if !config.filter_subjects.is_empty() {
            return Err(errors::CONSUMER_MULTIPLE_FILTERS_NOT_ALLOWED);
        }
        if config.filter_subject != filter {
            return Err(errors::CONSUMER_CREATE_FILTER_SUBJECT_MISMATCH);
        }
    }
    Ok(())
}

fn without_version_metadata(config: &ConsumerConfig) -> ConsumerConfig {
    let mut bare = config.clone();
    versioning::strip(&mut bare.metadata);
    bare
}

/// Whether a create request for `config` is one for the existing consumer `old`. Turning off a setting that this does not
/// have is no difference.
fn is_declared_again(old: &ConsumerConfig, config: &ConsumerConfig) -> bool {
    let bare = |config| {
        let mut bare = without_version_metadata(config);
        let keys = Asset::Consumer.keys();
        bare.metadata
            .retain(|key, value| value != OFF || !keys.contains(&key.as_str()));
        bare
    };
    bare(old) == bare(config) && ConsumerSettings::effective(old) == ConsumerSettings::effective(config)
}

impl StreamGroup {
    /// Completes the `config` of a request with the `natterjack.*` settings that it omits and its consumer has. Returns
    /// their keys. Call before [`Self::admit_consumer`].
    pub fn keep_consumer_settings(&self, name: &str, config: &mut ConsumerConfig) -> Vec<&'static str> {
        // The consumers of an incoming stream follow their originals, and those of mirrors and sources get other names.
        if self.stream.is_incoming || config.direct || config.sourcing {
            return Vec::new();
        }
        let old = self
            .consumers
            .lookup(name)
            .and_then(|id| self.consumers.config(id));
        let is_disowned = config.metadata.get(OWNER).is_some_and(|owner| owner == OFF)
            && old.is_none_or(|old| old.metadata.get(OWNER) != config.metadata.get(OWNER));
        let kept = old.map(|old| Asset::Consumer.keep_omitted(&old.metadata, &mut config.metadata));
        // A user of that name must not become the owner.
        if is_disowned {
            config.metadata.remove(OWNER);
        }
        kept.unwrap_or_default()
    }

    /// Validates a request that passed [`check_form`]. `name` generates a name if the request has none; `fx` is queried
    /// for interest.
    ///
    /// # Errors
    /// The error that nats-server returns.
    pub fn admit_consumer(
        &mut self,
        request: CreateRequest,
        limits: &Limits,
        name: impl FnOnce() -> String,
        now: Now,
        fx: &dyn Effects,
    ) -> Result<Admitted, ApiError> {
        crate::stream::config::tier::check_complete(self.stream.config())?;
        let CreateRequest {
            mut config,
            action,
            pedantic,
            ..
        } = request;
        let mut names_differ = false;
        if !config.durable_name.is_empty() {
            names_differ = !config.name.is_empty() && config.name != config.durable_name;
            config.name.clone_from(&config.durable_name);
        }
        let existing = self.consumers.lookup(&config.name);
        let mut durable = !config.durable_name.is_empty();
        if let Some(old) = existing.and_then(|id| self.consumers.config(id)) {
            // After creation, only a pause request changes `pause_until`.
            config.pause_until = old.pause_until;
            // A consumer that was durable stays without an inactive threshold.
            durable = !old.durable_name.is_empty() || old.inactive_threshold.0 == 0;
        } else if is_closed(self.stream.config()) {
            let until = cutover::pause_until(&config, false, GoTime(now.wall_ns));
            config.pause_until = until.or(config.pause_until);
        }
        let context = CheckContext {
            stream: self.stream.config(),
            limits,
            pedantic,
            durable,
        };
        // A consumer of an incoming stream has the metadata that another server has stored.
        let original = self.stream.is_incoming.then(|| config.clone());
        let stored = original.as_ref().or_else(|| self.consumers.config(existing?));
        check_replacing(stored, &mut config, &context)?;
        let check_names_match = || {
            let error = errors::CONSUMER_CREATE_DURABLE_AND_NAME_MISMATCH;
            if names_differ { Err(error) } else { Ok(()) }
        };
        if let Some(id) = existing {
            self.check_work_queue_overlap(&config, existing)?;
            check_names_match()?;
            return self.admit_existing(id, config, action, fx);
        }
        if action == ConsumerAction::Update {
            return Err(errors::CONSUMER_DOES_NOT_EXIST);
        }
        let (stream, consumers) = (self.stream.config(), &self.consumers);
        check_consumer_count(stream, &config, limits, consumers.len(), || consumers.counted())?;
        self.check_work_queue_overlap(&config, None)?;
        check_names_match()?;
        let named = if config.name.is_empty() {
            name()
        } else {
            config.name.clone()
        };
        Ok(Admitted::Proposed(self.prepare_consumer(named, config, now)))
    }

    /// Returns the limits for a consumer with `config` in the account of `environment`.
    ///
    /// # Errors
    /// nats-server's error if the account has no limits for the consumer's tier.
    pub fn consumer_limits(
        &self,
        environment: &Environment,
        config: &ConsumerConfig,
    ) -> Result<Limits, ApiError> {
        let existing = self.consumers.ids().filter_map(|id| self.consumers.config(id));
        consumer_limits(environment, self.stream.config(), config, existing)
    }

    /// Whether no creation or update in flight can affect [`Self::admit_consumer`] for `config`. `in_flight` has the
    /// names of their consumers.
    #[must_use]
    pub fn is_independent(&self, config: &ConsumerConfig, limits: &Limits, in_flight: &[String]) -> bool {
        let (stream, count) = (
            self.stream.config(),
            self.consumers.len().saturating_add(in_flight.len()),
        );
        let may_reach = |max| usize::try_from(max).is_ok_and(|max| (1..=count).contains(&max));
        // The final name of a mirror's or source's consumer is not known yet.
        let may_share_name = config.direct
            || config.sourcing
            || in_flight.contains(&config.name)
            || in_flight.contains(&config.durable_name);
        let may_overlap = stream.retention == Retention::WorkQueue;
        !(may_share_name || may_overlap || may_reach(stream.max_consumers) || may_reach(limits.max_consumers))
    }

    /// Whether creating or updating a consumer with `config` may scan many messages.
    #[must_use]
    pub fn is_creation_long(&self, config: &ConsumerConfig) -> bool {
        let exists = |name: &str| self.consumers.lookup(name).is_some();
        let is_new = !exists(&config.name) && !exists(&config.durable_name);
        let is_quick = is_new && !config.direct && !config.sourcing && starts_without_scan(config);
        !is_quick && self.stream.store.state().msgs >= LONG_MESSAGES_MIN
    }

    fn admit_existing(
        &self,
        id: u32,
        config: ConsumerConfig,
        action: ConsumerAction,
        fx: &dyn Effects,
    ) -> Result<Admitted, ApiError> {
        let Some(old) = self.consumers.config(id) else {
            return Err(errors::CONSUMER_DOES_NOT_EXIST);
        };
        // On a standalone nats-server, a create request never matches an existing ephemeral consumer.
        let fresh = action == ConsumerAction::Create && old.durable_name.is_empty() && self.replica.is_none();
        let is_same = match action {
            ConsumerAction::Create => !fresh && is_declared_again(old, &config),
            _ => *old == config,
        };
        if is_same {
            return Ok(Admitted::Existing(id));
        }
        if action == ConsumerAction::Create {
            return Err(errors::CONSUMER_ALREADY_EXISTS);
        }
        // nats-server counts any interest, even of subscribers that the consumer would not reach: other queue groups,
        // wildcards.
        let heard = fx.has_interest(old.deliver_subject.as_bytes(), None);
        let epoch = mqtt::epoch(&config);
        if epoch.is_some() && epoch < mqtt::epoch(old) {
            return Err(errors::CONSUMER_NAME_EXIST);
        }
        check_update(old, &config, heard && epoch.is_none())?;
        Ok(Admitted::Proposed(Command::ConsumerUpdate {
            id,
            config: Box::new(config),
        }))
    }

    /// Checks the existing consumers against the consumer limits of a new stream configuration.
    ///
    /// # Errors
    /// The error that nats-server returns, with the names of the consumers that exceed the limits.
    pub fn check_consumers(&self, stream: &StreamConfig) -> Result<(), ApiError> {
        let limits = &stream.consumer_limits;
        let over = |config: &ConsumerConfig| {
            limits.max_ack_pending > 0 && config.max_ack_pending > limits.max_ack_pending
                || limits.inactive_threshold.0 > 0 && config.inactive_threshold > limits.inactive_threshold
        };
        let consumers = self.consumers.ids().filter_map(|id| self.consumers.get(id));
        let names: Vec<&str> = consumers.filter(|c| over(&c.config)).map(|c| c.name()).collect();
        if names.is_empty() {
            return Ok(());
        }
        let names = names.join(", ");
        Err(errors::stream_update(format_args!(
            "change to limits violates consumers: {names}"
        )))
    }

    fn check_work_queue_overlap(&self, config: &ConsumerConfig, except: Option<u32>) -> Result<(), ApiError> {
        let others = self.consumers.ids().filter(|id| Some(*id) != except);
        let others = others.filter_map(|id| self.consumers.config(id));
        check_work_queue_overlap(self.stream.config(), config, except.is_some(), others)
    }
}

/// Returns the limits for a consumer with `config`, beside the stream's `existing` ones. The tier depends on the
/// consumer's replica count, not the stream's.
///
/// # Errors
/// nats-server's error if the account has no limits for that tier.
pub(crate) fn consumer_limits<'a>(
    environment: &Environment,
    stream: &StreamConfig,
    config: &ConsumerConfig,
    existing: impl Iterator<Item = &'a ConsumerConfig>,
) -> Result<Limits, ApiError> {
    let (server, allowances) = (&environment.limits, &environment.allowances);
    let stream_replicas = stream.num_replicas.max(1);
    let replicas = |config: &ConsumerConfig| replicas(config, stream.retention, stream_replicas);
    // Mirrors and sources must also work in accounts without an R1 tier.
    let tier_replicas = if config.direct {
        stream_replicas
    } else {
        replicas(config)
    };
    let account = allowances.limits(tier_replicas)?;
    let max_consumers = match account.max_consumers {
        ..=0 if stream.max_consumers > 0 || mqtt::is_own_stream(&stream.name) => 0,
        ..=0 => server.default_max_consumers,
        // The stream compares the limit with its consumers of all tiers, so add those of the other tiers.
        max if allowances.has_tiers() => {
            let others = existing.filter(|c| !c.direct && !c.sourcing && replicas(c) != tier_replicas);
            max.saturating_add_unsigned(others.count() as u64)
        }
        max => max,
    };
    let first_positive = |a: i64, b: i64| if a > 0 { a } else { b };
    Ok(Limits {
        max_ack_pending: first_positive(account.max_ack_pending, server.max_ack_pending),
        max_request_batch: server.max_request_batch,
        max_consumers,
    })
}

/// Checks that a stream with `all` consumers may get one with `config`. `counted` returns their number without those of
/// mirrors and sources.
pub(crate) fn check_consumer_count(
    stream: &StreamConfig,
    config: &ConsumerConfig,
    limits: &Limits,
    all: usize,
    counted: impl Fn() -> usize,
) -> Result<(), ApiError> {
    let is_reached = |max| usize::try_from(max).is_ok_and(|max| (1..=all).contains(&max) && counted() >= max);
    let is_counted = !config.direct && !config.sourcing;
    if is_counted && (is_reached(stream.max_consumers) || is_reached(limits.max_consumers)) {
        return Err(errors::MAXIMUM_CONSUMERS_LIMIT);
    }
    Ok(())
}

/// Checks that each message of a work queue matches at most one consumer.
pub(crate) fn check_work_queue_overlap<'a>(
    stream: &StreamConfig,
    config: &ConsumerConfig,
    is_update: bool,
    others: impl Iterator<Item = &'a ConsumerConfig>,
) -> Result<(), ApiError> {
    if stream.retention != Retention::WorkQueue || config.direct || config.sourcing {
        return Ok(());
    }
    // For an update, `check_update` rejects changes of these policies with other errors.
    if !is_update {
        if !matches!(config.ack_policy, AckPolicy::Explicit | AckPolicy::FlowControl) {
            return Err(errors::CONSUMER_WQ_REQUIRES_EXPLICIT_ACK);
        }
        if config.deliver_policy != DeliverPolicy::All {
            return Err(errors::CONSUMER_WQ_CONSUMER_NOT_DELIVER_ALL);
        }
    }
    let wanted = filters(config);
    let index = SubjectIndex::of(wanted.iter().map(|filter| filter.as_bytes()));
    // Consumers of mirrors and sources do not compete with workers.
    for other in others.filter(|c| !c.direct && !c.sourcing) {
        // On an update, nats-server checks only whether filters are shared.
        if wanted.is_empty() && is_update {
            break;
        }
        if wanted.is_empty() {
            return Err(errors::CONSUMER_WQ_MULTIPLE_UNFILTERED);
        }
        let theirs = filters(other);
        if theirs.is_empty() || theirs.iter().any(|t| index.overlapping(t.as_bytes()).is_some()) {
            return Err(errors::CONSUMER_WQ_CONSUMER_NOT_UNIQUE);
        }
    }
    Ok(())
}
