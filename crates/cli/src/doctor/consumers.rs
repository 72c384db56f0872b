//! Hints about consumers.

use natterjack_jsapi::Nanos;
use natterjack_jsapi::consumer::{AckPolicy, ConsumerInfo};

use super::remedy::{Change, Inspect, Remedy};
use super::snapshot::{Snapshot, Source};
use super::{Check, Finding, Level, cause_if};
use crate::view::human;

/// Returns a finding for each consumer for which `cause` returns a text.
fn for_each_consumer(snapshot: &Snapshot, cause: impl Fn(&ConsumerInfo) -> Option<String>) -> Vec<Finding> {
    let consumers = snapshot.consumers.iter();
    consumers
        .filter_map(|(account, c)| Some(Finding::of_asset(account, &[&c.stream_name, &c.name], cause(c)?)))
        .collect()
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
];
