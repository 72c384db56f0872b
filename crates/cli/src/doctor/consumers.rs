//! Checks of consumers.

use natterjack_jsapi::Nanos;
use natterjack_jsapi::consumer::{AckPolicy, ConsumerInfo, PriorityPolicy};
use natterjack_jsapi::extensions::{ConsumerSettings, ConsumerStatus};

use super::remedy::{Change, Inspect, Remedy};
use super::snapshot::{Snapshot, Source};
use super::{Check, Finding, Level, cause_if};
use crate::view::human::{self, plural};

/// Returns a finding for each consumer for which `cause` returns a text.
fn for_each_consumer(snapshot: &Snapshot, cause: impl Fn(&ConsumerInfo) -> Option<String>) -> Vec<Finding> {
    let consumers = snapshot.consumers.iter();
    consumers
        .filter_map(|(account, c)| Some(Finding::of_asset(account, &[&c.stream_name, &c.name], cause(c)?)))
        .collect()
}

/// Like `for_each_consumer`, with the state of each consumer's settings, if it is known.
fn for_each_status(
    snapshot: &Snapshot,
    cause: impl Fn(&ConsumerInfo, Option<&ConsumerStatus>) -> Option<String>,
) -> Vec<Finding> {
    let finding = |(index, (account, c)): (usize, &(String, ConsumerInfo))| {
        let cause = cause(c, snapshot.statuses.get(&index))?;
        Some(Finding::of_asset(account, &[&c.stream_name, &c.name], cause))
    };
    snapshot
        .consumers
        .iter()
        .enumerate()
        .filter_map(finding)
        .collect()
}

/// The unacknowledged messages that count against `max_ack_pending`. Without a status, assumes that as many are delayed
/// as may be.
fn counted_acks(consumer: &ConsumerInfo, status: Option<&ConsumerStatus>) -> u64 {
    let exempt = match status {
        Some(status) => {
            let delayed = status
                .delayed
                .as_ref()
                .map_or(0, |d| d.waiting.min(d.max_delayed));
            delayed + status.dead_letters.as_ref().map_or(0, |letters| letters.waiting)
        }
        None => ConsumerSettings::effective(&consumer.config)
            .max_delayed
            .map_or(0, u64::from),
    };
    consumer.num_ack_pending.unsigned_abs().saturating_sub(exempt)
}

/// Time since the last delivery, or since the consumer was created.
fn idle(snapshot: &Snapshot, consumer: &ConsumerInfo) -> Nanos {
    human::since(
        consumer.delivered.last_active.unwrap_or(consumer.created),
        snapshot.now,
    )
}

/// Whether a client is subscribed or pulling.
const fn has_client(consumer: &ConsumerInfo) -> bool {
    consumer.push_bound || consumer.num_waiting > 0
}

