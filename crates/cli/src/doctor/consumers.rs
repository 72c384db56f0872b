//! Checks of consumers.

use natterjack_jsapi::consumer::{AckPolicy, ConsumerInfo};
use natterjack_jsapi::{GoTime, Nanos};

use super::command::suggest;
use super::{Check, Finding, Snapshot, finding};
use crate::view::human;

const MINUTE: i64 = 60_000_000_000;

/// Returns a finding for each consumer for which `cause` returns a text. `{}` in `fix` stands for the stream and
/// consumer names.
fn for_each_consumer(
    snapshot: &Snapshot,
    fix: &str,
    cause: impl Fn(&ConsumerInfo) -> Option<String>,
) -> Vec<Finding> {
    let found = |consumer: &ConsumerInfo| {
        let (stream, name) = (&consumer.stream_name, &consumer.name);
        let fix = suggest(fix, &[stream, name]);
        cause(consumer).map(|cause| finding(format!("consumer {stream} > {name}"), cause, fix))
    };
    snapshot.consumers.iter().filter_map(found).collect()
}

fn cause_if(condition: bool, text: &str) -> Option<String> {
    condition.then(|| text.to_owned())
}

/// Time since the last delivery, or since the consumer was created.
fn idle(snapshot: &Snapshot, consumer: &ConsumerInfo) -> Nanos {
    let last: GoTime = consumer.delivered.last_active.unwrap_or(consumer.created);
    human::since(last, snapshot.now)
}

pub(super) const CHECKS: &[Check] = &[
    ("consumers held up by acknowledgements", |f| {
        for_each_consumer(f, "natterjack consumer edit {} --max-pending 5000", |c| {
            let max = c.config.max_ack_pending;
            (max > 0 && c.num_ack_pending >= max).then(|| {
                format!("{max} messages are unacknowledged; delivery is stalled until some are acknowledged")
            })
        })
    }),
    ("many redeliveries", |f| {
        for_each_consumer(f, "natterjack consumer edit {} --wait 2m", |c| {
            (c.num_redelivered > 100).then(|| {
                format!(
                    "{} messages were redelivered: acknowledgements take too long",
                    c.num_redelivered
                )
            })
        })
    }),
    ("messages that come again forever", |f| {
        for_each_consumer(f, "natterjack consumer edit {} --max-deliver 10", |c| {
            let is_endless = c.config.max_deliver <= 0 && c.num_redelivered > 0;
            cause_if(
                is_endless,
                "messages are being redelivered, and there is no delivery limit",
            )
        })
    }),
    ("push consumers without listener", |f| {
        for_each_consumer(f, "natterjack consumer sub {}", |c| {
            let has_no_subscriber =
                !c.config.deliver_subject.is_empty() && !c.push_bound && c.num_pending > 0;
            cause_if(
                has_no_subscriber,
                "messages are pending, and its deliver subject has no subscriber",
            )
        })
    }),
    ("pull consumers nobody asks", |f| {
        for_each_consumer(f, "natterjack consumer next {} --count 10", |c| {
            let has_no_pulls = c.config.deliver_subject.is_empty() && c.num_waiting == 0 && c.num_pending > 0;
            cause_if(
                has_no_pulls && idle(f, c).0 > 10 * MINUTE,
                "messages are pending, and no client has pulled for ten minutes",
            )
        })
    }),
    ("paused consumers", |f| {
        for_each_consumer(f, "natterjack consumer resume {}", |c| {
            cause_if(c.paused, "it is paused and delivers nothing")
        })
    }),
    ("hasty redeliveries", |f| {
        for_each_consumer(f, "natterjack consumer edit {} --wait 30s", |c| {
            let is_short = c.config.ack_policy == AckPolicy::Explicit
                && (1..1_000_000_000).contains(&c.config.ack_wait.0);
            cause_if(
                is_short,
                "the ack wait is under a second, so messages may be redelivered during processing",
            )
        })
    }),
    ("consumers far behind", |f| {
        for_each_consumer(f, "natterjack consumer info {}", |c| {
            (c.num_pending > 1_000_000).then(|| {
                format!(
                    "{} messages are pending; more clients could share the load",
                    c.num_pending
                )
            })
        })
    }),
    ("forgotten consumers", |f| {
        for_each_consumer(f, "natterjack consumer rm {}", |c| {
            let is_durable = !c.config.durable_name.is_empty() && c.config.inactive_threshold.0 == 0;
            cause_if(
                is_durable && idle(f, c).0 > 30 * 24 * 60 * MINUTE,
                "it has been unused for 30 days and has no inactive threshold",
            )
        })
    }),
    ("clients missing from groups", |f| {
        for_each_consumer(f, "natterjack consumer info {}", |c| {
            let is_empty = c
                .priority_groups
                .iter()
                .any(|group| group.pinned_client_id.is_empty());
            cause_if(
                is_empty && c.num_pending > 0 && c.num_waiting == 0,
                "a priority group has no pinned client, and messages are pending",
            )
        })
    }),
];
