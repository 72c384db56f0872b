//! Checks of consumers.

use natterjack_jsapi::consumer::{AckPolicy, ConsumerInfo};
use natterjack_jsapi::{GoTime, Nanos};

use super::command::suggest;
use super::{Check, Facts, Finding, finding};
use crate::view::human;

const MINUTE: i64 = 60_000_000_000;

/// Returns a finding for each consumer for which `cause` returns a text. `{}` in `fix` stands for the stream and
/// consumer names.
fn each(facts: &Facts, mend: &str, cause: impl Fn(&ConsumerInfo) -> Option<String>) -> Vec<Finding> {
    let found = |consumer: &ConsumerInfo| {
        let (stream, name) = (&consumer.stream_name, &consumer.name);
        let mend = suggest(mend, &[stream, name]);
        cause(consumer).map(|cause| finding(format!("consumer {stream} > {name}"), cause, mend))
    };
    facts.consumers.iter().filter_map(found).collect()
}

fn so(condition: bool, words: &str) -> Option<String> {
    condition.then(|| words.to_owned())
}

/// Time since the last delivery, or since the consumer was created.
fn idle(facts: &Facts, consumer: &ConsumerInfo) -> Nanos {
    let last: GoTime = consumer.delivered.last_active.unwrap_or(consumer.created);
    human::since(last, facts.now)
}

pub(super) const CHECKS: &[Check] = &[
    ("consumers held up by acknowledgements", |f| {
        each(f, "natterjack consumer edit {} --max-pending 5000", |c| {
            let most = c.config.max_ack_pending;
            (most > 0 && c.num_ack_pending >= most)
                .then(|| format!("{most} messages are unacknowledged; delivery is stalled until some are acknowledged"))
        })
    }),
    ("many redeliveries", |f| {
        each(f, "natterjack consumer edit {} --wait 2m", |c| {
            (c.num_redelivered > 100).then(|| {
                format!(
                    "{} messages were redelivered: acknowledgements take too long",
                    c.num_redelivered
                )
            })
        })
    }),
    ("messages that come again forever", |f| {
        each(f, "natterjack consumer edit {} --max-deliver 10", |c| {
            let is_endless = c.config.max_deliver <= 0 && c.num_redelivered > 0;
            so(
                is_endless,
                "messages are being redelivered, and there is no delivery limit",
            )
        })
    }),
    ("push consumers without listener", |f| {
        each(f, "natterjack consumer sub {}", |c| {
            let is_deaf = !c.config.deliver_subject.is_empty() && !c.push_bound && c.num_pending > 0;
            so(
                is_deaf,
                "messages are pending, and its deliver subject has no subscriber",
            )
        })
    }),
    ("pull consumers nobody asks", |f| {
        each(f, "natterjack consumer next {} --count 10", |c| {
            let is_left = c.config.deliver_subject.is_empty() && c.num_waiting == 0 && c.num_pending > 0;
            so(
                is_left && idle(f, c).0 > 10 * MINUTE,
                "messages are pending, and no client has pulled for ten minutes",
            )
        })
    }),
    ("paused consumers", |f| {
        each(f, "natterjack consumer resume {}", |c| {
            so(c.paused, "it is paused and delivers nothing")
        })
    }),
    ("hasty redeliveries", |f| {
        each(f, "natterjack consumer edit {} --wait 30s", |c| {
            let is_short = c.config.ack_policy == AckPolicy::Explicit
                && (1..1_000_000_000).contains(&c.config.ack_wait.0);
            so(
                is_short,
                "the ack wait is under a second, so messages may be redelivered during processing",
            )
        })
    }),
    ("consumers far behind", |f| {
        each(f, "natterjack consumer info {}", |c| {
            (c.num_pending > 1_000_000)
                .then(|| format!("{} messages are pending; more clients could share the load", c.num_pending))
        })
    }),
    ("forgotten consumers", |f| {
        each(f, "natterjack consumer rm {}", |c| {
            let is_durable = !c.config.durable_name.is_empty() && c.config.inactive_threshold.0 == 0;
            so(
                is_durable && idle(f, c).0 > 30 * 24 * 60 * MINUTE,
                "it has been unused for 30 days and has no inactive threshold",
            )
        })
    }),
    ("clients missing from groups", |f| {
        each(f, "natterjack consumer info {}", |c| {
            let is_empty = c
                .priority_groups
                .iter()
                .any(|group| group.pinned_client_id.is_empty());
            so(
                is_empty && c.num_pending > 0 && c.num_waiting == 0,
                "a priority group has no pinned client, and messages are pending",
            )
        })
    }),
];