pub(super) const CHECKS: &[Check] = &[
    Check {
        name: "unavailable consumers",
        level: Level::Problem,
        source: Source::Consumers,
        remedy: Remedy::inspect(
            "These consumers deliver nothing until a majority of their replicas is online.",
            Inspect::Streams,
        ),
        find: |s| {
            let consumers = s.unavailable_consumers.iter();
            consumers
                .map(|(account, (stream, c))| {
                    Finding::of_asset(account, &[stream, &c.name], c.reason.clone())
                })
                .collect()
        },
    },
    Check {
        name: "stuck dead letters",
        level: Level::Problem,
        source: Source::ConsumerSettings,
        remedy: Remedy::inspect(
            "Check that a stream captures the subject and has room. The server keeps trying.",
            Inspect::Explain,
        ),
        find: |s| {
            for_each_status(s, |_, status| {
                let letters = status?.dead_letters.as_ref()?;
                let count = plural(letters.waiting, "dead letter");
                (!letters.last_error.is_empty()).then(|| {
                    format!(
                        "{count} cannot be published to {:?}: {}",
                        letters.subject, letters.last_error
                    )
                })
            })
        },
    },
    Check {
        name: "blocked keys",
        level: Level::Problem,
        source: Source::ConsumerSettings,
        remedy: Remedy::inspect(
            "Fix the cause and run consumer redrive, or go on with consumer skip.",
            Inspect::Explain,
        ),
        find: |s| {
            for_each_status(s, |_, status| {
                let ordering = status?.ordering.as_ref()?;
                let (count, key) = (
                    plural(ordering.blocked, "dead letter"),
                    &ordering.blocked_keys.first()?.key,
                );
                Some(format!(
                    "keys are blocked by {count}; the oldest has the key {key:?}"
                ))
            })
        },
    },
    Check {
        name: "consumers at their look-ahead limit",
        level: Level::Problem,
        source: Source::ConsumerSettings,
        remedy: Remedy::inspect(
            "Find out why that key's message is not acknowledged. Keys from subject tokens have no such limit.",
            Inspect::Explain,
        ),
        find: |s| {
            for_each_status(s, |_, status| {
                let ordering = status?.ordering.as_ref()?;
                let (count, key) = (plural(ordering.waiting, "message"), &ordering.first_waiting_key);
                ordering.look_ahead_reached.then(|| {
                    format!(
                        "new keys are stalled behind {count} of locked keys; the oldest has the key {key:?}"
                    )
                })
            })
        },
    },
    Check {
        name: "consumers at max ack pending",
        level: Level::Problem,
        source: Source::Consumers,
        remedy: Remedy::inspect(
            "Check that its clients acknowledge messages. If they do, raise --max-pending.",
            Inspect::Consumer,
        ),
        find: |s| {
            for_each_status(s, |c, status| {
                let max = c.config.max_ack_pending;
                (max > 0 && counted_acks(c, status) >= max.unsigned_abs()).then(|| {
                    format!(
                        "delivery is stalled at the limit of {}",
                        plural(max, "unacknowledged message")
                    )
                })
            })
        },
    },
    Check {
        name: "many redeliveries",
        level: Level::Problem,
        source: Source::Consumers,
        remedy: Remedy::inspect(
            "Its clients fail, or need longer than the ack wait.",
            Inspect::Consumer,
        ),
        find: |s| {
            for_each_consumer(s, |c| {
                (c.num_redelivered > 100)
                    .then(|| format!("{} messages are being redelivered", c.num_redelivered))
            })
        },
    },
    Check {
        name: "unlimited redeliveries",
        level: Level::Hint,
        source: Source::Consumers,
        remedy: Remedy::inspect(
            "A message that always fails returns forever. With --max-deliver it is given up instead, unprocessed.",
            Inspect::Consumer,
        ),
        find: |s| {
            let cause = "messages are being redelivered, and there is no delivery limit";
            for_each_consumer(s, |c| {
                cause_if(c.config.max_deliver <= 0 && c.num_redelivered > 0, cause)
            })
        },
    },
    Check {
        name: "push consumers without a subscriber",
        level: Level::Problem,
        source: Source::Consumers,
        remedy: Remedy::inspect(
            "Start the application that subscribes to its deliver subject.",
            Inspect::Consumer,
        ),
        find: |s| {
            for_each_consumer(s, |c| {
                cause_if(
                    !c.config.deliver_subject.is_empty() && !has_client(c) && c.num_pending > 0,
                    "messages are pending, and its deliver subject has no subscriber",
                )
            })
        },
    },
    Check {
        name: "idle pull consumers",
        level: Level::Problem,
        source: Source::Consumers,
        remedy: Remedy::inspect("Start the application that pulls from it.", Inspect::Consumer),
        find: |s| {
            for_each_consumer(s, |c| {
                let is_waiting = c.config.deliver_subject.is_empty() && !has_client(c) && c.num_pending > 0;
                cause_if(
                    is_waiting && idle(s, c) > Nanos::from_secs(600),
                    "messages are pending, and no client has pulled for ten minutes",
                )
            })
        },
    },
    Check {
        name: "paused consumers",
        level: Level::Problem,
        source: Source::Consumers,
        remedy: Remedy::change(
            "Find out why it was paused before you resume it.",
            Change::ResumeConsumer,
        ),
        find: |s| for_each_consumer(s, |c| cause_if(c.paused, "it is paused and delivers nothing")),
    },
    Check {
        name: "short ack waits",
        level: Level::Hint,
        source: Source::Consumers,
        remedy: Remedy::change(
            "The ack wait should exceed the time to process a message.",
            Change::RaiseAckWait,
        ),
        find: |s| {
            for_each_consumer(s, |ConsumerInfo { config, .. }| {
                let is_short = (1..1_000_000_000).contains(&config.ack_wait.0) && config.backoff.is_empty();
                cause_if(
                    config.ack_policy == AckPolicy::Explicit && is_short,
                    "the ack wait is under a second, so messages may be redelivered during processing",
                )
            })
        },
    },
    Check {
        name: "large backlogs",
        level: Level::Problem,
        source: Source::Consumers,
        remedy: Remedy::inspect("More clients could share the load.", Inspect::Consumer),
        find: |s| {
            for_each_consumer(s, |c| {
                (c.num_pending > 1_000_000).then(|| format!("{} messages are pending", c.num_pending))
            })
        },
    },
    Check {
        name: "unused consumers",
        level: Level::Hint,
        source: Source::Consumers,
        remedy: Remedy::inspect(
            "Find out whether it is still needed. Deleting it loses its position, and an interest stream then deletes the \
             messages that only it was waiting for.",
            Inspect::Consumer,
        ),
        find: |s| {
            for_each_consumer(s, |c| {
                let is_permanent = !c.config.durable_name.is_empty() && c.config.inactive_threshold.0 == 0;
                cause_if(
                    is_permanent && !has_client(c) && idle(s, c) > Nanos::from_secs(30 * 86_400),
                    "it has been unused for 30 days and has no inactive threshold",
                )
            })
        },
    },
    Check {
        name: "priority groups without a client",
        level: Level::Problem,
        source: Source::Consumers,
        remedy: Remedy::inspect(
            "Start a client that pulls with the group's name.",
            Inspect::Consumer,
        ),
        find: |s| {
            for_each_consumer(s, |c| {
                let is_unpinned = c.config.priority_policy == PriorityPolicy::PinnedClient
                    && c.priority_groups
                        .iter()
                        .any(|group| group.pinned_client_id.is_empty());
                cause_if(
                    is_unpinned && c.num_pending > 0 && !has_client(c),
                    "a priority group has no pinned client, and messages are pending",
                )
            })
        },
    },
];
