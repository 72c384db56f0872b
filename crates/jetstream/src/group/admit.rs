//! Decides on requests to create or update a consumer, in the order of nats-server's checks (jetstream_api.go
//! `jsConsumerCreateRequest`, consumer.go `addConsumerWithAssignment`).

use natterjack_jsapi::consumer::{AckPolicy, ConsumerAction, ConsumerConfig, CreateRequest, DeliverPolicy};
use natterjack_jsapi::stream::{Retention, StreamConfig};
use natterjack_jsapi::{ApiError, errors, versioning};
use natterjack_subject::SubjectIndex;

use super::StreamGroup;
use crate::clock::Now;
use crate::command::Command;
use crate::consumer::config::{check, check_update, filters};
use crate::consumer::{CheckContext, Limits, starts_without_scan};
use crate::effect::Effects;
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

impl StreamGroup {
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
        }
        let context = CheckContext {
            stream: self.stream.config(),
            limits,
            pedantic,
            durable,
        };
        check(&mut config, &context)?;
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
        let own = self.stream.config().max_consumers;
        let is_reached = |max| {
            usize::try_from(max)
                .is_ok_and(|max| (1..=self.consumers.len()).contains(&max) && self.consumers.counted() >= max)
        };
        let counted = !config.direct && !config.sourcing;
        if counted && (is_reached(own) || is_reached(limits.max_consumers)) {
            return Err(errors::MAXIMUM_CONSUMERS_LIMIT);
        }
        self.check_work_queue_overlap(&config, None)?;
        check_names_match()?;
        let named = if config.name.is_empty() {
            name()
        } else {
            config.name.clone()
        };
        Ok(Admitted::Proposed(self.prepare_consumer(named, config, now)))
    }

    /// Whether no creation or update in flight can affect [`Self::admit_consumer`] for `config`. `in_flight` has the
    /// names of their consumers.
    #[doc(hidden)]
    #[must_use]
    pub fn is_independent(&self, config: &ConsumerConfig, limits: &Limits, in_flight: &[String]) -> bool {
        let (stream, count) = (self.stream.config(), self.consumers.len() + in_flight.len());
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
    #[doc(hidden)]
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
        let same_metadata = action == ConsumerAction::Create || old.metadata == config.metadata;
        if without_version_metadata(old) == without_version_metadata(&config) && !fresh && same_metadata {
            return Ok(Admitted::Existing(id));
        }
        if action == ConsumerAction::Create {
            return Err(errors::CONSUMER_ALREADY_EXISTS);
        }
        // nats-server counts any interest, even of subscribers that the consumer would not reach: other queue groups,
        // wildcards.
        let heard = fx.has_interest(old.deliver_subject.as_bytes(), None);
        check_update(old, &config, heard)?;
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

    /// Checks that each message of a work queue matches at most one consumer.
    fn check_work_queue_overlap(&self, config: &ConsumerConfig, except: Option<u32>) -> Result<(), ApiError> {
        if self.stream.config().retention != Retention::WorkQueue || config.direct || config.sourcing {
            return Ok(());
        }
        // For an update, `check_update` rejects changes of these policies with other errors.
        if except.is_none() {
            if !matches!(config.ack_policy, AckPolicy::Explicit | AckPolicy::FlowControl) {
                return Err(errors::CONSUMER_WQ_REQUIRES_EXPLICIT_ACK);
            }
            if config.deliver_policy != DeliverPolicy::All {
                return Err(errors::CONSUMER_WQ_CONSUMER_NOT_DELIVER_ALL);
            }
        }
        let wanted = filters(config);
        let index = SubjectIndex::of(wanted.iter().map(|filter| filter.as_bytes()));
        for id in self.consumers.ids().filter(|id| Some(*id) != except) {
            // Consumers of mirrors and sources do not compete with workers.
            let other = self.consumers.config(id);
            let Some(other) = other.filter(|c| !c.direct && !c.sourcing) else {
                continue;
            };
            // On an update, nats-server checks only whether filters are shared.
            if wanted.is_empty() && except.is_some() {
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
}
